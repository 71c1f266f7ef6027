// The page of the nodes and the matrix of their paths.

import { readings, symptoms, usage } from "./counters.js";
import { html } from "./dom.js";
import { watch } from "./feed.js";
import { memory, plural, roundTrip } from "./format.js";
import { badge, hint, loaded, notice, table } from "./widgets.js";

/** @import { Cluster, Path, Paths } from "./views.js" */

/** A lost probe now and then is normal. */
const LOSSY_PERCENT = 2;

/** @param {Cluster} cluster */
export function nodesPage(cluster) {
  const counters = watch("counters");
  const rows = cluster.nodes.map((node) => [
    html("strong", {}, node.name),
    badge(node.state === "ready" ? "good" : "bad", node.state),
    node.role,
    node.availability === "active" ? "active" : badge("warn", node.availability),
    node.address,
    node.version,
    String(node.cpus),
    memory(node.memory),
    ...usage(counters.data?.subjects.find(({ name }) => name === node.name)),
  ]);
  const headings = [
    "Name", "State", "Role", "Availability", "Address", "Version",
    "CPUs", "Memory", "CPU used", "Memory used",
  ];
  return [
    html("h1", {}, "Nodes"),
    rows.length ? table(headings, rows, 6) : hint("This node cannot list the nodes. The warnings say why."),
    symptoms(counters.data),
    html("h1", {}, "Paths"),
    loaded(watch("paths"), matrix),
    html("h1", {}, "Counters"),
    loaded(counters, readings),
  ].flat();
}

/** @param {Paths} paths */
function matrix({ rows, omitted }) {
  const errors = rows.filter((row) => row.error).map((row) => notice("warn", `${row.name}: ${row.error}`));
  if (rows.every((row) => row.paths.length === 0)) {
    return [hint("There are no paths to show. Two nodes have one when they share an encrypted network."), ...errors];
  }
  const cells = rows.map((from) => [
    html("strong", {}, from.name),
    ...rows.map((to) => {
      const path = from.paths.find((path) => path.to === to.id);
      if (path) return cell(path);
      return html("div", { class: "path none" }, from !== to && (from.error ? "no report" : "no path"));
    }),
  ]);
  return [
    hint("The encrypted path from each row's node to each column's: round trip, loss there and back, and MTU."),
    omitted > 0 && hint(`Omitted: ${plural(omitted, "node")} with fewer problems. \`meshctl network stats\` has all.`),
    html("div", { class: "matrix" }, table(["From / to", ...rows.map((row) => row.name)], cells)),
    ...errors,
  ];
}

/** @param {Path} path */
function cell({ state, reason, roundTripMicros, lossPercent, mtu, relay }) {
  const route = html("span", {}, relay ? `via ${relay}` : "direct");
  if (state !== "up") {
    return html("div", { class: "path bad", title: reason }, html("strong", {}, state), route, html("p", {}, reason));
  }
  const tone = (lossPercent ?? 0) >= LOSSY_PERCENT ? "warn" : relay ? "busy" : "good";
  return html("div", { class: `path ${tone}` },
    html("strong", {}, roundTripMicros === null ? "up" : roundTrip(roundTripMicros)),
    route,
    html("span", {}, lossPercent === null ? "loss unknown" : `${Number(lossPercent.toFixed(1))}% loss`),
    mtu > 0 && html("span", {}, `MTU ${mtu}`));
}
