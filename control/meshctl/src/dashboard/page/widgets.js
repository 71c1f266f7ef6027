// The pieces that several pages share.

import { html, svg } from "./dom.js";

/** @import { Content } from "./dom.js" */
/** @import { Feed } from "./feed.js" */
/** @typedef {"good" | "busy" | "warn" | "bad" | "audit" | "idle"} Tone */

const ICONS = {
  close: "M4 4l8 8M12 4l-8 8",
  check: "M3 8.5l3.5 3.5L13 4.5",
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
  box: "M8 1.5l6 3v7l-6 3-6-3v-7zM2 4.5l6 3 6-3M8 7.5v7",
};

/** @param {keyof typeof ICONS} name */
export const icon = (name) => svg("svg", { viewBox: "0 0 16 16" }, svg("path", { d: ICONS[name] }));

/** @param {Tone} tone @param {string} text */
export const badge = (tone, text) => html("span", { class: `badge ${tone}` }, text);

/** Sets the `commands` of a message in a code font. @param {string} text */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html("code", {}, part) : part));
}

/** @param {string} text */
export const hint = (text) => html("p", { class: "hint" }, prose(text));

/** @param {Tone} tone @param {string} text @param {Content} [action] */
export function notice(tone, text, action) {
  return html("div", { class: `notice ${tone}` }, icon("warning"), html("p", {}, prose(text)), action);
}

/**
 * Fills a page that has nothing else to show.
 * @param {Tone} tone @param {keyof typeof ICONS} symbol @param {string} title @param {string[]} texts
 */
export function placeholder(tone, symbol, title, ...texts) {
  return html("div", { class: `placeholder ${tone}` }, icon(symbol), html("h2", {}, title), texts.map(hint));
}

export const loading = () => html("div", { class: "placeholder" }, hint("Loading…"));

/**
 * Shows a view's data, or its failure, or that it is loading.
 * @template T
 * @param {Feed<T>} feed
 * @param {(data: T) => Content} show
 */
export function loaded({ data, failure }, show) {
  if (failure) return notice("bad", failure.message);
  return data === undefined ? loading() : show(data);
}

/**
 * @param {string[]} headings
 * @param {Content[][]} rows
 * @param {number} [numbersFrom] The first of the columns that are aligned to the right.
 */
export function table(headings, rows, numbersFrom = Infinity) {
  /** @param {string} tag @param {Content[]} cells */
  const row = (tag, cells) =>
    html("tr", {}, cells.map((cell, at) => html(tag, { class: at >= numbersFrom && "number" }, cell)));
  const body = html("tbody", {}, rows.map((cells) => row("td", cells)));
  return html("div", { class: "sheet" }, html("table", {}, html("thead", {}, row("th", headings)), body));
}

/** @param {string} href @param {boolean} current @param {Content[]} label */
export const tab = (href, current, ...label) => html("a", { href, "aria-current": current }, ...label);
