// A document in a gossip keyspace: one hash from random IDs to Yjs updates. Updates commute, so replicas need only the same set of them.

import { randomUUID } from "node:crypto";
import { createClient, RESP_TYPES } from "@redis/client";
import * as Y from "yjs";
import { isTextUpdate, UPDATE_BYTES_MAX } from "./protocol.js";

const KEYSPACE = "editor";
const TIMEOUT_MS = 15_000;

/** A client that does not reconnect. Its errors surface as rejected commands. @param {string} url */
function client(url) {
  return createClient({ url, RESP: 3, socket: { reconnectStrategy: false, socketTimeout: TIMEOUT_MS } }).on("error", () => {});
}

/** Creates the keyspace if it is missing. Only that needs a quorum. @param {string} url */
export async function ensureKeyspace(url) {
  const redis = await client(url).connect();
  async function find() {
    /** @type {{name: string, replication: string}[]} */
    const keyspaces = await redis.sendCommand(["KEYSPACE", "LIST"]);
    return keyspaces.find(({ name }) => name === KEYSPACE);
  }
  try {
    const found = await find();
    if (found && found.replication !== "gossip") throw new Error(`the keyspace ${KEYSPACE} uses ${found.replication}, not gossip`);
    if (found) return;
    await redis.sendCommand(["KEYSPACE", "CREATE", KEYSPACE, "REPLICATION", "gossip"]).catch(async (error) => {
      // Another bridge may have just created it.
      if (!(await find())) throw error;
    });
  } finally {
    if (redis.isOpen) redis.destroy();
  }
}

/** Call one method at a time. Discard the store after an error, because `doc` may then be ahead of the hash. */
export class Store {
  doc = new Y.Doc();
  /** Fields whose updates are in `doc`. @type {Set<string>} */
  #applied = new Set();
  /** Fields that hold something else. They are never deleted. @type {Set<string>} */
  #invalid = new Set();
  #tooLargeToCompact = false;
  #redis;
  #key;

  /** @param {string} url @param {string} name */
  constructor(url, name) {
    this.#redis = client(url);
    this.#key = `${KEYSPACE}:${name}`;
  }

  async open() {
    await this.#redis.connect();
    await this.pull();
  }

  close() {
    if (this.#redis.isOpen) this.#redis.destroy();
  }

  /** Applies and stores an update. @param {Buffer} update @param {unknown} origin */
  async add(update, origin) {
    Y.applyUpdate(this.doc, update, origin);
    const id = randomUUID();
    await this.#redis.hSet(this.#key, id, update);
    this.#applied.add(id);
  }

  /** Applies the updates that other bridges have stored. */
  async pull() {
    const ids = await this.#redis.hKeys(this.#key);
    this.#applied = new Set(ids.filter((id) => this.#applied.has(id)));
    const missing = ids.filter((id) => !this.#applied.has(id) && !this.#invalid.has(id));
    if (missing.length === 0) return;
    const updates = await this.#redis.withTypeMapping({ [RESP_TYPES.BLOB_STRING]: Buffer }).hmGet(this.#key, missing);
    this.doc.transact(() => {
      for (const [index, id] of missing.entries()) {
        const update = updates[index];
        // It was compacted after HKEYS, so the next pull finds its replacement.
        if (update === null) continue;
        if (isTextUpdate(update)) {
          Y.applyUpdate(this.doc, update);
          this.#applied.add(id);
        } else {
          console.warn(`${this.#key}: ignoring field ${JSON.stringify(id)}, which is not a text update`);
          this.#invalid.add(id);
        }
      }
    });
  }

  /**
   * Replaces the applied updates with one snapshot, if there are more than `updatesMax`.
   *
   * This needs no lock: a field is deleted only together with the addition of a new one that contains it. The snapshot includes updates that
   * still wait for an earlier one. MULTI matters because gossip is not causal, and could otherwise deliver the deletion alone.
   * @param {number} updatesMax
   */
  async compact(updatesMax) {
    if (this.#applied.size <= updatesMax || this.#tooLargeToCompact) return;
    const snapshot = Buffer.from(Y.encodeStateAsUpdate(this.doc));
    if (snapshot.length > UPDATE_BYTES_MAX) {
      console.warn(`${this.#key}: too large to compact`);
      this.#tooLargeToCompact = true;
      return;
    }
    const id = randomUUID();
    await this.#redis.multi().hSet(this.#key, id, snapshot).hDel(this.#key, [...this.#applied]).exec();
    this.#applied = new Set([id]);
  }
}
