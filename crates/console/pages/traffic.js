// How clients use a keyspace or a prefix, from KEYSPACE PROFILE.

import { card, html, keyspaceLink, loaded, missingNodes, nodeLink, note, parameter, table, tiles } from "./dom.js";
import { bytes, count, duration, heading, microseconds, percent, perSecond, UNKNOWN } from "./format.js";
import { commandTile, named, RECENT, sum } from "./recent.js";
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

/** A profile's own rate is an average over many minutes, and would differ from that of other pages. @param {string} name */
function rateOf(name) {
  const rates = read("counts").value?.per_second.requests;
  return rates && (named(rates, name) ?? 0);
}

/** @param {Gathered} reply */
function missing({ missing_nodes: ids }) {
  const known = read("counts").value?.missing ?? [];
  const others = ids.filter((id) => !known.some(({ node }) => node === id));
  return missingNodes([...known, ...others.map((node) => ({ node, reason: /** @type {const} */ ("silent") }))]);
}

/** @param {Gathered} reply @param {string[]} names the keyspaces or the prefix that it covers */
function clients({ nodes, round_trip_us: us }, names) {
  return card("Where clients connect", us !== null && `round trip between nodes: ${microseconds(us)}`,
    table("nodes", ["Node", "Zone", "#A second", "#Requests"], nodes, (node) => {
      const rates = read("counts").value?.per_second.requests_by_node[node.id];
      return [
        nodeLink(node.id), node.zone || UNKNOWN, perSecond(rates && sum(names.map((name) => named(rates, name) ?? 0))),
        count(node.answered ? node.requests : null),
      ];
    }, ""));
}

/** @param {string} title @param {Load[]} rows @param {string} suffix of each name @param {string} empty */
function loads(title, rows, suffix, empty) {
  return card(title, "", table(title, ["Name", "#A second", "#Requests", "#Reads"], rows, ({ name, requests, read_share }) => [
    trafficLink(name + suffix, name + suffix), perSecond(rateOf(name + suffix)), count(requests), requests > 0 ? percent(100 * read_share) : UNKNOWN,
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
  const name = profile.kind === "keyspace" ? profile.name : `${profile.name}:*`;
  const sizes = profile.value_bytes;
  return [
    missing(profile),
    tiles([
      [`Requests a second, ${RECENT}`, perSecond(rateOf(name))],
      [`Requests in ${duration(Math.round(profile.window_ms / 1000))}`, count(profile.requests)], ["Reads", percent(profile.requests > 0 ? 100 * profile.read_share : null)],
      ["Median value", bytes(sizes.samples > 0 ? sizes.p50 : null)], ["Value, p99", bytes(sizes.samples > 0 ? sizes.p99 : null)],
    ]),
    html("div", { class: "grid wide" },
      commands(profile),
      card("Hot keys", profile.hidden_hot_keys > 0 && `${profile.hidden_hot_keys} hidden by your permissions`,
        table("keys", ["Key", "#Requests", "#Share"], profile.hot_keys,
          (row) => [html("code", {}, row.key), count(row.requests), percent(100 * row.share)], "No hot keys to show.")),
      card("Features", "", table("features", ["Feature", "#Uses"], FEATURES.filter((name) => profile[name] > 0),
        (name) => [heading(name), count(profile[name])], "Only plain commands on one key.")),
      clients(profile, [name])),
    profile.kind === "keyspace" && html("p", { class: "note" }, "Policy and partitions of ", keyspaceLink(profile.name)),
  ];
}

/** @param {Cluster} cluster @returns {Child} */
export function trafficPage(cluster) {
  const name = parameter("name");
  if (name) return [html("h1", {}, `Traffic of ${name}`), loaded(read("profile", name), details)];
  return [html("h1", {}, "Traffic", html("small", {}, `rates cover the ${RECENT}`)), loaded(read("profiles"), (list) => {
    const names = list.keyspaces.map((keyspace) => keyspace.name);
    return [
      missing(list), tiles([commandTile(cluster), ["Requests to keyspaces a second", perSecond(read("counts").value && sum(names.map((each) => rateOf(each) ?? 0)))]]),
      html("div", { class: "grid wide top" },
        loads("Keyspaces", list.keyspaces, "", ""), loads("Busiest prefixes of default", list.prefixes, ":*", "No keys with a prefix were used.")),
      clients(list, names),
      note("A command without keys, such as PING, is no request to a keyspace. Totals of requests cover at most the last 20 minutes."),
    ];
  })];
}
