// The connections of all nodes.

import { badge, card, html, loaded, missingNodes, nodeLabel, nodeLink, note, parameter, searchForm, table } from "./dom.js";
import { bytes, count, counted, duration, UNKNOWN } from "./format.js";
import { sum } from "./recent.js";
import { read } from "./store.js";

/** By their letters in CLIENT LIST. */
const STATES = new Map([["b", "blocked"], ["P", "subscribed"], ["x", "in MULTI"], ["O", "monitor"], ["t", "tracking"]]);

/** @param {Client & {node: number}} client @returns {Child[]} */
function cells(client) {
  return [
    nodeLink(client.node),
    [html("code", { class: "label" }, client.name || client.address), html("div", { class: "detail" }, `${client.name && `${client.address} · `}id ${client.id}`)],
    [html("code", { class: "label" }, client.user), client.database > 0 && html("div", { class: "detail" }, `database ${client.database}`)],
    client.library ? html("code", { class: "label" }, client.library) : UNKNOWN,
    [
      html("code", {}, client.last_command.replace("|", " ")),
      [...STATES].map(([flag, label]) => client.flags.includes(flag) && [" ", badge({ tone: "plain", label })]),
    ],
    count(client.commands), duration(client.idle_s), duration(client.age_s), bytes(client.output_bytes),
  ];
}

/** @param {Replies["clients"]} reply @returns {Child} */
function clientTable({ nodes, missing }) {
  const reports = Object.entries(nodes).map(([node, report]) => ({ ...report, node: Number(node) }));
  const rows = reports.flatMap(({ node, clients }) => clients.map((client) => ({ ...client, node })))
    .toSorted((a, b) => b.commands - a.commands || a.node - b.node || a.id.localeCompare(b.id));
  const matching = sum(reports.map((report) => report.matching));
  const headings = ["Node", "Client", "User", "Library", "Last command", "#Commands", "#Idle", "#Age", "#Unsent"];
  return [
    missingNodes(missing),
    html("p", { class: "legend" }, reports.map(({ node, connected }) => nodeLabel(node, counted(connected, "connection")))),
    table("page", headings, rows, cells, parameter("match") ? "No client matches." : "No client is connected."),
    matching > rows.length && note(`These are the ${count(rows.length)} of ${count(matching)} that have sent the most commands. Search to find others.`),
  ];
}

/** @returns {Child} */
export function clientsPage() {
  const text = parameter("match");
  return [
    html("h1", {}, "Clients"),
    card("Connections", searchForm("Name, user, address or library"), loaded(text ? read("clients", text) : read("clients"), clientTable)),
  ];
}
