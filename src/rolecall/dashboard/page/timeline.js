// One row for each node: when it computed, sent and waited, and what became of it in each round.

import { byId, setAttributes, svg } from "./dom.js";
import * as format from "./format.js";
import { NodeButtons } from "./node-buttons.js";
import { legendItem, mark, selectionMarks } from "./symbols.js";

const LEFT = 104;
const RIGHT = 24;
const BARS = { waiting: 0.14, sending: 0.42, computing: 0.72 }; // heights in a row, in the order of drawing
const MARKS = ["selected", "late", "excluded", "lost", "failed", "moved", "restarted"];

export class Timeline {
  #drawing = svg("g", { "aria-hidden": true });
  #shown = null;
  /** The times that the reader has chosen, or nothing to follow the latest rounds. */
  window = {};

  constructor(onOpen, onChange) {
    this.buttons = new NodeButtons("rect", onOpen);
    byId("timeline").append(this.#drawing, this.buttons.layer);
    byId("window").addEventListener("click", ({ target }) => {
      if (!target.value || !this.#shown) return;
      this.window = nextWindow(target.value, this.#shown);
      onChange();
    });
    const sample = (kind) => svg("path", { class: kind, d: bar(-7, 7, 0, 16 * BARS[kind]) });
    byId("timeline-legend").append(
      ...Object.keys(BARS).reverse().map((kind) => legendItem(kind, sample(kind))),
      ...MARKS.map((kind) => legendItem(kind, mark(kind, 0, 0))),
    );
  }

  draw(timeline, clock) {
    this.#shown = timeline;
    const { begin_s, end_s, rows } = timeline;
    const width = byId("timeline-rows").clientWidth;
    const rowHeight = rows.length > 24 ? 13 : 19;
    const height = rows.length * rowHeight;
    const scale = (width - LEFT - RIGHT) / (end_s - begin_s);
    const x = (time_s) => LEFT + scale * (Math.min(Math.max(time_s, begin_s), end_s) - begin_s);
    const ticks = findTicks(begin_s, end_s, width / 130);

    setAttributes(byId("timeline"), { width, height });
    this.#drawing.replaceChildren(
      svg("path", { class: "grid", d: ticks.map((tick) => `M${x(tick)} 0V${height}`).join("") }),
      ...rows.map((row, index) => drawRow(row, x, (index + 0.5) * rowHeight, rowHeight)),
    );
    this.buttons.update(
      rows.map((row, index) => ({
        name: row.name,
        description: describe(row, timeline),
        shape: { x: 1, y: index * rowHeight, width: Math.max(0, width - 2), height: rowHeight, rx: 3 },
      })),
    );
    drawAxis(ticks, x, width, clock);
  }
}

function nextWindow(action, { begin_s, end_s, run_end_s }) {
  if (action === "latest") return {};
  const factor = { in: 0.5, out: 2, all: Infinity }[action] ?? 1;
  const length = Math.max(1e-4, (end_s - begin_s) * factor);
  if (length >= run_end_s) return { begin_s: 0 };
  const middle = (begin_s + end_s) / 2 + ({ earlier: -0.5, later: 0.5 }[action] ?? 0) * length;
  const begin = Math.min(Math.max(0, middle - length / 2), run_end_s - length);
  return { begin_s: begin, end_s: begin + length };
}

function bar(left, right, y, height) {
  const width = Math.max(1, right - left).toFixed(1);
  return `M${left.toFixed(1)} ${y - height / 2}h${width}v${height}h-${width}z`;
}

function drawRow(row, x, y, rowHeight) {
  const group = svg("g", {}, svg("text", { x: LEFT - 10, y: y + 4, "text-anchor": "end" }, format.shorten(row.name, 13)));
  for (const [kind, height] of Object.entries(BARS)) {
    // A bar that stands for many short spans is paler, the less of it they fill. Each shade is one path.
    const shades = new Map();
    for (const [begin_s, end_s, busy] of row.spans[kind] ?? []) {
      const opacity = 0.25 + Math.round(3 * busy) / 4;
      shades.set(opacity, (shades.get(opacity) ?? "") + bar(x(begin_s), x(end_s), y, height * rowHeight));
    }
    for (const [opacity, d] of shades) group.append(svg("path", { class: kind, d, "fill-opacity": opacity }));
  }
  const scale = rowHeight / 17;
  const selected = row.marks.filter(({ kind }) => kind === "selected").map(({ time_s }) => x(time_s));
  if (selected.length) group.append(selectionMarks(selected, y, scale));
  for (const { kind, time_s } of row.marks) if (kind !== "selected") group.append(mark(kind, x(time_s), y, scale));
  return group;
}

function describe(row, { begin_s, end_s }) {
  const within = ([begin, end, busy]) => busy * (Math.min(end, end_s) - Math.max(begin, begin_s));
  const totals = Object.entries(row.spans).map(([kind, spans]) => {
    return `${kind} about ${format.seconds(spans.reduce((sum, span) => sum + within(span), 0))}`;
  });
  const notable = row.marks.filter(({ kind }) => kind !== "selected").slice(-5);
  const lines = notable.map(({ kind, time_s, text }) => `${kind} at ${format.seconds(time_s)}, ${text}`);
  return [`${row.name}: ${totals.join(", ") || "no activity recorded"}`, ...lines].join("\n");
}

function findTicks(begin, end, wanted) {
  const rough = (end - begin) / Math.max(2, wanted);
  const step = [1, 2, 5, 10].map((n) => n * 10 ** Math.floor(Math.log10(rough))).find((n) => n >= rough);
  const first = Math.ceil(begin / step);
  const count = Math.floor(end / step) - first + 1;
  return Array.from({ length: count }, (_, index) => Number(((first + index) * step).toPrecision(12)));
}

function drawAxis(ticks, x, width, clock) {
  const label = (text, at, y) => svg("text", { class: "muted", x: at, y, "text-anchor": "middle" }, text);
  const axis = byId("timeline-axis");
  setAttributes(axis, { width, height: 36, "aria-label": `${clock}, from ${ticks[0]} to ${ticks.at(-1)}` });
  axis.replaceChildren(
    svg("path", { class: "axis", d: `M${LEFT} 1H${width - RIGHT}` }),
    ...ticks.map((tick) => label(String(tick), x(tick), 16)),
    label(clock, (LEFT + width - RIGHT) / 2, 32),
  );
}
