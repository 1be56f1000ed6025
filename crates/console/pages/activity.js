// Moves, transactions in doubt, loss reports, topics and the event log.

import { badge, card, html, keyspaceLink, loaded, nodeLabel, parameter, table, tabs } from "./dom.js";
import { bytes, count, duration, heading, moment, UNKNOWN } from "./format.js";
import { read } from "./store.js";

const COMMANDS_SHOWN = 5;
/** Other fields of a transaction give the same partitions by name. */
const GROUP_ID_FIELDS = new Set(["groups", "pending"]);
/** @type {Map<string, string[]>} */
const EVENT_KINDS = new Map([["elections", ["election", "failover"]], ["moves", ["move", "split", "keyspace", "membership", "snapshot"]]]);

/** @param {Move} row @returns {row is Move & Change} */
function isChange(row) {
  return "phase" in row;
}

/** Nothing while no change runs. @param {Change[]} changes */
export function changeCard(changes) {
  const headings = ["Keyspace", "Change", "Phase", "Progress", "#Time left", "#Keys copied", "#Copied", "#Backlog", "New policy"];
  return changes.length > 0 && card("Changes", "keys are copied while clients are served", table("changes", headings, changes, (change) => [
    keyspaceLink(change.keyspace), change.automatic ? `automatic ${change.kind}` : change.kind,
    [
      badge(change.obstacle ? { tone: "bad", label: "blocked" } : { tone: change.writers_slowed ? "warn" : "plain", label: change.phase }),
      [change.obstacle, change.writers_slowed && "Writers are slowed.", change.restarts > 0 && `Attempt ${change.restarts + 1}.`]
        .map((remark) => remark && html("div", {}, remark)),
    ],
    [html("progress", { max: 100, value: change.percent, "aria-label": `progress of ${change.keyspace}` }), ` ${change.percent}%`],
    duration(change.remaining_seconds ?? undefined),
    count(change.keys_copied), bytes(change.bytes_copied), bytes(change.backlog_bytes), html("code", {}, change.policy),
  ], ""));
}

/** All running changes. */
export function changesCard() {
  const { value, error } = read("moves");
  return changeCard(error ? [] : (value ?? []).flatMap((row) => (isChange(row) ? [row] : [])));
}

function moveCard() {
  const headings = ["Keyspace", "#Partition", "State", "Add", "Remove", "Leader", "#To copy", "#Time left"];
  const total = read("moves").value?.[0]?.total_remaining_seconds;
  return card("Moves", total ? `about ${duration(total)} left in all` : "", loaded(read("moves"), (moves) => table("moves", headings, moves.filter((move) => !isChange(move)), (move) => [
    keyspaceLink(move.keyspace), move.partition, badge({ tone: move.state === "blocked" ? "bad" : "plain", label: move.state }),
    move.add.map((node) => nodeLabel(node)), move.remove.map((node) => nodeLabel(node)),
    move.leader === null ? UNKNOWN : nodeLabel(move.leader), bytes(Math.max(0, move.bytes - (move.bytes_copied ?? 0))),
    duration(move.remaining_seconds ?? undefined),
  ], "No replica is moving.")));
}

/** @param {Keyspace[]} keyspaces */
export function lossCard(keyspaces) {
  const reports = keyspaces.filter(({ replication }) => replication === "leader-follower").map(({ name }) => ({ name, losses: read("losses", name) }));
  const rows = reports.flatMap(({ name, losses }) => (losses.value ?? []).map((loss) => ({ name, loss })).toReversed());
  const isKnown = rows.length > 0 || reports.every(({ losses }) => losses.value);
  const error = reports.find(({ losses }) => losses.error)?.losses.error;
  const headings = ["Keyspace", "#Partition", "#Epoch", "Former leader", "#Entries lost", "Commands"];
  return card("Loss reports", "acknowledged writes that a failover discarded", loaded({ value: isKnown ? rows : undefined, error }, () =>
    table("losses", headings, rows, ({ name, loss }) => [
      keyspaceLink(name), loss.partition, loss.epoch, nodeLabel(loss.node), loss.count === "exact" ? count(loss.entries) : "unknown",
      [
        loss.commands.slice(0, COMMANDS_SHOWN).map((words) => html("div", {}, html("code", {}, words.join(" ")))),
        loss.commands.length > COMMANDS_SHOWN && "KEYSPACE LOSSES lists the rest.",
        loss.count !== "exact" && "They are listed if the node returns with its log.",
      ],
    ], "No failover has lost a write.")));
}

/** @param {unknown} value @returns {string} */
function plain(value) {
  if (Array.isArray(value)) return value.map(plain).join(", ");
  return value instanceof Object ? Object.values(value).map(plain).join(" ") : String(value ?? UNKNOWN);
}

/** It has one column for each field of the reply. */
function transactionCard() {
  return card("Transactions in doubt", "", loaded(read("transactions"), (rows) => {
    const fields = Object.keys(rows[0] ?? {}).filter((field) => !GROUP_ID_FIELDS.has(field));
    return table("transactions", fields.map(heading), rows, (row) => fields.map((field) => plain(row[field])), "No transaction is in doubt.");
  }));
}

/** Newest first. What several nodes logged at about the same time is one row. @param {Cluster} cluster */
function mergedEvents(cluster) {
  const all = cluster.nodes.flatMap(({ id, events }) => events.map(({ time_ms, data }) =>
    ({ ...data, time_ms, nodes: new Set([id]), message: data.message.replace("this node", `node ${id}`) })));
  /** @type {Map<string, (typeof all)[number]>} */
  const latest = new Map();
  return all.toSorted((a, b) => b.time_ms - a.time_ms).filter((event) => {
    const key = `${event.group} ${event.message}`;
    const same = latest.get(key);
    if (!same || same.time_ms - event.time_ms > 2000) return latest.set(key, event);
    for (const node of event.nodes) same.nodes.add(node);
    return false;
  });
}

/** @param {Cluster} cluster */
export function eventCard(cluster) {
  const filter = parameter("kind") ?? "all";
  const events = mergedEvents(cluster).filter(({ kind, warning }) => (filter === "warnings" ? warning : (EVENT_KINDS.get(filter)?.includes(kind) ?? true)));
  return card("Events", tabs("kind", [["all", "All"], ["elections", "Elections"], ["moves", "Moves"], ["warnings", "Warnings"]]),
    table("events", ["Time", "Kind", "Event", "Logged by"], events, (event) => [
      html("time", {}, moment(event.time_ms, cluster.now_ms)),
      badge({ tone: event.warning ? "warn" : "plain", label: event.kind }), event.message,
      html("div", { class: "nodes" }, [...event.nodes].toSorted((a, b) => a - b).map((node) => nodeLabel(node))),
    ], "No events."));
}

/** @param {Cluster} cluster @returns {Child} */
export function activityPage(cluster) {
  return [
    html("h1", {}, "Activity"), changesCard(), moveCard(), transactionCard(),
    loaded(read("keyspaces"), lossCard), eventCard(cluster),
  ];
}
