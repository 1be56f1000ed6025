// Change feeds and their named readers.

import { badge, card, html, keyspaceLink, loaded, table } from "./dom.js";
import { bytes, duration, period } from "./format.js";
import { read } from "./store.js";

/** Readers save about once a second while they have changes to read. */
const STALLED_MS = 30000;
/** Under steady writes, even a prompt reader has unread changes from after its last save. */
const BEHIND_MS = 10000;

/** @param {Cluster} cluster @param {Keyspace[]} keyspaces */
export function feedCard(cluster, keyspaces) {
  const held = new Map(Object.entries(read("feeds").value?.bytes ?? {}));
  const onDisk = read("feeds").value?.disk_bytes;
  return keyspaces.length > 0 && card("Change feeds", onDisk ? `n${cluster.node} also keeps ${bytes(onDisk)} on disk for readers that are behind` : "",
    table("feeds", ["Keyspace", "#Size per partition", `#Held on n${cluster.node}`], keyspaces,
      ({ name, feed }) => [keyspaceLink(name), bytes(feed), bytes(held.get(name))], ""));
}

/** @param {FeedReader} reader @param {Keyspace} keyspace */
export function follows({ keyspaces }, { name, feed }) {
  return keyspaces === "*" ? Boolean(feed) : keyspaces.split(",").includes(name);
}

/** A reader that is caught up may still have stopped, since it need not save while nothing changes. @param {FeedReader} reader @param {number} savedAgoMs @returns {Health} */
function readerHealth({ has_gap, lag }, savedAgoMs) {
  if (has_gap) return { tone: "bad", label: "gap" };
  if (!lag) return { tone: "warn", label: "unknown" };
  if (lag.bytes === 0) return { tone: "good", label: "caught up" };
  if (lag.ms <= BEHIND_MS) return { tone: "good", label: "keeping up" };
  return Math.min(lag.ms, savedAgoMs) > STALLED_MS ? { tone: "warn", label: "stalled" } : { tone: "plain", label: "behind" };
}

/** @param {Cluster} cluster @param {string} name the page number's parameter @param {FeedReader[]} readers @param {string} empty */
export function readerTable(cluster, name, readers, empty) {
  return table(name, ["Name", "Keyspaces", "Status", "#Unread", "#Oldest unread", "#Position saved"], readers, (reader) => {
    const savedAgoMs = Math.max(0, cluster.now_ms - reader.saved_ms);
    return [
      reader.name, reader.keyspaces === "*" ? "all with a feed" : reader.keyspaces.replaceAll(",", ", "),
      [badge(readerHealth(reader, savedAgoMs)), reader.error && html("div", {}, reader.error)], bytes(reader.lag?.bytes),
      period(reader.lag?.bytes ? reader.lag.ms : undefined), `${duration(Math.round(savedAgoMs / 1000))} ago`,
    ];
  }, empty);
}

/** Nothing if these keyspaces have neither feeds nor readers. @param {Cluster} cluster @param {Keyspace} [only] @returns {Child} */
export function feedCards(cluster, only) {
  const keyspaces = (only ? [only] : read("keyspaces").value ?? []).filter(({ feed }) => feed);
  const readers = (read("feeds").value?.readers ?? []).filter((reader) => !only || follows(reader, only));
  return [
    feedCard(cluster, keyspaces),
    readers.length > 0 && card("Feed readers", "by their stored cursors", loaded(read("feeds"), () => readerTable(cluster, "feed-readers", readers, ""))),
  ];
}
