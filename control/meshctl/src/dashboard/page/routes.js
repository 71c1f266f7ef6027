// The curves of the map's edges. dagre's own routes are unsuitable: edges cross between stacks, and
// come and go while the cards stay in place.

/** @import { Box } from "./layout.js" */
/** @typedef {{ x: number, y: number }} Point */
/**
 * `spots` are the points of the line at which its label may stand, the best first.
 * @typedef {{ line: string, head: string, spots: Point[] }} Route
 */

const HEAD = 8;
/** The distance at which an edge passes a card. */
const CLEARANCE = 13;
/** Edges that do not lead to the right are offset by this much, so that they hide no opposite edge. */
const OFFSET = 13;
/** The part of their distance that edges with lanes keep in the gap between two cards. */
const LANE_SHARE = 0.45;
/** How far along a curve its spots are. */
const SPOTS = [0.5, 0.42, 0.58, 0.34, 0.66, 0.26, 0.74, 0.18, 0.82];

/**
 * Spreads the arrowheads on one card's left side, in the order of their sources, so that no two cross.
 * @param {Box} to
 * @param {{ id: string, from: Box, apart: boolean }[]} edges Those that are not `apart` share a lane.
 * @returns {[string, number][]}
 */
export function lanes(to, edges) {
  const fromLeft = edges.filter(({ from }) => from.x + from.width + HEAD < to.x);
  const ordered = fromLeft.toSorted((a, b) => left(a.from, 0).y - left(b.from, 0).y);
  const groups = [...Map.groupBy(ordered, ({ id, apart }) => apart && id).values()];

  const gap = Math.min(OFFSET, to.height / groups.length);
  const first = -gap * (groups.length - 1) / 2;
  return groups.flatMap((group, at) => group.map(({ id }) => /** @type {[string, number]} */ ([id, first + at * gap])));
}

/**
 * @param {Box} from @param {Box} to
 * @param {Box[]} cards Ordered from left to right.
 * @param {number} lane The distance of its arrowhead from the card's middle: see {@link lanes}.
 * @returns {Route}
 */
export function route(from, to, cards, lane) {
  if (from.x + from.width + HEAD < to.x) {
    const tip = left(to, lane);
    return { ...across(right(from, 0), { ...tip, x: tip.x - HEAD }, cards, lane), head: head(tip, 1) };
  }
  const tip = right(to, OFFSET);
  const end = { ...tip, x: tip.x + HEAD };
  if (end.x < from.x) return { ...across(end, left(from, OFFSET), cards, 0), head: head(tip, -1) };
  const start = right(from, -OFFSET);
  const x = Math.max(start.x, tip.x) + 44;
  return {
    line: `M${start.x} ${start.y}C${x} ${start.y} ${x} ${end.y} ${end.x} ${end.y}`,
    head: head(tip, -1),
    // A wide label fits only beside so narrow a loop.
    spots: [...spotsOn(start, end, x), { x: x + 8, y: (start.y + end.y) / 2 }],
  };
}

/** @param {Box} box @param {number} offset */
const left = (box, offset) => ({ x: box.x, y: box.y + box.height / 2 + offset });
/** @param {Box} box @param {number} offset */
const right = (box, offset) => ({ ...left(box, offset), x: box.x + box.width });
/** @param {Point} tip @param {1 | -1} direction */
const head = (tip, direction) => `M${tip.x} ${tip.y}l${-direction * (HEAD + 1)} -5.5v11z`;

/**
 * Routes an edge from left to right. The edge passes each column of cards horizontally, through a gap,
 * and bends only between columns.
 * @param {Point} start @param {Point} end @param {Box[]} cards @param {number} lane
 */
function across(start, end, cards, lane) {
  const [top, bottom] = [Math.min(start.y, end.y) - CLEARANCE, Math.max(start.y, end.y) + CLEARANCE];
  const between = cards.filter((card) => card.x > start.x && card.x + card.width < end.x);
  let [at, line] = [start, `M${start.x} ${start.y}`];
  const [level, bent] = /** @type {Point[][]} */ ([[], []]);
  for (const [x, column] of Map.groupBy(between, (card) => card.x)) {
    if (x <= at.x || column.every((card) => card.y > bottom || card.y + card.height < top)) continue;
    // Staying level for as long as possible gives one bend instead of a staircase.
    const obstacle = column.find((card) => at.y > card.y - CLEARANCE && at.y < card.y + card.height + CLEARANCE);
    const y = obstacle ? passingY(obstacle, end.y) + lane * LANE_SHARE : at.y;
    const { width } = column[0];
    line += `${bend(at, { x, y })}h${width}`;
    bent.push(...spotsOn(at, { x, y }));
    at = { x: x + width, y };
    level.push(...[0.5, 0.1, 0.9].map((part) => ({ x: x + width * part, y })));
  }
  return { line: line + bend(at, end), spots: [...level, ...spotsOn(at, end), ...bent] };
}

/** Points of the curve whose control points are at `x`. @param {Point} from @param {Point} to */
function spotsOn(from, to, x = (from.x + to.x) / 2) {
  return SPOTS.map((t) => ({
    x: (1 - t) ** 3 * from.x + 3 * t * (1 - t) * x + t ** 3 * to.x,
    y: from.y + (to.y - from.y) * t * t * (3 - 2 * t),
  }));
}

/** @param {Box} card @param {number} towards */
function passingY({ y, height }, towards) {
  return towards < y + height / 2 ? y - CLEARANCE : y + height + CLEARANCE;
}

/** @param {Point} from @param {Point} to */
function bend(from, to) {
  const middle = (from.x + to.x) / 2;
  return `C${middle} ${from.y} ${middle} ${to.y} ${to.x} ${to.y}`;
}
