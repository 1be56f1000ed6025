// The pages that have one document open at this bridge.

import * as Y from "yjs";
import { CLOSE, EMPTY_UPDATE, isTextUpdate, UPDATE_BYTES_MAX } from "./protocol.js";
import { Store } from "./store.js";
/** @import { WebSocket } from "ws" */

const POLL_MS = 100;
const BACKLOG_BYTES_MAX = 4 * UPDATE_BYTES_MAX;

export class Room {
  /** @type {Set<WebSocket>} */
  #pages = new Set();
  #queue = Promise.resolve();
  #closed = false;
  #options;
  #store;

  /** @param {{url: string, name: string, updatesMax: number, onClose: () => void}} options */
  constructor(options) {
    this.#options = options;
    this.#store = new Store(options.url, options.name);
    this.#enqueue(() => this.#store.open());
    this.#schedulePoll();
  }

  /** @param {WebSocket} page */
  join(page) {
    const { doc } = this.#store;
    /** @param {Uint8Array} update @param {unknown} origin */
    const forward = (update, origin) => origin === page || send(page, update);
    this.#pages.add(page);
    this.#enqueue(() => {
      send(page, Y.encodeStateAsUpdate(doc));
      doc.on("update", forward);
    });
    page.on("message", (data, isBinary) => {
      if (isBinary && Buffer.isBuffer(data) && isTextUpdate(data)) this.#save(page, data);
      else page.close(CLOSE.refused, "not a Yjs text update");
    });
    page.on("close", () => this.#enqueue(() => {
      doc.off("update", forward);
      this.#pages.delete(page);
      if (this.#pages.size === 0) this.#close();
    }));
  }

  /** @param {WebSocket} page @param {Buffer} update */
  #save(page, update) {
    page.pause();
    this.#enqueue(async () => {
      if (!update.equals(EMPTY_UPDATE)) await this.#store.add(update, page);
      send(page, "saved");
    }).then(() => page.resume());
  }

  /** Polling, unlike Pub/Sub, also finds what was written on the other side of a network partition. */
  #schedulePoll() {
    setTimeout(() => this.#enqueue(async () => {
      await this.#store.pull();
      await this.#store.compact(this.#options.updatesMax);
      this.#schedulePoll();
    }), POLL_MS);
  }

  /** Runs tasks in order. Any failure closes the room: its pages reconnect, and send what the store lacks. @param {() => unknown} task */
  #enqueue(task) {
    this.#queue = this.#queue.then(async () => {
      if (!this.#closed) await task();
    }).catch((error) => {
      console.warn(`${this.#options.name}: ${error}`);
      this.#close();
    });
    return this.#queue;
  }

  #close() {
    this.#closed = true;
    this.#options.onClose();
    this.#store.close();
    for (const page of this.#pages) page.close(CLOSE.tryAgain, "Keypact is unavailable");
  }
}

/** Disconnects a page that does not keep up. @param {WebSocket} page @param {Uint8Array | string} message */
function send(page, message) {
  if (page.bufferedAmount > BACKLOG_BYTES_MAX) page.terminate();
  else page.send(message);
}
