// Change feeds and their named readers.

import { badge, card, html, keyspaceLink, loaded, table } from "./dom.js";
import { bytes, duration, milliseconds } from "./format.js";
import { read } from "./store.js";

/** @param {Cluster} cluster @param {Keyspace[]} keyspaces */
function feedCard(cluster, keyspaces) {
  const held = new Map(Object.entries(read("feeds").value?.bytes ?? {}));
  return keyspaces.length > 0 && card("Change feeds", "",
    table("feeds", ["Keyspace", "#Size per partition", `#Held on n${cluster.node}`], keyspaces,
      ({ name, feed }) => [keyspaceLink(name), bytes(feed), bytes(held.get(name))], ""));
}

/** @param {FeedReader} reader @returns {Health} */
function readerHealth({ has_gap, lag }) {
  if (has_gap) return { tone: "bad", label: "gap" };
  if (!lag) return { tone: "warn", label: "unknown" };
  return lag.bytes === 0 ? { tone: "good", label: "caught up" } : { tone: "plain", label: "behind" };
}

/** @param {Cluster} cluster @param {FeedReader[]} readers */
function feedReaderCard(cluster, readers) {
  const headings = ["Name", "Keyspaces", "Status", "#Unread", "#Oldest unread", "#Saved"];
  return readers.length > 0 && card("Feed readers", "by their stored cursors", loaded(read("feeds"), () =>
    table("feed-readers", headings, readers, (reader) => [
      reader.name, reader.keyspaces === "*" ? "all with a feed" : reader.keyspaces.replaceAll(",", ", "),
      [badge(readerHealth(reader)), reader.error && html("div", {}, reader.error)], bytes(reader.lag?.bytes), milliseconds(reader.lag?.ms),
      `${duration(Math.max(0, Math.round((cluster.now_ms - reader.saved_ms) / 1000)))} ago`,
    ], "")));
}

/** Nothing if these keyspaces have neither feeds nor readers. @param {Cluster} cluster @param {Keyspace} [only] @returns {Child} */
export function feedCards(cluster, only) {
  const keyspaces = (only ? [only] : read("keyspaces").value ?? []).filter(({ feed }) => feed);
  const readers = (read("feeds").value?.readers ?? []).filter((reader) =>
    !only || (reader.keyspaces === "*" ? only.feed : reader.keyspaces.split(",").includes(only.name)));
  return [feedCard(cluster, keyspaces), feedReaderCard(cluster, readers)];
}
