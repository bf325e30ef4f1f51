// The read-only live page: fetches story.json once a second and renders it.

import * as chart from "./chart.js";
import * as ring from "./ring.js";
import {$, brief, clock, count, counted, element, fill, kind, latency, rate, say, share, sign, size, word} from "./parts.js";

const HOUR_S = 3600, PATIENCE_MS = 5000, ASKING = "Asking the members …";
const SIGNS = {good: "M12 2a10 10 0 1 0 .01 0ZM7 12.5l3.5 3.5 6.5-7.5", heals: "M12 2a10 10 0 1 0 .01 0ZM12 7v10M7 12h10",
  warn: "M12 2.5L22.5 21h-21ZM12 9v6M12 17.2v1.3", bad: "M12 2a10 10 0 1 0 .01 0ZM8 8l8 8M16 8l-8 8", away: "M12 2a10 10 0 1 0 .01 0ZM7 12h10",
  unknown: "M12 2a10 10 0 1 0 .01 0ZM9 9.5a3 3 0 1 1 3 3v1.5M12 17v.5"};
const view = {summary: null, seconds: null, range: 120, pinned: null, pointed: null, lostSince: null, answeredAt: 0, problem: "", startsOver: false};
const moment = () => view.pointed ?? view.pinned;

// ---- fetching

let timer = 0, isAsking = false;
async function ask() {
  clearTimeout(timer);
  if (isAsking || document.hidden || view.summary?.ended) return;
  isAsking = true;
  const [since, ringId] = view.startsOver ? [0, ""] : [view.seconds?.at.at(-1) ?? 0, view.summary?.ring ?? ""];
  try {
    const reply = await fetch(`story.json?since=${since}&ring=${ringId}`, {cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS)});
    if (!reply.ok) throw new Error(reply.status);
    const summary = await reply.json();
    view.lostSince = null;
    view.answeredAt = Date.now();
    view.problem = summary.is_blind ? `Cannot watch the cluster: ${summary.problem}`
      : summary.at ? "" : summary.problem ? `Waiting for the cluster: ${summary.problem}` : ASKING;
    if (summary.at) take(summary);
  } catch (problem) {
    view.lostSince ??= Date.now() / 1000;
    view.refused = ["401", "421"].includes(problem.message);
  }
  isAsking = false;
  show();
  timer = setTimeout(ask, 1000);
}

function take(summary) {
  const before = view.startsOver ? null : view.seconds;
  view.startsOver = Boolean(before) && (view.summary.cluster_id !== summary.cluster_id || summary.at < view.summary.at);
  if (view.startsOver) {  // the cluster changed or time went backwards, so refetch everything
    view.problem ||= ASKING;
    return;
  }
  if (!before) view.seconds = summary.seconds;
  else {
    const old = before.at.findIndex(at => at > summary.at - HOUR_S);
    for (const name in before) before[name] = [...before[name].slice(Math.max(0, old)), ...summary.seconds[name]];
  }
  view.summary = summary;
  if (summary.ended) choose(ranges.find(range => range.dataset.seconds >= summary.at - summary.began_at) ?? ranges.at(-1));  // show the whole recording
}
document.addEventListener("visibilitychange", () => { show(); ask(); });

// ---- rendering

// Return why the last summary says nothing about the present, or "".
function doubt() {
  if (view.summary?.ended) return view.summary.ended;
  if (view.lostSince === null) return view.problem || (view.summary && Date.now() - view.answeredAt > 2 * PATIENCE_MS ? "Asking again …" : "");
  return view.refused ? "This address is refused: open the one that was printed, whole."
    : `No answer since ${clock(view.lostSince)}: the program that serves this page has ended, or cannot be reached. It is tried again every second.`;
}

// Return the summary to draw. Of an outdated one, only the past is left.
function known() {
  const {summary} = view;
  if (!summary || !doubt()) return summary;
  const verdict = {level: "unknown", sentence: "The cluster's state is unknown.", more: `It was last seen at ${clock(summary.at)}.`};
  const members = summary.members.map(({name, role}) => ({name, role, state: "unknown", label: "", odd: {}}));
  const healing = [{what: "Unknown", much: "", share: null}];
  const now = {reads: null, p99_s: null, at_nodes: null};
  return {...summary, verdict, members, now, totals: null, redis: null, healing, compared: "", is_healthy: false};
}

function show() {
  const summary = known(), lost = doubt();
  if (!summary) return say($("sentence"), lost || ASKING);
  document.querySelector("main").classList.remove("waiting");
  $("lost").hidden = !lost;
  say($("lost"), lost);
  const {n, r, w, partitions, durability, encrypted} = summary.settings;
  say($("name"), summary.name);
  say($("shape"), `N=${n} R=${r} W=${w} · ${count(partitions)} partitions · durability: ${durability}${encrypted ? " · encrypted" : ""}`);
  say($("clock"), clock(summary.at));
  $("verdict").dataset.level = summary.verdict.level;
  $("sign").setAttribute("d", SIGNS[summary.verdict.level]);
  say($("sentence"), summary.verdict.sentence);
  say($("more"), summary.verdict.more);
  // A hidden tab fetches nothing, so its title must not tell a state.
  const mark = {good: "", heals: "", away: "✕ ", unknown: "? "}[summary.verdict.level] ?? "▲ ";
  document.title = document.hidden ? summary.name : `${mark}${summary.name}: ${summary.verdict.sentence}`;
  tiles(summary);
  redis(summary);
  timeline();
  members(summary);
  heals(summary);
}

// Each of these returns tiles as [heading, number, unit, note].
function totalTiles({totals}) {
  if (!totals) return [["Nodes", "–", "", "unknown"], ["Keys", "–", "", "unknown"]];
  const {keys, exact_keys} = totals, about = totals.is_estimate ? "~" : "", how = keys < 1e7 ? count : brief;
  return [
    ["Nodes", count(totals.nodes_up), `of ${count(totals.nodes)} up`, `${totals.coordinators_up} of ${counted(totals.coordinators, "coordinator")} up`],
    keys === null ? ["Keys", "–", "", "no node reports them"] : ["Keys", about + how(keys), "", exact_keys ? `${about}${how(exact_keys)} of them exact` : "none of them exact"],
  ];
}

function loadTiles({now, totals}) {
  const isKnown = now.reads !== null, sum = now.reads + now.writes, how = sum < 9.95 ? rate : brief;  // the same format for both
  const none = !totals ? "unknown" : now.at_nodes !== null ? "only the clients know" : isKnown ? "no request just now"
    : totals.coordinators_up ? "not measured yet" : "no coordinator answers";
  const refused = now.refused ? `; ${brief(now.refused)} refused` : "";
  return [
    now.at_nodes !== null ? ["Requests at the nodes", rate(now.at_nodes), "a second", `${rate(sum)} at coordinators`]
      : isKnown ? ["Attempts", rate(sum), "a second", `${counted(now.reads, "read", how)}, ${counted(now.writes, "write", how)}`] : ["Attempts", "–", "", none],
    now.p99_s === null ? ["Latency p99", "–", "", none] : ["Latency p99", ...latency(now.p99_s), `p50 ${latency(now.p50_s).join(" ")}`],
    isKnown && now.ended ? ["Failed attempts", count(now.failed), "in a minute", `of ${brief(now.ended)}${refused}`] : ["Failed attempts", "–", "", none],
  ];
}

function tiles(summary) {
  const full = summary.members.flatMap(({name, memory, disk}) => [[memory, `memory of ${name}`], [disk, `disk of ${name}`]]).filter(([part]) => part != null);
  const [fullest, whose] = full.sort((a, b) => Math.round(100 * b[0]) - Math.round(100 * a[0]))[0] || [null, "unknown"];
  const rows = [...totalTiles(summary), ...loadTiles(summary), ["Fullest", dash(fullest, share), "", whose]];
  fill($("tiles"), rows, () => element("div", {}, element("dt"), element("dd", {}, element("b"), element("span")), element("dd")), (tile, [what, number, of, more]) => {
    say(tile.children[0], what);
    say(tile.children[1].children[0], number);
    say(tile.children[1].children[1], of && ` ${of}`);
    say(tile.children[2], more);
  });
}

function redis({redis}) {
  $("redis").hidden = !redis;
  if (!redis) return;
  say($("redis-urls"), redis.urls.join(", ") || `${redis.port}, not listening`);
  const commands = redis.rate === null ? "" : ` · ${counted(redis.rate, "command", rate)} a second`;
  say($("redis-load"), `${counted(redis.connections, "connection", count)}${commands}`);
}

function timeline() {
  const {seconds, range} = view, summary = known(), at = moment();
  if (!summary) return;
  chart.draw($("chart"), summary, seconds, range, at);
  const said = chart.reading(summary, seconds, at), when = at === null && !doubt() ? "Now" : clock(at ?? summary.at);
  $("reading").replaceChildren(element("b", {}, when), ` ${said}`);
  $("now").hidden = view.pinned === null;
  const slider = {valuemin: -range, valuemax: 0, valuenow: at === null ? 0 : Math.round(at - summary.at), valuetext: `${when}: ${said}`};
  for (const name in slider) $("chart").setAttribute(`aria-${name}`, slider[name]);
  const events = summary.events.filter(event => event.at >= summary.at - range).reverse();
  const make = () => element("li", {}, element("button", {}, element("time"), element("span")));
  fill($("events"), events.length ? events : [null], make, (row, event) => {
    const button = row.firstChild;
    button.disabled = !event;
    row.className = event?.level ?? "";
    say(button.children[0], event ? clock(event.at) : "");
    say(button.children[1], event ? event.text : "Nothing: no member came, went or failed.");
    button.onclick = () => { view.pinned = event.last_at || event.at; timeline(); };
  });
  ring.draw(summary);
}

const ODD = {p99_s: "is slow", fsync_s: "has a slow disk", busy: "has much more to do"};
const dash = (value, how) => value == null ? "–" : how(value);
const COLUMNS = [  // [heading, cell text, outlier metric, hidden on narrow screens]
  ["Requests/s", row => dash(row.rate, rate)],
  ["p99", row => dash(row.p99_s, one => latency(one).join(" ")), "p99_s"],
  ["Busy", row => dash(row.busy, share), "busy"],
  ["Fsync p99", row => dash(row.fsync_s, one => latency(one).join(" ")), "fsync_s", true],
  ["Keys", row => (row.keys_estimated ? "~" : "") + dash(row.keys, brief), "", true],
  ["Exact keys", row => dash(row.exact_keys, brief), "", true],
  ["Live data", row => dash(row.live, size), "", true],
  ["Dead data", row => dash(row.dead, size), "", true],
  ["Memory", row => dash(row.memory, share), "", true],
  ["Disk", row => dash(row.disk, share), "", true],
  ["Hints", row => dash(row.hints, count), "", true],
];

function members({members}) {
  const odd = members.flatMap(row => Object.entries(row.odd).map(([what, times]) => `${row.name} ${ODD[what]}${times ? ` (${times} times the usual)` : ""}`));
  say($("odd"), odd.slice(0, 2).join(", "));
  // If there are many members, those with a problem come first.
  const order = members.length > 12 ? [...members].sort((a, b) => concern(b) - concern(a)) : members;
  const isUsed = COLUMNS.map(([, tell]) => members.some(row => tell(row) !== "–"));  // omit columns without any value
  fill($("heads"), ["Member", "State", ...COLUMNS.map(column => column[0])], () => element("th", {scope: "col"}), (head, text, place) => {
    say(head, text);
    head.className = COLUMNS[place - 2]?.[3] ? "wide" : "";
    head.hidden = place > 1 && !isUsed[place - 2];
  });
  fill($("rows"), order, () => element("tr", {}, element("th", {scope: "row"}), element("td"), ...COLUMNS.map(() => element("td"))), (line, row) => {
    line.className = kind(row.state);
    say(line.children[0], row.name);
    if (line.children[1].dataset.state !== row.state + row.label) {
      line.children[1].replaceChildren(sign(row.state), row.label || word(row.state));
      line.children[1].dataset.state = row.state + row.label;
    }
    COLUMNS.forEach(([, tell, what, wide], place) => {
      const cell = line.children[place + 2];
      say(cell, tell(row));
      cell.hidden = !isUsed[place];
      cell.className = `${wide ? "wide" : ""} ${what in row.odd ? "odd" : ""}`;
    });
  });
}
const concern = row => (kind(row.state) !== "up") * 2 + (Object.keys(row.odd).length > 0);

function heals({healing, compared, is_healthy}) {
  const rows = healing.length || !is_healthy ? healing : [{what: "Nothing is missing", much: "", takes: "", more: "every copy is where it belongs", share: null}];
  const all = compared ? [...rows, {what: "Repair (anti-entropy)", much: "", takes: "", more: compared, share: null}] : rows;
  fill($("heals"), all, () => element("div", {}, element("dt"), element("dd"), element("dd", {class: "bar"}, element("i")), element("dd")), (row, heal) => {
    say(row.children[0], heal.what);
    say(row.children[1], heal.much);
    row.children[2].hidden = heal.share === null;
    row.children[2].firstChild.style.width = `${100 * (heal.share ?? 0)}%`;
    say(row.children[3], [heal.takes, heal.more].filter(Boolean).join("; "));
  });
}

// ---- mouse and keyboard

const field = $("chart");
field.onpointermove = event => { if (view.summary && event.pointerType === "mouse") { view.pointed = chart.momentAt(field, event.clientX); timeline(); } };
field.onpointerleave = () => { view.pointed = null; timeline(); };
field.onclick = event => { if (view.summary) { view.pinned = chart.momentAt(field, event.clientX); timeline(); } };
field.onkeydown = event => {
  const step = {ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -10, PageUp: 10}[event.key], {summary, range} = view;
  if (!summary) return;
  if (event.key === "Escape" || event.key === "End") view.pinned = null;
  else if (event.key === "Home") view.pinned = Math.round(summary.at - range);
  else if (step) {
    const at = Math.max(summary.at - range, (view.pinned ?? Math.round(summary.at)) + step * range / 120);
    view.pinned = at > summary.at ? null : at;
  } else return;
  event.preventDefault();
  timeline();
};
$("now").onclick = () => { view.pinned = null; timeline(); field.focus(); };
const ranges = [...$("ranges").children];
function choose(range) {
  view.range = Number(range.dataset.seconds);
  for (const one of ranges) one.setAttribute("aria-pressed", one === range);
}
for (const range of ranges) range.onclick = () => { choose(range); timeline(); };
ring.onChange(timeline);
new ResizeObserver(timeline).observe(field);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", timeline);
ask();
