// Draws request rates, latencies, member states and events on one time axis.

import {brief, counted, kind, latency, stateAt, svg, word} from "./parts.js";

const SHORTEST_S = 30, LATE_S = 3, LANE = 16, MOST_LANES = 12;
const SHORT_NAME = 5, NAME_LINE = 12;  // a longer name gets a line of its own, above its lane
const STEPS = [5, 10, 15, 30, 60, 120, 300, 600, 1200];  // seconds between two labels of the axis

// Resample the last `range` seconds into `many` bins; `join` merges the values within a bin.
// An empty bin repeats the previous value for up to LATE_S, so that a late sample leaves no gap.
function places(data, range, end, many, join) {
  const found = Array.from({length: many}, () => []), late = Math.ceil(LATE_S / range * many);
  data.at.forEach((at, i) => {
    const place = Math.min(many - 1, Math.floor((at - end + range) / range * many));
    if (place >= 0) found[place].push(data.numbers[i]);
  });
  let last = null, silence = 0;
  return found.map(numbers => {
    silence = numbers.length ? 0 : silence + 1;
    const known = numbers.filter(number => number !== null);
    if (numbers.length) last = known.length ? join(known) : null;
    return silence > late ? null : last;
  });
}
const mean = numbers => numbers.reduce((a, b) => a + b, 0) / numbers.length;
const most = numbers => Math.max(...numbers);

function ceiling(number) {  // round up to a convenient axis limit
  const power = 10 ** Math.floor(Math.log10(Math.max(number, 1)));
  return [1, 2, 3, 4, 5, 6, 8, 10].map(step => step * power).find(step => step >= number);
}

// Build an SVG path through the non-null values. With `under`, fill the area down to that curve.
function path(numbers, x, y, under) {
  let out = "", from = null;
  const close = to => {
    if (!under && from === to - 1) out += "m-1.5 0h3";  // a single point must be visible, too
    if (under && from !== null) for (let i = to - 1; i >= from; i--) out += `L${x(i)} ${y(under(i))}`;
    if (under && from !== null) out += "Z";
    from = null;
  };
  numbers.forEach((number, i) => {
    if (number === null) return close(i);
    out += `${from === null ? "M" : "L"}${x(i)} ${y(number)}`;
    if (from === null) from = i;
  });
  close(numbers.length);
  return out;
}

// Return [members to draw, number omitted]. In a large cluster, members that stayed up are omitted.
function lanes(summary, range) {
  const began = summary.at - range, names = Object.keys(summary.runs);
  const known = new Map(summary.members.map((member, place) => [member.name, place]));
  names.sort((a, b) => (known.get(a) ?? 1e9) - (known.get(b) ?? 1e9));
  if (names.length <= MOST_LANES) return [names, 0];
  const restless = names.filter(name => summary.runs[name].some(([at, state], i, all) =>
    state !== "up" && (i + 1 === all.length || all[i + 1][0] > began)));
  return [restless.slice(0, MOST_LANES), names.length - Math.min(restless.length, MOST_LANES)];
}

export function draw(host, summary, seconds, wanted, moment) {
  // Shrink the range so that the chart starts at the first sample.
  const range = Math.min(wanted, Math.max(SHORTEST_S, Math.ceil(summary.at - summary.began_at)));
  const width = host.clientWidth, narrow = width < 560;
  const left = 50, right = 8, inner = Math.max(60, width - left - right), end = summary.at;
  const rateTop = 46, rateHeight = narrow ? 88 : 112;
  const lateTop = rateTop + rateHeight + 30, lateHeight = narrow ? 72 : 88;
  const laneTop = lateTop + lateHeight + 18;
  const [names, others] = lanes(summary, range);
  const above = names.some(name => name.length > SHORT_NAME) ? NAME_LINE : 0;
  const laneEnd = laneTop + names.length * (LANE + above) + (others ? LANE : 0), height = laneEnd + 22;
  const time = at => left + (at - end + range) / range * inner;
  const many = Math.floor(Math.min(range, inner / 1.5)), x = i => (left + (i + .5) / many * inner).toFixed(1);
  const get = (name, join) => places({at: seconds.at, numbers: seconds[name]}, range, end, many, join);
  const text = (tx, ty, said, kind = "", anchor = "start") => svg("text", {x: tx, y: ty, class: kind, "text-anchor": anchor}, said);
  const legend = (y, what, keys) => {
    const found = [text(left, y, what, "ink over")];
    let at = left + what.length * 6.2 + 14;
    for (const [name, key] of keys) {
      found.push(svg("rect", {x: at, y: y - 8, width: 10, height: 8, rx: 1.5, class: `key ${key}`}), text(at + 14, y, name, "over"));
      at += name.length * 6.2 + 28;
    }
    return found;
  };
  const out = [];

  // the time axis
  const step = STEPS.find(one => range / one <= (narrow ? 3 : 6)), zone = new Date(end * 1000).getTimezoneOffset() * 60;
  for (let at = Math.ceil((end - range - zone) / step) * step + zone; at <= end; at += step) {
    const place = time(at);
    out.push(svg("path", {class: "rule", d: `M${place} ${rateTop}V${laneEnd}`}));
    const label = new Date(at * 1000).toLocaleTimeString("en-GB", {hour: "2-digit", minute: "2-digit", ...(step < 60 && {second: "2-digit"})});
    if (place > left + 16 && place < width - 24) out.push(text(place, height - 5, label, "", "middle"));
  }

  if (summary.began_at > end - range + 5) {
    const place = time(summary.began_at);
    for (const [y, height] of [[rateTop, rateHeight], [lateTop, lateHeight], [laneTop, laneEnd - laneTop]]) {
      out.push(svg("rect", {class: "before", x: left, y, width: place - left, height}));
    }
    if (place - left > 130) out.push(text((left + place) / 2, rateTop + rateHeight * .3, "not watched yet", "", "middle"));
  }

  // request rates
  const reads = get("reads", mean), writes = get("writes", mean), failed = get("failed", most);
  const sums = reads.map((number, i) => number === null ? null : number + (writes[i] || 0));
  // The nodes' own count is several times larger, so it is drawn only if the coordinators miss requests.
  const served = get("at_nodes", mean), missed = served.filter((number, i) => number && !sums[i]).length * range / many;
  const atNodes = summary.now.at_nodes !== null || missed > LATE_S ? served : [];
  const top = ceiling(1.05 * Math.max(9, ...sums, ...atNodes)), y = number => (rateTop + rateHeight * (1 - number / top)).toFixed(1);
  for (const number of [0, top / 2, top]) {
    out.push(svg("path", {class: "rule", d: `M${left} ${y(number)}h${inner}`}), text(left - 6, +y(number) + 4, brief(number), "", "end"));
  }
  out.push(svg("path", {class: "reads", d: path(reads, x, y, () => 0)}), svg("path", {class: "writes", d: path(sums, x, y, i => reads[i])}));
  const keys = [["reads", "reads"], ["writes", "writes"]];
  if (atNodes.length) {
    keys.push([narrow ? "nodes" : "at the nodes", "at-nodes"]);
    out.push(svg("path", {class: "at-nodes", d: path(atNodes, x, y)}));
  }
  if (failed.some(number => number)) {
    keys.push(["failed", "failed"]);
    const bars = failed.map((number, i) => number ? `M${x(i)} ${y(0)}V${Math.min(y(number), y(0) - 6)}` : "").join("");
    out.push(svg("path", {class: "bars", d: bars}));
  }

  // latencies, on a logarithmic scale
  const p99 = get("p99_s", most), p50 = get("p50_s", mean), known = [...p99, ...p50].filter(number => number);
  const low = Math.floor(Math.log10(Math.min(.001, ...known))), high = Math.max(low + 2, Math.ceil(Math.log10(Math.max(.01, ...known))));
  const log = number => (lateTop + lateHeight * (high - Math.log10(Math.max(number, 10 ** low))) / (high - low)).toFixed(1);
  for (let power = low; power <= high; power++) {
    const at = log(10 ** power);
    out.push(svg("path", {class: "rule", d: `M${left} ${at}h${inner}`}), text(left - 6, +at + 4, latency(10 ** power).map((one, i) => i ? one : +one).join(" "), "", "end"));
  }
  out.push(svg("path", {class: "p50", d: path(p50, x, log)}), svg("path", {class: "p99", d: path(p99, x, log)}));

  // members' states
  names.forEach((name, i) => {
    const at = laneTop + (i + 1) * (LANE + above) - LANE / 2, runs = summary.runs[name];
    out.push(above ? text(narrow ? 0 : left, at - 9, name, "ink over") : text(left - 6, at + 4, name, "ink", "end"));
    runs.forEach(([since, state], k) => {
      const until = k + 1 < runs.length ? runs[k + 1][0] : end, from = Math.max(time(since), left);
      if (until < end - range || ["left", "removed", "unknown"].includes(state)) return;
      const thick = {up: 3, away: 12, other: 8}[kind(state)];
      const bar = svg("rect", {x: from, y: at - thick / 2, width: Math.max(state === "up" ? 0 : 3, time(until) - from), height: thick,
        class: `lane ${kind(state)} ${state}`});
      bar.append(svg("title", {}, `${name}: ${word(state)}`));
      out.push(bar);
    });
  });
  if (others) out.push(text(left, laneEnd - 4, names.length ? `${others} others were up all the time` : `all ${others} members were up all the time`));

  // events: a vertical line for each, with a label if it fits
  const rows = [0, 0].map(() => -Infinity), lines = summary.events.filter(event => event.at >= end - range);
  for (const event of lines) {
    const at = time(event.at), long = event.label.length * 6.8 + 10, start = Math.min(at - 3, width - long);
    out.push(svg("path", {class: `event ${event.level}`, d: `M${at} 30V${laneEnd}`}));
    const row = rows.findIndex(taken => taken < start);
    if (row < 0 || !event.level) continue;
    rows[row] = start + long;
    out.push(text(start, 10 + row * 14, event.label, `event ${event.level}`));
  }
  out.push(...legend(rateTop - 10, narrow ? "Per s" : "Attempts a second", keys), ...legend(lateTop - 10, "Latency", [["p50", "p50"], ["p99", "p99"]]));
  if (moment !== null && moment >= end - range) out.push(svg("path", {class: "cursor", d: `M${time(moment)} ${rateTop - 6}V${laneEnd}`}));
  host.replaceChildren(svg("svg", {width, height, viewBox: `0 0 ${width} ${height}`, "aria-hidden": true}, ...out));
  host.field = {left, inner, range, end};
}

// Return the time at a horizontal screen position, or null outside the chart.
export function momentAt(host, clientX) {
  const {left, inner, range, end} = host.field, share = (clientX - host.getBoundingClientRect().left - left) / inner;
  return share < -.02 || share > 1.02 ? null : Math.round(end - range * (1 - Math.min(1, Math.max(0, share))));
}

// Describe the cluster at time `moment` (null for now) in one line of text.
export function reading(summary, seconds, moment) {
  let place = seconds.at.length - 1;
  if (moment !== null) while (place > 0 && seconds.at[place] > moment + .5) place--;
  const said = [], number = name => seconds[name][place] ?? null;
  if (moment !== null && (place < 0 || Math.abs(seconds.at[place] - moment) > 2)) return "nobody watched";
  const isCounted = number("reads") + number("writes") > 0, isMissed = number("at_nodes") && (summary.now.at_nodes !== null || !isCounted);
  if (number("reads") !== null && (isCounted || !isMissed)) said.push(`${counted(number("reads"), "read", brief)} and ${counted(number("writes"), "write", brief)} a second`);
  if (isMissed) said.push(`${counted(number("at_nodes"), "request", brief)} a second at the nodes`);
  if (number("p99_s") !== null) said.push(`p99 ${latency(number("p99_s")).join(" ")}`);
  if (number("failed")) said.push(`${brief(Math.ceil(number("failed")))} failed`);
  const at = moment ?? summary.at, away = Object.keys(summary.runs).filter(name => !["up", "", "left", "removed"].includes(stateAt(summary.runs[name], at)));
  if (away.length > 4) said.push(`${away.length} members not up`);
  else away.forEach(name => said.push(`${name} ${word(stateAt(summary.runs[name], at))}`));
  return said.join(", ") || "all members up";
}
