// How clients use a keyspace or a prefix, from KEYSPACE PROFILE.

import { card, html, keyspaceLink, loaded, nodeLink, parameter, table, tiles } from "./dom.js";
import { bytes, compact, count, duration, heading, microseconds, percent, UNKNOWN } from "./format.js";
import { read } from "./store.js";

/** @type {Feature[]} */
const FEATURES = [
  "multi_key", "cross_tag_multi_key", "cross_prefix_multi_key", "scripts", "cross_tag_scripts", "cross_prefix_scripts", "undeclared_keys",
  "undeclared_tags", "undeclared_prefixes", "transactions", "cross_tag_transactions", "cross_prefix_transactions", "watches", "blocking",
  "deadlines", "conditional_writes", "once",
];

/** @param {string} name @param {string} label */
export function trafficLink(name, label) {
  return html("a", { href: `#${new URLSearchParams({ view: "traffic", name })}` }, label);
}

/** @param {Gathered} reply */
function missing({ missing_nodes: ids }) {
  return ids.length > 0 && html("p", { class: "banner warn" }, `Without the clients of node ${ids.join(", ")}, which did not answer.`);
}

/** @param {Gathered} reply */
function clients({ nodes, round_trip_us: us }) {
  return card("Where clients connect", us !== null && `round trip between nodes: ${microseconds(us)}`,
    table("nodes", ["Node", "Zone", "#Requests", "#A second"], nodes, (node) => [
      nodeLink(node.id), node.zone || UNKNOWN, count(node.answered ? node.requests : null), compact(node.answered ? node.requests_per_second : null),
    ], ""));
}

/** @param {string} title @param {Load[]} rows @param {(name: string) => Child} link @param {string} empty */
function loads(title, rows, link, empty) {
  return card(title, "", table(title, ["Name", "#Requests", "#A second", "#Reads"], rows, (row) => [
    link(row.name), count(row.requests), compact(row.requests_per_second), row.requests > 0 ? percent(100 * row.read_share) : UNKNOWN,
  ], empty));
}

/** @param {Profile} profile */
function commands(profile) {
  const names = [...new Set([...Object.keys(profile.commands), ...Object.keys(profile.script_commands)])];
  names.sort((a, b) => (profile.commands[b] ?? 0) - (profile.commands[a] ?? 0));
  const possible = [...profile.possible_commands, ...profile.possible_features];
  return card("Commands", Object.keys(profile.types).join(", "),
    table("commands", ["Command", "Options", "#By clients", "#By scripts"], names, (name) => [
      html("code", {}, name.replace("|", " ")), profile.options[name]?.join(" "), count(profile.commands[name]), count(profile.script_commands[name]),
    ], "No commands yet."),
    possible.length > 0 && html("p", { class: "note" }, `Possibly also: ${possible.join(", ")}`));
}

/** @param {Profile} profile @returns {Child} */
function details(profile) {
  const sizes = profile.value_bytes;
  return [
    missing(profile),
    tiles([
      [`Requests in ${duration(Math.round(profile.window_ms / 1000))}`, count(profile.requests)],
      ["Requests a second", compact(profile.requests_per_second)], ["Reads", percent(profile.requests > 0 ? 100 * profile.read_share : null)],
      ["Median value", bytes(sizes.samples > 0 ? sizes.p50 : null)], ["Value, p99", bytes(sizes.samples > 0 ? sizes.p99 : null)],
    ]),
    html("div", { class: "grid wide" },
      commands(profile),
      card("Hot keys", profile.hidden_hot_keys > 0 && `${profile.hidden_hot_keys} hidden by your permissions`,
        table("keys", ["Key", "#Requests", "#Share"], profile.hot_keys,
          (row) => [html("code", {}, row.key), count(row.requests), percent(100 * row.share)], "No hot keys to show.")),
      card("Features", "", table("features", ["Feature", "#Uses"], FEATURES.filter((name) => profile[name] > 0),
        (name) => [heading(name), count(profile[name])], "Only plain commands on one key.")),
      clients(profile)),
    profile.kind === "keyspace" && html("p", {}, "Policy and partitions of ", keyspaceLink(profile.name)),
  ];
}

/** @returns {Child} */
export function trafficPage() {
  const name = parameter("name");
  if (name) return [html("h1", {}, `Traffic of ${name}`), loaded(read("profile", name), details)];
  return [html("h1", {}, "Traffic"), loaded(read("profiles"), (list) => [
    missing(list),
    loads("Keyspaces", list.keyspaces, (keyspace) => trafficLink(keyspace, keyspace), ""),
    loads("Busiest prefixes of default", list.prefixes, (prefix) => trafficLink(`${prefix}:*`, `${prefix}:*`), "No keys with a prefix were used."),
    clients(list),
  ])];
}
