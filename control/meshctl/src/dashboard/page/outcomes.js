// The outcomes of a flow's connections, other than plain acceptance.

import { count } from "./format.js";

/** @import { Flow } from "./views.js" */
/** @typedef {"refused" | "audited" | "denied"} Outcome */

/** @type {Outcome[]} From the mildest to the worst. */
const OUTCOMES = ["refused", "audited", "denied"];

/** A forbidden connection that began before the window has a label, but no count. @param {Flow} flow */
export function outcomesOf({ refusing, forbiddenBy }) {
  const found = {
    refused: refusing,
    audited: forbiddenBy.some(({ audit }) => audit),
    denied: forbiddenBy.some(({ audit }) => !audit),
  };
  return OUTCOMES.filter((outcome) => found[outcome]);
}

/** @param {Flow[]} flows */
export function worst(flows) {
  const found = new Set(flows.flatMap(outcomesOf));
  return OUTCOMES.findLast((outcome) => found.has(outcome));
}

/** A number that grows with the worst outcome. @param {Flow[]} flows */
export function severity(flows) {
  const outcome = worst(flows);
  return outcome ? OUTCOMES.indexOf(outcome) + 1 : 0;
}

/** As in "3 denied". @param {Flow[]} flows @param {Outcome} outcome */
export function tally(flows, outcome) {
  const sum = flows.reduce((sum, flow) => sum + flow[outcome], 0);
  return sum ? `${count(sum)} ${outcome}` : outcome;
}
