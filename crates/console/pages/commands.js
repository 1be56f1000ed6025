// Latency by command, and the slow logs of all nodes.

import { card, html, linkWith, loaded, meter, missingNodes, nodeLink, note, parameter, table, tabs, tiles } from "./dom.js";
import { compact, count, heading, microseconds, moment, perSecond, shorten } from "./format.js";
import { historyNote, plot, windowTabs } from "./plot.js";
import { commandTile, latencyTile, named, rate, RECENT, sum } from "./recent.js";
import { read } from "./store.js";

/** The rest of a long command appears when it is selected. */
const [WORDS_SHOWN, LETTERS_SHOWN] = [6, 40];

function latencyCard() {
  const period = parameter("period") === "lifetime" ? "lifetime" : "recent";
  const headings = ["Command", "#A second", "#Calls", "#Failed", "#Mean", "#Median", "#p99", "Share of time"];
  return card("Latency by command", tabs("period", [["recent", heading(RECENT)], ["lifetime", "Since the nodes started"]]),
    loaded(read("counts"), (counts) => {
      const rows = counts[period].commands.toSorted((a, b) => b.total_us - a.total_us);
      const all = sum(rows.map(({ total_us }) => total_us));
      return [
        missingNodes(counts.missing),
        table("commands", headings, rows, (row) => [
          html("code", {}, row.name.replace("|", " ")), perSecond(named(counts.per_second.commands, row.name) ?? 0), count(row.calls),
          count(row.failed), microseconds(row.total_us / row.calls), microseconds(row.p50_us), microseconds(row.p99_us), meter(row.total_us, all),
        ], period === "recent" ? `No commands in the ${RECENT}.` : "No commands yet."),
        rows.length > 0 && note("A command's time includes replication and the disk. A command that can block counts as taking none."),
      ];
    }));
}

/** @param {SlowCommand} command @returns {Child} */
function words({ node, id, words: all }) {
  const key = `${node}-${id}`;
  const start = all.slice(0, WORDS_SHOWN).map((word) => word && shorten(word, LETTERS_SHOWN));
  const isWhole = parameter("entry") === key || all.every((word, at) => word === start[at]);
  return [
    (isWhole ? all : start).map((word) => [word === null ? html("em", {}, "hidden") : html("code", { class: "word" }, word), " "]),
    !isWhole && html("a", { href: linkWith({ entry: key }) }, "more"),
  ];
}

/** @param {Record<string, number>} thresholds */
function describeThresholds(thresholds) {
  const limits = [...new Set(Object.values(thresholds))].toSorted((a, b) => a - b).map((us) => (us < 0 ? "off" : microseconds(us)));
  return `The threshold is the parameter slowlog-log-slower-than: ${limits.join(", ")}. Each node keeps its latest entries.`;
}

/** @param {Cluster} cluster */
function slowCard(cluster) {
  return card("Slow commands", tabs("order", [["newest", "Newest"], ["slowest", "Slowest"]]), loaded(read("slow"), (log) => {
    const rows = parameter("order") === "slowest" ? log.commands.toSorted((a, b) => b.duration_us - a.duration_us) : log.commands;
    return [
      missingNodes(log.missing),
      table("slow", ["Time", "#Duration", "Command", "Node", "Client"], rows, (row) => [
        html("time", {}, moment(row.time_ms, cluster.now_ms)), microseconds(row.duration_us), words(row), nodeLink(row.node),
        html("code", { class: "id" }, shorten(row.client || row.address, LETTERS_SHOWN)),
      ], "No command has been slow."),
      note(describeThresholds(log.thresholds_us)),
    ];
  }));
}

/** @param {Cluster} cluster @returns {Child} */
export function commandsPage(cluster) {
  return [
    html("h1", {}, "Commands", html("small", {}, `rates cover the ${RECENT}`), windowTabs()), historyNote(cluster),
    tiles([
      commandTile(cluster), ["Errors a second", perSecond(rate(cluster, (sample) => sample.errors_per_second))], latencyTile(cluster),
      ["Commands in the slow logs", count(read("slow").value?.commands.length)],
    ]),
    html("div", { class: "grid" },
      plot(cluster, "Throughput", "commands a second", (sample) => sample.commands_per_second, compact),
      plot(cluster, "Median latency", "50th percentile", (sample) => sample.p50_us, microseconds),
      plot(cluster, "Latency", "99th percentile", (sample) => sample.p99_us, microseconds)),
    latencyCard(), slowCard(cluster),
  ];
}
