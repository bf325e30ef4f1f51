// Draws the ring, with a sector for each partition and a cell for each copy. It uses a canvas,
// because there may be twelve thousand cells.

import {$, count, element, fill, kind, say, sign, word} from "./parts.js";

const ring = {owners: [], nodes: [], members: [], partition: null, node: null, held: null};
const canvas = $("ring").querySelector("canvas");

// Draw the current owners, coloured by their current states.
export function draw(summary) {
  if (summary.owners && ring.drawn !== summary.ring) {
    const node = summary.nodes.indexOf(ring.nodes[ring.node]);  // the chosen node may have another place now
    Object.assign(ring, {drawn: summary.ring, owners: summary.owners, nodes: summary.nodes, partition: null, held: null, node: node < 0 ? null : node});
  }
  ring.settings = summary.settings;
  ring.members = ring.nodes.map(name => summary.members.find(member => member.name === name));
  ring.states = ring.members.map(member => member.state);
  fill($("nodes"), ring.nodes, make, (button, name, place) => {
    if (button.lastChild.data !== name || button.dataset.state !== ring.states[place]) {
      button.replaceChildren(sign(ring.states[place]), name);
      button.dataset.state = ring.states[place];
      button.title = word(ring.states[place]);
    }
    button.setAttribute("aria-pressed", ring.node === place);
  });
  show();
}

function make() {
  const button = element("button", {}, "");
  const place = () => [...$("nodes").children].indexOf(button);
  button.onclick = () => { ring.node = ring.node === place() ? null : place(); ring.partition = null; repeat(); };
  return button;
}

let repeat = show;
export const onChange = again => { repeat = again; };

function show() {
  paint();
  const {much, what} = told();
  say($("much"), much);
  say($("what"), what);
  $("ring").setAttribute("aria-valuetext", `${much} ${what}`);
  $("ring").setAttribute("aria-valuemin", 0);
  $("ring").setAttribute("aria-valuemax", Math.max(0, ring.owners.length - 1));
  $("ring").setAttribute("aria-valuenow", ring.partition ?? 0);
  table();
}

const isUp = node => ring.members[node].is_up;
const isUnknown = () => ring.states.includes("unknown");

function copiesUp() {  // element i is the number of partitions with i copies up
  const found = Array.from({length: (ring.settings?.n || 0) + 1}, () => 0);
  for (const owners of ring.owners) found[owners.filter(isUp).length]++;
  return found;
}

function told() {
  if (ring.partition !== null) {
    const owners = ring.owners[ring.partition].map(node => ring.nodes[node] + (isUp(node) ? "" : ` (${word(ring.states[node])})`));
    return {much: owners.join("\n"), what: `have partition ${ring.partition}`};
  }
  if (ring.node !== null && ring.nodes[ring.node]) {
    const held = ring.owners.filter(owners => owners.includes(ring.node)).length;
    return {much: count(held), what: `partitions have a copy on ${ring.nodes[ring.node]}`};
  }
  if (isUnknown()) return {much: count(ring.owners.length), what: "partitions, in an unknown state"};
  const up = copiesUp(), n = ring.settings?.n, lacking = ring.owners.length - (up[n] || 0);
  if (lacking) return {much: count(lacking), what: `of ${count(ring.owners.length)} partitions have a copy that is not up`};
  return {much: count(ring.owners.length), what: `partitions with ${n} ${n === 1 ? "copy" : "copies"} each`};
}

function table() {
  const up = copiesUp(), {n, r, w} = ring.settings;
  const means = copies => copies === n ? "all owners" : copies >= r && copies >= w ? "enough for R and W"
    : copies >= r ? "fewer than W" : copies ? "fewer than R" : "no owner";
  const rows = isUnknown() ? [] : up.map((partitions, copies) => [copies, partitions]).filter(([copies, partitions]) => partitions || copies === n).reverse();
  fill($("up"), rows, () => element("tr", {}, element("th", {scope: "row"}), element("td"), element("td")), (row, [copies, partitions]) => {
    say(row.children[0], `${copies} of ${n} up`);
    say(row.children[1], partitions ? means(copies) : "");
    say(row.children[2], count(partitions));
    row.className = copies < r && partitions ? "bad" : copies < n && partitions ? "warn" : "";
  });
}

function paint() {
  const size = canvas.clientWidth, dense = window.devicePixelRatio || 1, pen = canvas.getContext("2d");
  const style = getComputedStyle(canvas), colour = name => style.getPropertyValue(`--${name}`);
  const colours = {rest: colour("rest"), lit: colour("reads"), away: colour("bad"), other: colour("warn")};
  const looks = [size, dense, colours.rest, ring.drawn, ring.partition, ring.node, ...ring.states].join();
  if (!size || looks === ring.looks) return;  // nothing has changed
  ring.looks = looks;
  if (canvas.width !== Math.round(size * dense)) canvas.width = canvas.height = Math.round(size * dense);
  pen.setTransform(dense, 0, 0, dense, 0, 0);
  pen.clearRect(0, 0, size, size);
  const many = ring.owners.length, turn = 2 * Math.PI / many, middle = size / 2, copies = ring.settings?.n || 3;
  const thick = Math.min(16, size * .19 / copies), gap = many > 600 ? 0 : Math.min(.2, .0022 * many) * turn;
  const cells = {rest: [], lit: [], other: [], away: []};
  ring.owners.forEach((owners, partition) => owners.forEach((node, copy) => {
    const isMeant = ring.partition === partition || (ring.partition === null && ring.node === node);
    const isAway = !isUp(node) && !isUnknown(), nobody = ring.partition === null && ring.node === null;
    const how = isAway && (nobody || isMeant) ? (kind(ring.states[node]) === "away" ? "away" : "other") : isMeant ? "lit" : "rest";
    cells[how].push([partition, copy]);
  }));
  for (const how in cells) {
    pen.fillStyle = colours[how];
    pen.beginPath();
    for (const [partition, copy] of cells[how]) {
      // Draw highlighted cells wider, so that they are visible among thousands.
      const wide = Math.max(turn, ring.partition === partition ? .03 : how === "rest" ? 0 : 3 / size), from = (partition + .5) * turn - wide / 2 - Math.PI / 2;
      const outer = middle - 1 - copy * (thick + 2);
      pen.moveTo(middle + outer * Math.cos(from), middle + outer * Math.sin(from));
      pen.arc(middle, middle, outer, from, from + wide - gap);
      pen.arc(middle, middle, outer - thick, from + wide - gap, from, true);
      pen.closePath();
    }
    pen.fill();
  }
}

function at(event) {  // the partition at a position on the screen
  const box = canvas.getBoundingClientRect(), x = event.clientX - box.left - box.width / 2, y = event.clientY - box.top - box.height / 2;
  const far = Math.hypot(x, y) / (box.width / 2);
  if (far > 1 || far < .5 || !ring.owners.length) return null;
  return Math.floor(((Math.atan2(y, x) + 2.5 * Math.PI) % (2 * Math.PI)) / (2 * Math.PI) * ring.owners.length);
}
$("ring").onpointermove = event => { if (event.pointerType === "mouse") { ring.partition = at(event) ?? ring.held; show(); } };
$("ring").onpointerleave = () => { ring.partition = ring.held; show(); };
$("ring").onclick = event => { const found = at(event); ring.partition = ring.held = found === ring.held ? null : found; show(); };
$("ring").onkeydown = event => {
  const step = {ArrowRight: 1, ArrowUp: 1, ArrowLeft: -1, ArrowDown: -1, PageUp: 16, PageDown: -16}[event.key];
  if (event.key === "Escape") ring.partition = ring.held = null;
  else if (step && ring.owners.length) {
    const many = ring.owners.length;
    ring.partition = ring.held = ring.partition === null ? 0 : (ring.partition + step + many) % many;
  } else return;
  event.preventDefault();
  show();
};
