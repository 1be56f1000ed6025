// The page frame and navigation.

import { activityPage } from "./activity.js";
import { backupsPage } from "./backups.js";
import { clientsPage } from "./clients.js";
import { commandsPage } from "./commands.js";
import { conditionBanner, outageBanner } from "./conditions.js";
import { badge, html, linkWith, loaded, parameter, patch } from "./dom.js";
import { clock, heading } from "./format.js";
import { indexesPage } from "./indexes.js";
import { keysPage } from "./keys.js";
import { keyspaceList, keyspacePage, topicCard } from "./keyspace.js";
import { memoryPage } from "./memory.js";
import { nodeList, nodePage, resourcePlots } from "./node.js";
import { metricsPage, overviewPage } from "./overview.js";
import { followPointer, historyNote, windowTabs } from "./plot.js";
import { regionCard } from "./regions.js";
import { refresh, start, track } from "./store.js";
import { trafficPage } from "./traffic.js";

/** @param {Cluster} cluster @returns {Child} */
function keyspacesPage(cluster) {
  const name = parameter("name");
  return name ? keyspacePage(cluster, name) : [html("h1", {}, "Keyspaces"), keyspaceList(), topicCard()];
}

/** @param {Cluster} cluster @returns {Child} */
function nodesPage(cluster) {
  const name = parameter("name");
  if (name) return nodePage(cluster, name);
  return [
    html("h1", {}, "Nodes", windowTabs()), regionCard(cluster), nodeList(cluster), historyNote(cluster),
    html("div", { class: "grid" }, resourcePlots(cluster)),
  ];
}

/** The pages by their heading in the navigation. @type {Record<string, Record<string, (cluster: Cluster) => Child>>} */
const SECTIONS = {
  Cluster: { overview: overviewPage, nodes: nodesPage, activity: activityPage, backups: backupsPage },
  Data: { keyspaces: keyspacesPage, keys: keysPage, indexes: indexesPage, memory: memoryPage },
  Load: { commands: commandsPage, traffic: trafficPage, clients: clientsPage, metrics: metricsPage },
};
const PAGES = new Map(Object.values(SECTIONS).flatMap((pages) => Object.entries(pages)));

/** @param {string} view @param {Resource<Cluster>} resource */
function navigation(view, { value: cluster, error }) {
  const minutes = parameter("minutes");
  /** @param {string} name */
  const link = (name) =>
    html("a", { href: `#${new URLSearchParams({ view: name, ...(minutes && { minutes }) })}`, "aria-current": name === view && "page" }, heading(name));
  return html("nav", {}, html("div", {},
    html("a", { class: "brand", href: "#" }, html("img", { src: "console/icon.svg", alt: "" }), "Keypact"),
    Object.entries(SECTIONS).map(([title, pages]) => [html("span", { class: "group" }, title), Object.keys(pages).map(link)]),
    cluster && html("p", {}, badge(error ? { tone: "bad", label: "disconnected" } : { tone: "good", label: `connected to n${cluster.node}` }),
      `${cluster.cluster.slice(0, 12)} · v${cluster.version}`)));
}

/** @param {Cluster} cluster @param {string} error */
function disconnected(cluster, error) {
  return html("p", { class: "banner bad" }, `Node ${cluster.node}, which serves this page, is unreachable (${error}). ` +
    `The data below is from ${clock(cluster.now_ms)}. Every node serves the console on its admin port.`);
}

let renderedHash = location.hash;

/** @param {Resource<Cluster>} resource */
function render(resource) {
  const { value: cluster, error } = resource;
  const view = parameter("view") ?? "overview";
  const page = PAGES.get(view) ?? overviewPage;
  patch(document.body, html("body", {}, navigation(view, resource), html("div", { class: "page" },
    html("div", { role: "alert" }, cluster && (error ? disconnected(cluster, error) : outageBanner(cluster))),
    html("div", { role: "status" }, !error && conditionBanner()),
    html("main", { class: cluster && error && "stale" }, cluster ? page(cluster) : loaded({ error }, page)))));
  // A field keeps what was typed into it, also where it has become another view's.
  if (renderedHash !== location.hash) for (const form of document.forms) form.reset();
  renderedHash = location.hash;
}

let frame = 0;

function schedule() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    track(render);
  });
}

/** Changes when a link leads to something at the top of a page. */
const place = () => ["view", "name", "partition"].map(parameter).join();
let shown = place();

addEventListener("hashchange", () => {
  if (shown !== place()) scrollTo(0, 0);
  shown = place();
  schedule();
});
addEventListener("submit", (event) => {
  event.preventDefault();
  const match = event.target instanceof HTMLFormElement && new FormData(event.target).get("match");
  if (typeof match === "string") location.hash = linkWith({ match, cursor: null, page: null });
  refresh("keys");
  refresh("search");
});
addEventListener("click", ({ target }) => target instanceof HTMLElement && target.dataset.refresh && refresh(target.dataset.refresh));
addEventListener("pointermove", (event) => followPointer(event) && schedule());
start(schedule);
