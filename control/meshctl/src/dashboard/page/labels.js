// Places the labels of the map's edges, so that none covers a card or another label.

import { rate } from "./format.js";
import { tally, worst } from "./outcomes.js";

/** @import { Edge } from "./graph.js" */
/** @import { Box } from "./layout.js" */
/** @import { Route } from "./routes.js" */
/** @typedef {{ edge: Edge, text: string, box: Box }} Label */

const HEIGHT = 16;
const GAP = 2;

/** @param {Box} a @param {Box} b */
function touch(a, b) {
  return a.x < b.x + b.width + GAP && b.x < a.x + a.width + GAP
    && a.y < b.y + b.height + GAP && b.y < a.y + a.height + GAP;
}

/**
 * An edge without a free spot gets no label. Its tooltip has the same figures.
 * @param {(Edge & Route)[]} edges The most important first.
 * @param {Box[]} obstacles
 * @returns {Label[]}
 */
export function placeLabels(edges, obstacles) {
  const taken = [...obstacles];
  return edges.flatMap((edge) => {
    const outcome = worst(edge.flows);
    const text = outcome ? tally(edge.flows, outcome) : edge.rate > 0 && rate(edge.rate);
    if (!text) return [];
    const width = text.length * 5.6 + 10;
    const box = edge.spots
      .map(({ x, y }) => ({ x: x - width / 2, y: y - HEIGHT / 2, width, height: HEIGHT }))
      .find((wanted) => !taken.some((other) => touch(wanted, other)));
    if (!box) return [];
    taken.push(box);
    return { edge, text, box };
  });
}
