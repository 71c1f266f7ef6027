// Places the map's vertices. dagre arranges each stack by itself, with callers on the left, and the
// stacks stand in columns. So a change within one stack does not rearrange the others.

import * as dagre from "./vendor/dagre.js";

/** @import { Edge, Graph, Vertex } from "./graph.js" */
/** @typedef {{ x: number, y: number, width: number, height: number }} Box */
/** @typedef {{ members: string, linked: Set<string>, cards: Map<string, Box>, size: Box }} Stack */
/** @typedef {{ cards: Map<string, Box>, frames: Map<string, Box>, bounds: Box }} Layout */

const CARD = { width: 152, height: 52 };
const PEER = { width: 148, height: 34 };
const GAP = { stacks: 40, rim: 64, peers: 28 };
/** The space between cards. A small map has room for the labels of its edges. */
const SPACING = { wide: { x: 96, y: 52 }, tight: { x: 60, y: 28 } };
const WIDE_SERVICES_MAX = 20;
const PADDING = { top: 48, side: 22 };
/** A stack that would be larger becomes a grid. */
const STACK_MAX = { width: 2000, height: 1300 };
/** dagre takes seconds for a dense graph, so only a stack's busiest edges decide its arrangement. */
const LAYOUT_EDGES_MAX = 120;
const SCREEN_RATIO = 1.9;

/** @type {Map<string, Stack>} */
let stacks = new Map();
let spacing = SPACING.wide;

/** @param {Graph} graph @returns {Layout} */
export function layOut({ vertices, edges }) {
  const services = vertices.filter((it) => it.service);
  const wanted = services.length > WIDE_SERVICES_MAX ? SPACING.tight : SPACING.wide;
  if (wanted !== spacing) stacks.clear();
  spacing = wanted;
  const groups = [...Map.groupBy(services, (it) => it.service?.stack ?? "")];
  groups.sort(([a], [b]) => Number(!a) - Number(!b) || a.localeCompare(b));
  stacks = new Map(groups.map(([name, members]) => [name, arrange(members, edges, stacks.get(name))]));
  const frames = pack();
  /** @type {Map<string, Box>} */
  const cards = new Map();
  for (const [name, { x, y }] of frames) {
    for (const [id, card] of stacks.get(name)?.cards ?? []) {
      cards.set(id, { ...card, x: x + PADDING.side + card.x, y: y + PADDING.top + card.y });
    }
  }
  const { width } = enclose([...frames.values()]);
  placeRim(vertices.filter((it) => it.rim === "from"), -GAP.rim - PEER.width, edges, cards);
  placeRim(vertices.filter((it) => it.rim === "to"), width + GAP.rim, edges, cards);
  return { cards, frames, bounds: enclose([...frames.values(), ...cards.values()]) };
}

/**
 * Keeps a stack's arrangement until its members change, or one gets its first edge within the stack.
 * @param {Vertex[]} vertices @param {Edge[]} edges @param {Stack} [before]
 * @returns {Stack}
 */
function arrange(vertices, edges, before) {
  const ids = new Set(vertices.map((vertex) => vertex.id));
  const members = [...ids].join();
  const inner = edges.filter(({ from, to }) => from !== to && ids.has(from) && ids.has(to));
  const linked = new Set(inner.flatMap((edge) => [edge.from, edge.to]));
  if (before?.members === members && linked.isSubsetOf(before.linked)) return before;
  const cards = layered([...ids].filter((id) => linked.has(id)), inner);
  const { width, height } = enclose([...cards.values()]);
  const rest = grid([...ids.difference(linked)], height && height + spacing.y, width);
  for (const [id, card] of rest) cards.set(id, card);
  return { members, linked, cards, size: enclose([...cards.values()]) };
}

/** @param {string[]} ids @param {Edge[]} edges @returns {Map<string, Box>} */
function layered(ids, edges) {
  if (ids.length === 0) return new Map();
  const graph = new dagre.Graph().setGraph({ rankdir: "LR", ranksep: spacing.x, nodesep: spacing.y, edgesep: 0 });
  const cards = new Map(ids.map((id) => [id, { x: 0, y: 0, ...CARD }]));
  for (const [id, card] of cards) graph.setNode(id, card);
  const busiest = new Set(edges.toSorted((a, b) => b.rate - a.rate).slice(0, LAYOUT_EDGES_MAX));
  for (const edge of edges) if (busiest.has(edge)) graph.setEdge(edge.from, edge.to, {});
  dagre.layout(graph);
  const { x, y, width, height } = enclose([...cards.values()]);
  if (width > STACK_MAX.width || height > STACK_MAX.height) {
    return grid([...cards].sort(([, a], [, b]) => a.x - b.x || a.y - b.y).map(([id]) => id), 0, 0);
  }
  return new Map([...cards].map(([id, card]) => [id, { ...CARD, x: card.x - x, y: card.y - y }]));
}

/**
 * Fills a grid column by column.
 * @param {string[]} ids @param {number} top @param {number} freeWidth The width that is available anyway.
 * @returns {Map<string, Box>}
 */
function grid(ids, top, freeWidth) {
  const [dx, dy] = [CARD.width + spacing.x, CARD.height + spacing.y];
  const rows = Math.ceil(ids.length / Math.ceil(Math.max(freeWidth / dx, Math.sqrt(ids.length * 0.6))));
  return new Map(ids.map((id, at) => [id, { ...CARD, x: Math.floor(at / rows) * dx, y: top + (at % rows) * dy }]));
}

/** Puts the stacks in the number of columns that fills a screen best. */
function pack() {
  /** @param {Map<string, Box>} frames */
  const extent = (frames) => {
    const { width, height } = enclose([...frames.values()]);
    return Math.max(width + 2 * (PEER.width + GAP.rim), height * SCREEN_RATIO);
  };
  const tries = Array.from({ length: 1 + Math.sqrt(2 * stacks.size) }, (_, at) => inColumns(at + 1));
  return tries.reduce((best, next) => (extent(next) < extent(best) ? next : best));
}

/** @param {number} count */
function inColumns(count) {
  /** @type {Map<string, Box>} */
  const frames = new Map();
  let x = 0;
  for (const column of Map.groupBy(stacks, (_, at) => at % count).values()) {
    const width = Math.max(...column.map(([, { size }]) => size.width)) + 2 * PADDING.side;
    let y = 0;
    for (const [name, { size }] of column) {
      const height = size.height + PADDING.top + PADDING.side;
      frames.set(name, { x, y, width, height });
      y += height + GAP.stacks;
    }
    x += width + GAP.stacks;
  }
  return frames;
}

/**
 * Puts each peer of one side near the height of the services that it talks to.
 * @param {Vertex[]} peers @param {number} x @param {Edge[]} edges @param {Map<string, Box>} cards
 */
function placeRim(peers, x, edges, cards) {
  const wanted = peers.map(({ id }) => {
    const own = edges.filter(({ from, to }) => from === id || to === id);
    const others = own.flatMap(({ from, to }) => cards.get(from === id ? to : from) ?? []);
    const { y, height } = enclose(others);
    return { id, y: y + (height - PEER.height) / 2 };
  });
  let free = 0;
  for (const peer of wanted.sort((a, b) => a.y - b.y)) {
    const y = Math.max(peer.y, free);
    cards.set(peer.id, { ...PEER, x, y });
    free = y + PEER.height + GAP.peers;
  }
}

/** @param {Box[]} boxes @returns {Box} */
function enclose(boxes) {
  if (boxes.length === 0) return { x: 0, y: 0, width: 0, height: 0 };
  const [x, y] = [Math.min(...boxes.map((box) => box.x)), Math.min(...boxes.map((box) => box.y))];
  const right = Math.max(...boxes.map((box) => box.x + box.width));
  const bottom = Math.max(...boxes.map((box) => box.y + box.height));
  return { x, y, width: right - x, height: bottom - y };
}
