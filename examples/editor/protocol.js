// What pages and bridges agree on. Every binary WebSocket message is a Yjs update, and the bridge's first one is the whole document.
// The bridge answers each update with a text message once it is stored.

import * as Y from "yjs";

/** The name of the document's only shared type. */
export const TEXT = "text";
/** A gossip keyspace accepts changes of up to 16 MiB. */
export const UPDATE_BYTES_MAX = 15 << 20;
export const EMPTY_UPDATE = Y.encodeStateAsUpdate(new Y.Doc());
/** WebSocket close codes. */
export const CLOSE = { refused: 1008, tooLarge: 1009, tryAgain: 1013 };

/** Whether `update` is well formed and contains only plain text. Yjs cannot roll back an update that fails midway. @param {Uint8Array} update */
export function isTextUpdate(update) {
  try {
    return Y.decodeUpdate(update).structs.every((struct) => struct.length > 0 && (!(struct instanceof Y.Item) || isText(struct)));
  } catch {
    return false;
  }
}

/** @param {Y.Item} item */
function isText({ id, content, origin, rightOrigin, parent, parentSub }) {
  const refersAhead = [origin, rightOrigin].some((neighbour) => neighbour?.client === id.client && neighbour.clock >= id.clock);
  // The editor would drop a carriage return, and its positions would then differ from those of Yjs.
  const plain = content instanceof Y.ContentString ? !content.str.includes("\r") : content instanceof Y.ContentDeleted;
  return plain && !refersAhead && String(parent ?? TEXT) === TEXT && parentSub === null;
}
