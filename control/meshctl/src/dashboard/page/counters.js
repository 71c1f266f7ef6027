// What the kernels count for tasks and nodes, and the names that tasks have not found.

import { html } from "./dom.js";
import { watch } from "./feed.js";
import { count, firstOf, memory } from "./format.js";
import { badge, hint, loaded, notice, table } from "./widgets.js";

/** @import { Counters, MissedName, Service, Subject } from "./views.js" */

const SYMPTOMS_MAX = 6;

/** The cells of CPU and memory. @param {Subject} [subject] */
export function usage(subject) {
  const { cpu = null, memory: bytes = null } = subject ?? {};
  return [cpu === null ? "–" : `${cpu.toFixed(1)}%`, bytes === null ? "–" : memory(bytes)];
}

/** @param {Counters} [counters] */
export function symptoms(counters) {
  const texts = counters?.subjects.flatMap(({ name, readings }) =>
    readings.filter((it) => it.symptom).map((it) => `${name} ${it.symptom}`));
  return firstOf(texts ?? [], SYMPTOMS_MAX).map((text) => notice("warn", text));
}

/** A row for each counter, and a column for each task or node. @param {Counters} counters */
export function readings({ subjects, omitted, notes }) {
  const names = new Set(subjects.flatMap((subject) => subject.readings.map((it) => it.name)));
  const rows = [...names].map((name) => [name, ...subjects.map((subject) => {
    const reading = subject.readings.find((it) => it.name === name);
    return reading?.symptom ? badge("warn", reading.text) : reading?.text ?? "–";
  })]);
  const headings = ["Counter", ...subjects.map((subject) => subject.name)];
  return [
    rows.length
      ? html("div", { class: "readings" }, table(headings, rows, 1))
      : hint("There are no counters, since nothing runs."),
    omitted > 0 && hint(`${omitted} more are omitted. Those with a symptom come first.`),
    ...notes.map(hint),
  ];
}

/** @param {MissedName} missed */
function missedRow({ name, count: queries, age, nearest, network, joined }) {
  const but = joined ? "" : ", but this service is not on it";
  const advice = nearest && html("small", {}, `Network ${network} has ${nearest}${but}.`);
  return [[html("bdi", {}, name), advice], count(queries), `${age} s ago`];
}

/** A section of the panel. @param {Service} service */
export function counters({ id }) {
  return loaded(watch("counters", id), (found) => [
    ...symptoms(found),
    found.missed.length > 0
      && table(["Name that was not found", "Queries", "Last"], found.missed.map(missedRow), 1),
    ...readings(found),
  ]);
}
