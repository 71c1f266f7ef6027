// Numbers and times as people read them.

const compact = new Intl.NumberFormat("en", { notation: "compact" });

/** @param {number} value */
export const count = (value) => compact.format(value);

/** @param {number} perSecond */
export const rate = (perSecond) => (perSecond > 0 && perSecond < 0.1 ? "<0.1/s" : `${count(perSecond)}/s`);

/** @param {number} value @param {string} noun */
export const plural = (value, noun) => `${value} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} micros */
export const roundTrip = (micros) => `${(micros / 1000).toFixed(micros < 10_000 ? 2 : 0)} ms`;

/** @param {number} bytes */
export function memory(bytes) {
  const mebi = bytes / 2 ** 20;
  return mebi < 1024 ? `${mebi.toFixed(mebi < 10 ? 1 : 0)} MiB` : `${(mebi / 1024).toFixed(1)} GiB`;
}

/** The local time of day, or the date if that was not today. @param {string} timestamp */
export function time(timestamp) {
  const date = new Date(timestamp);
  if (Number.isNaN(date.getTime())) return "";
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toTimeString().slice(0, 8) : date.toDateString().slice(4, 10);
}

/** Cuts out the middle, since names often differ at the end. @param {string} text @param {number} max */
export function shorten(text, max) {
  return text.length <= max ? text : `${text.slice(0, max - 5)}…${text.slice(-4)}`;
}

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Truncates a list, and appends the number of omitted items. @param {string[]} texts @param {number} max */
export function firstOf(texts, max) {
  return texts.length <= max ? texts : [...texts.slice(0, max), `and ${texts.length - max} more`];
}
