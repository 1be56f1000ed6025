// Keeps a page's document in sync with its bridge, across disconnections.

import * as Y from "yjs";
import { CLOSE, EMPTY_UPDATE } from "./protocol.js";

const RECONNECT_MS = 1000;
const HEARTBEAT_MS = 10_000;
const REPLY_TIMEOUT_MS = 30_000;

/** @typedef {"Saved" | "Saving" | "Offline" | "Refused"} Status */

export class Connection {
  /** Whether some edits may exist only in this page. */
  unsaved = false;
  /** Set once the bridge has sent its document. @type {WebSocket | undefined} */
  #socket;
  /** Edits that wait for the update in flight. @type {Uint8Array[]} */
  #unsent = [];
  #inFlight = false;
  #doc;
  #url;
  #onStatus;

  /** @param {Y.Doc} doc @param {string} url @param {(status: Status, detail?: string) => void} onStatus */
  constructor(doc, url, onStatus) {
    this.#doc = doc;
    this.#url = url;
    this.#onStatus = onStatus;
    doc.on("update", (update, origin) => {
      if (origin === this) return;
      this.unsaved = true;
      this.#send(update);
    });
    this.#connect();
  }

  #connect() {
    const socket = new WebSocket(this.#url);
    socket.binaryType = "arraybuffer";
    const listeners = new AbortController();
    /** @param {{code?: number, reason?: string}} event */
    const disconnect = ({ code, reason } = {}) => {
      clearTimeout(watchdog);
      listeners.abort();
      socket.close();
      this.#socket = undefined;
      if (code === CLOSE.refused || code === CLOSE.tooLarge) return this.#onStatus("Refused", reason || "the edit is too large");
      this.#onStatus("Offline", `${reason || "the bridge is unreachable"}. Keep this page open to save your edits later.`);
      setTimeout(() => this.#connect(), RECONNECT_MS);
    };
    // Browsers have no API for WebSocket pings.
    const heartbeat = () => {
      this.#send(EMPTY_UPDATE);
      watchdog = setTimeout(disconnect, REPLY_TIMEOUT_MS);
    };
    let watchdog = setTimeout(disconnect, REPLY_TIMEOUT_MS);
    socket.addEventListener("close", disconnect, { signal: listeners.signal });
    socket.addEventListener("message", ({ data }) => {
      clearTimeout(watchdog);
      watchdog = setTimeout(heartbeat, HEARTBEAT_MS);
      if (typeof data === "string") this.#sendNext();
      else if (this.#socket) Y.applyUpdate(this.#doc, new Uint8Array(data), this);
      else this.#synchronize(socket, new Uint8Array(data));
    }, { signal: listeners.signal });
  }

  /** Sends whatever the bridge's document lacks, which covers offline edits and lost messages. @param {WebSocket} socket @param {Uint8Array} stored */
  #synchronize(socket, stored) {
    this.#socket = socket;
    this.#unsent = [Y.encodeStateAsUpdate(this.#doc, Y.encodeStateVectorFromUpdate(stored))];
    Y.applyUpdate(this.#doc, stored, this);
    this.#sendNext();
  }

  /** @param {Uint8Array} update */
  #send(update) {
    if (!this.#socket) return;
    this.#unsent.push(update);
    if (this.unsaved) this.#onStatus("Saving");
    if (!this.#inFlight) this.#sendNext();
  }

  #sendNext() {
    this.#inFlight = this.#unsent.length > 0;
    if (this.#inFlight) {
      this.#socket?.send(Y.mergeUpdates(this.#unsent.splice(0)).slice());
    } else {
      this.unsaved = false;
      this.#onStatus("Saved");
    }
  }
}
