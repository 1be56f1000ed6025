// The page frame and navigation.

import { activityPage, listCard } from "./activity.js";
import { conditionBanner } from "./conditions.js";
import { badge, html, loaded, parameter, patch } from "./dom.js";
import { clock, heading } from "./format.js";
import { keyspaceList, keyspacePage } from "./keyspace.js";
import { nodeList, nodePage, resourcePlots } from "./node.js";
import { metricsPage, overviewPage } from "./overview.js";
import { followPointer, windowTabs } from "./plot.js";
import { regionCard } from "./regions.js";
import { start, track } from "./store.js";
import { trafficPage } from "./traffic.js";

/** @param {Cluster} cluster @returns {Child} */
function keyspacesPage(cluster) {
  const name = parameter("name");
  return name ? keyspacePage(cluster, name) : [html("h1", {}, "Keyspaces"), keyspaceList(), listCard("Topics", "topics", "No ordered topics.")];
}

/** @param {Cluster} cluster @returns {Child} */
function nodesPage(cluster) {
  const name = parameter("name");
  if (name) return nodePage(cluster, name);
  return [html("h1", {}, "Nodes", windowTabs()), regionCard(cluster), nodeList(cluster), html("div", { class: "grid" }, resourcePlots(cluster))];
}

/** @type {Map<string, (cluster: Cluster) => Child>} */
const PAGES = new Map([
  ["overview", overviewPage], ["nodes", nodesPage], ["keyspaces", keyspacesPage], ["traffic", trafficPage], ["metrics", metricsPage],
  ["activity", activityPage],
]);

/** @param {Cluster} cluster @param {string | undefined} error */
function problem(cluster, error) {
  if (error) {
    return `Node ${cluster.node}, which serves this page, is unreachable (${error}). The data below is from ${clock(cluster.now_ms)}. ` +
      "Every node serves the console on its admin port.";
  }
  const down = cluster.nodes.filter((node) => !node.alive && !node.edge).map((node) => node.id);
  return down.length > 0 && (down.length === 1 ? `Node ${down[0]} is down.` : `Nodes ${down.join(", ")} are down.`);
}

/** @param {Resource<Cluster>} resource */
function render({ value: cluster, error }) {
  const view = parameter("view") ?? "overview";
  const alert = cluster && problem(cluster, error);
  const page = PAGES.get(view) ?? overviewPage;
  patch(document.body, html("body", {},
    html("nav", {},
      html("a", { class: "brand", href: "#" }, html("img", { src: "console/icon.svg", alt: "" }), "Keypact"),
      [...PAGES.keys()].map((name) => html("a", { href: `#view=${name}`, "aria-current": name === view && "page" }, heading(name))),
      cluster && html("p", {}, `cluster ${cluster.cluster.slice(0, 8)} · v${cluster.version}`,
        badge(error ? { tone: "bad", label: "disconnected" } : { tone: "good", label: `connected to n${cluster.node}` }))),
    html("div", { role: "alert" }, alert && html("p", { class: "banner bad" }, alert)),
    html("div", { role: "status" }, !error && conditionBanner()),
    html("main", { class: cluster && error && "stale" }, cluster ? page(cluster) : loaded({ error }, page))));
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
addEventListener("pointermove", (event) => followPointer(event) && schedule());
start(schedule);
