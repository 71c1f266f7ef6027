// Draws the map, and highlights the vertex or edge that is pointed at, focused or selected.

import { reveal, setBounds } from "./camera.js";
import { byId, focusKey, html, svg, update } from "./dom.js";
import { capital, count, firstOf, plural, rate, shorten } from "./format.js";
import { graphOf } from "./graph.js";
import { placeLabels } from "./labels.js";
import { layOut } from "./layout.js";
import { outcomesOf, severity, tally, worst } from "./outcomes.js";
import { firstForbidden } from "./policy.js";
import { lanes, route } from "./routes.js";
import { flowsInScope, isShown, passesFilter, servicesInScope } from "./scope.js";
import { health, matches } from "./services.js";
import { hint, notice } from "./widgets.js";

/** @import { Feed } from "./feed.js" */
/** @import { Edge, Vertex } from "./graph.js" */
/** @import { Label } from "./labels.js" */
/** @import { Box } from "./layout.js" */
/** @import { Route } from "./routes.js" */
/** @import { Cluster, Flow, Flows } from "./views.js" */

/** With more edges than this, only the highlighted ones have labels, and long ones are faint. */
const SPARSE_EDGES_MAX = 24;
const LONG_EDGE = 450;
const NOTES_MAX = 3;
const PORTS_MAX = 8;
const MEMBERS_MAX = 30;

const scene = byId("scene");
/** @type {{ cards: Map<string, Box>, edges: Edge[], selected: string }} */
let drawn = { cards: new Map(), edges: [], selected: "" };

/** @param {Cluster} cluster @param {Feed<Flows>} flows @param {string} selected @param {string} query */
export function drawMap(cluster, flows, selected, query) {
  const inScope = flowsInScope(flows.data?.flows ?? [], cluster);
  const unfiltered = inScope.filter(isShown);
  const shown = unfiltered.filter((flow) => passesFilter(flow.from.name, flow.to.name, flow.port, ...outcomesOf(flow)));
  const { vertices, edges } = graphOf(servicesInScope(cluster), shown);
  const { cards, frames, bounds } = layOut({ vertices, edges });
  /** @param {string} id */
  const boxOf = (id) => /** @type {Box} */ (cards.get(id));
  const obstacles = [...cards.values()].sort((a, b) => a.x - b.x);
  const laneOf = new Map([...Map.groupBy(edges, (edge) => edge.to)].flatMap(([to, arriving]) =>
    lanes(boxOf(to), arriving.map(({ id, from, foreign, flows }) =>
      ({ id, from: boxOf(from), apart: foreign || severity(flows) > 0 })))));
  const routed = edges.toSorted((a, b) => severity(a.flows) - severity(b.flows)).map((edge) => {
    const [from, to] = [boxOf(edge.from), boxOf(edge.to)];
    const long = Math.hypot(from.x - to.x, from.y - to.y) > LONG_EDGE;
    return { ...edge, ...route(from, to, obstacles, laneOf.get(edge.id) ?? 0), long };
  });
  const titles = [...frames].map(([name, { x, y }]) =>
    ({ x: x + 22, y: y + 16, width: 8 * (name || "No stack").length, height: 18 }));
  update(scene,
    svg("g", {}, [...frames].map(([name, box]) => frame(name, box))),
    svg("g", {}, routed.map(arrow)),
    svg("g", {}, vertices.map((vertex) => {
      const element = card(vertex, boxOf(vertex.id), cluster);
      element.classList.toggle("selected", vertex.id === selected);
      element.classList.toggle("unmatched", !matches(vertex, query));
      return element;
    })),
    svg("g", {}, placeLabels(routed.toReversed(), [...obstacles, ...titles]).map(label)));
  scene.classList.toggle("dense", edges.length > SPARSE_EDGES_MAX);
  update(byId("summary"), summary(cluster, flows, shown, unfiltered.length));
  const removed = inScope.filter((flow) => flow.removed).length;
  update(byId("removed-text"), removed > 0 && `Show ${plural(removed, "flow")} of removed peers`);
  setBounds(bounds);
  if (selected !== drawn.selected && cards.has(selected)) reveal(boxOf(selected));
  drawn = { cards, edges, selected };
  highlight();
}

/** @param {Cluster} cluster @param {Feed<Flows>} flows @param {Flow[]} shown @param {number} unfiltered */
function summary(cluster, { data, failure }, shown, unfiltered) {
  const title = html("strong", {}, plural(servicesInScope(cluster).length, "service"));
  if (failure || !data) return [title, notice("warn", `Connections are not up to date: ${failure?.message}`)];
  const total = shown.reduce((sum, flow) => sum + flow.rate, 0);
  const part = shown.length < unfiltered ? `${shown.length} of ` : "";
  const text = unfiltered
    ? `${part}${plural(unfiltered, "flow")} in the last ${data.minutes} minutes`
      + ` · ${count(total)} new connections/s`
    : `No connection was counted in the last ${data.minutes} minutes`;
  const notes = firstOf(data.notes, NOTES_MAX).map((note) => hint(capital(note)));
  return [title, html("span", {}, text), firstForbidden(shown, cluster), ...notes];
}

/** @param {string} name @param {Box} box */
function frame(name, box) {
  return svg("g", { class: "frame", "data-key": `stack ${name}` },
    svg("rect", { ...box, rx: 14 }),
    svg("text", { x: box.x + 22, y: box.y + 30 }, shorten(name || "No stack", Math.floor(box.width / 14))));
}

/** @param {Vertex} vertex @param {Box} box @param {Cluster} cluster */
function card({ id, name, members, service }, { x, y, width, height }, cluster) {
  const common = { "data-key": id, transform: `translate(${x} ${y})` };
  if (!service) {
    return svg("g", { ...common, class: "vertex peer", tabindex: 0 },
      svg("title", {}, members ? firstOf(members, MEMBERS_MAX).join("\n") : name),
      svg("rect", { width, height, rx: height / 2 }),
      svg("text", { x: width / 2, y: height / 2 }, shorten(name, 17)));
  }
  const { tone, text } = health(service, cluster);
  const short = name.startsWith(`${service.stack}_`) ? name.slice(service.stack.length + 1) : name;
  return svg("a", { ...common, class: `vertex card ${tone}`, href: `#map/${id}` },
    svg("title", {}, `${name}, ${text}`),
    svg("rect", { width, height, rx: 9 }),
    svg("g", { class: "near" },
      svg("text", { class: "name", x: 13, y: 22 }, shorten(short, 15)),
      svg("circle", { cx: 17, cy: 36, r: 3.5 }),
      svg("text", { class: "state", x: 26, y: 40, textLength: text.length > 20 && width - 32 }, text)),
    svg("text", { class: "large", x: width / 2, y: height / 2 }, shorten(short, 11)));
}

/** @param {Edge & Route & { long: boolean }} edge */
function arrow({ id, line, head, long, foreign, flows, rate: perSecond }) {
  const width = Math.min(6, 1.2 + 1.5 * Math.log10(1 + perSecond)).toFixed(1);
  const ports = flows.toSorted((a, b) => severity([b]) - severity([a])).map((flow) =>
    [`${flow.port}: ${rate(flow.rate)}`, ...outcomesOf(flow).map((outcome) => tally([flow], outcome))].join(", "));
  const outcome = worst(flows);
  const look = outcome ? ["marked", outcome] : [long && "long", foreign && "foreign"];
  const ends = new Set(flows.map(({ from, to }) => `${from.name} → ${to.name}`));
  return svg("g", { "data-key": id, class: ["edge", ...look].filter(Boolean).join(" ") },
    svg("title", {}, [...firstOf([...ends], PORTS_MAX), ...firstOf(ports, PORTS_MAX)].join("\n")),
    svg("path", { class: "reach", d: line }),
    svg("path", { class: "line", d: line, "stroke-width": width }),
    svg("path", { d: head }));
}

/** @param {Label} label */
function label({ edge, text, box }) {
  const outcome = worst(edge.flows);
  return svg("g", { "data-key": edge.id, class: `label ${outcome ? `marked ${outcome}` : ""}` },
    svg("rect", { ...box, rx: 8 }),
    svg("text", { x: box.x + box.width / 2, y: box.y + box.height / 2 }, text));
}

/** @param {string} selector */
const vertexAt = (selector) => scene.querySelector(`.vertex${selector}`)?.getAttribute("data-key");

function highlight() {
  const pointed = scene.querySelector(":is(.vertex, .edge):hover")?.getAttribute("data-key");
  const id = pointed ?? vertexAt(":focus-visible") ?? drawn.selected;
  const own = drawn.edges.filter((edge) => [edge.id, edge.from, edge.to].includes(id));
  const lit = new Set([id, ...own.flatMap((edge) => [edge.id, edge.from, edge.to])]);
  scene.classList.toggle("highlighting", drawn.cards.has(id) || own.length > 0);
  for (const element of scene.querySelectorAll("[data-key]")) {
    element.classList.toggle("lit", lit.has(element.getAttribute("data-key") ?? ""));
  }
}

/** Moves the focus to the nearest vertex in a direction. @param {number} dx @param {number} dy */
export function step(dx, dy) {
  const from = drawn.cards.get(vertexAt(":focus") ?? drawn.selected);
  const distances = [...drawn.cards].flatMap(([id, to]) => {
    if (!from) return { id, distance: Math.hypot(to.x, to.y) };
    const [x, y] = [to.x - from.x, to.y - from.y];
    const [ahead, aside] = [x * dx + y * dy, Math.abs(x * dy + y * dx)];
    return ahead > 0 ? { id, distance: ahead + 2 * aside } : [];
  });
  const nearest = distances.sort((a, b) => a.distance - b.distance).at(0);
  if (nearest) focusKey(scene, nearest.id);
}

for (const type of ["pointerover", "pointerout", "focusin", "focusout"]) byId("map").addEventListener(type, highlight);
byId("map").addEventListener("focusin", () => {
  const box = drawn.cards.get(vertexAt(":focus-visible") ?? "");
  if (box) reveal(box);
});
