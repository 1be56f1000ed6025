// Continuous backups and standbys. The cluster knows them only as named readers of its change feeds.

import { badge, card, html, keyspaceLink, loaded, note, table } from "./dom.js";
import { feedCard, follows, readerTable } from "./feeds.js";
import { bytes } from "./format.js";
import { read } from "./store.js";

/** The names that `keypact backup --follow` and `keypact export --follow` give their readers. @param {FeedReader} reader */
const isBackup = ({ name }) => /^backup-.*-[0-9a-f]{6}$/.test(name);
/** @param {FeedReader} reader */
const isStandby = ({ name }) => /^export-.*-\d+(-db\d+)?$/.test(name);

/** @param {Keyspace} keyspace @param {FeedReader[]} readers @param {string} otherwise @returns {Child} */
function coverage(keyspace, readers, otherwise) {
  const following = readers.filter((reader) => follows(reader, keyspace));
  if (following.length === 0) return readers.length > 0 ? badge({ tone: "warn", label: otherwise }) : "none";
  return following.map(({ name, has_gap }) => html("div", {}, name, has_gap && [" ", badge({ tone: "bad", label: "gap" })]));
}

/** @param {Keyspace[]} keyspaces @param {FeedReader[]} readers */
function coverageCard(keyspaces, readers) {
  return card("Coverage", "continuous backups and exports need a change feed",
    table("coverage", ["Keyspace", "Change feed", "Continuous backup", "Standby"], keyspaces, (keyspace) => [
      keyspaceLink(keyspace.name),
      keyspace.feed ? `${bytes(keyspace.feed)} per partition` : keyspace.replication === "gossip" ? "not with gossip" : "off",
      coverage(keyspace, readers.filter(isBackup), "full backups only"), coverage(keyspace, readers.filter(isStandby), "not exported"),
    ], "No keyspaces."));
}

/** @param {Cluster} cluster @returns {Child} */
export function backupsPage(cluster) {
  const keyspaces = read("keyspaces").value ?? [];
  return [
    html("h1", {}, "Backups and standbys"),
    read("backup").value?.backing_up === 1 && html("p", { class: "banner good" }, "A full backup is being taken."),
    loaded(read("feeds"), ({ readers }) => {
      const others = readers.filter((reader) => !isBackup(reader) && !isStandby(reader));
      return [
        card("Continuous backups", html("code", {}, "keypact backup TARGET --follow"),
          readerTable(cluster, "backups", readers.filter(isBackup), "No continuous backup has stored its position here."),
          note("A backup without --follow leaves no record in the cluster. To see what a backup can restore, run keypact restore TARGET --check.")),
        card("Standbys", html("code", {}, "keypact export --follow URL"),
          readerTable(cluster, "standbys", readers.filter(isStandby), "No standby has stored its position here.")),
        others.length > 0 && card("Other feed readers", "", readerTable(cluster, "others", others, "")),
        coverageCard(keyspaces, readers), feedCard(cluster, keyspaces.filter(({ feed }) => feed)),
      ];
    }),
  ];
}
