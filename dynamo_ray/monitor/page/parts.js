// Shared helpers of the page: DOM elements, number formatting, and icons for member states.
// Strings are inserted only as text nodes, so a name is never interpreted as HTML.

const SVG = "http://www.w3.org/2000/svg";

export const $ = id => document.getElementById(id);

export function svg(tag, attributes, ...inside) {
  const made = document.createElementNS(SVG, tag);
  for (const name in attributes) made.setAttribute(name, attributes[name]);
  made.append(...inside);
  return made;
}

export function element(tag, attributes = {}, ...inside) {
  const made = document.createElement(tag);
  for (const name in attributes) made.setAttribute(name, attributes[name]);
  made.append(...inside);
  return made;
}

export function say(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

// Keep one child for each item. Existing children are reused, so the focus is not lost.
export function fill(parent, items, make, update) {
  while (parent.childElementCount > items.length) parent.lastElementChild.remove();
  items.forEach((item, place) => update(parent.children[place] || parent.appendChild(make(item)), item, place));
}

const whole = new Intl.NumberFormat("en", {maximumFractionDigits: 0});
const short = new Intl.NumberFormat("en", {notation: "compact", maximumSignificantDigits: 3});

export const count = number => whole.format(number);
export const brief = number => number < 10000 ? whole.format(number) : short.format(number);
export const counted = (number, one, how = count) => `${how(number)} ${one}${how(number) === "1" ? "" : "s"}`;
export const share = part => `${Math.round(part * 100)} %`;
export const size = bytes => {
  let unit = 0;
  while (bytes >= 999.5 && unit < 4) { bytes /= 1000; unit++; }
  return `${bytes.toFixed(unit && bytes < 99.95 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][unit]}`;
};
export const rate = number => number < 9.95 ? String(+number.toFixed(1)) : brief(number);
export function latency(seconds) {  // [number, unit]
  const ms = seconds * 1000;
  if (ms >= 999.5) return [seconds.toFixed(seconds < 9.95 ? 1 : 0), "s"];
  return [ms.toFixed(ms < 0.995 ? 2 : ms < 9.95 ? 1 : 0), "ms"];
}
export const clock = (at, withSeconds = true) => new Date(at * 1000).toLocaleTimeString("en-GB",
  {hour: "2-digit", minute: "2-digit", ...(withSeconds && {second: "2-digit"})});

// ---- member states: each has a shape as well as a colour, for colour-blind users

const OTHER = new Set(["full", "read-only", "suspected", "late", "unreachable"]);
const WORDS = {recovering: "reads its data back", suspected: "not heard by all", full: "memory full", unreachable: "unreachable from here"};
const FORMS = {up: "M5 1a4 4 0 1 0 .01 0Z", away: "M1.5 1.5l7 7M8.5 1.5l-7 7", other: "M5 1l4.5 8h-9Z", unknown: "M1 4h8v2h-8Z"};

const plain = state => state.split(" ")[0];
export const kind = state => ["up", "unknown"].includes(state) ? state : OTHER.has(plain(state)) ? "other" : "away";
export const word = state => WORDS[plain(state)] || state;
export const sign = state => svg("svg", {class: `sign ${kind(state)}`, viewBox: "0 0 10 10", "aria-hidden": true},
  svg("path", {d: FORMS[kind(state)]}));

export function stateAt(runs, at) {  // a member's state at that time; "" before it joined
  let found = "";
  for (const [since, state] of runs || []) if (since <= at) found = state;
  return found;
}
