// The marks of the graph, the timeline and their legends. Each kind has a shape of its own.

import { html, svg } from "./dom.js";

const PLUS = "M-1.4-5h2.8v3.6H5v2.8H1.4V5h-2.8V1.4H-5v-2.8h3.6z";
const DOT_RADIUS = 2.5;
const dot = (x, y, r) => `M${(x - r).toFixed(1)} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const SHAPES = {
  selected: dot(0, 0, DOT_RADIUS),
  late: "M0-5 5 4H-5z",
  excluded: "M-3.5-3.5h7v7h-7z",
  lost: "M-5-3l2-2 3 3 3-3 2 2-3 3 3 3-2 2-3-3-3 3-2-2 3-3z",
  failed: "M-1.8-6h3.6L1.2 1.5h-2.4zM-1.5 3h3v3h-3z",
  moved: "M0-5.5 5.5 0 0 5.5-5.5 0z",
  joined: PLUS,
  started: PLUS,
  restarted: PLUS,
};

export function mark(kind, x, y, scale = 1) {
  const transform = `translate(${x} ${y}) scale(${scale})`;
  return svg("path", { class: `mark ${kind}`, d: SHAPES[kind] ?? SHAPES.selected, transform });
}

/** Returns all marks "selected" of a row as one path: a browser spends its time per element, and there are thousands. */
export function selectionMarks(xs, y, scale) {
  return svg("path", { class: "mark selected", d: xs.map((x) => dot(x, y, DOT_RADIUS * scale)).join("") });
}

/** Returns a small picture of shapes that are drawn around the origin. */
export function icon(shapes, width = 14) {
  return svg("svg", { width, height: 14, viewBox: `${-width / 2} -7 ${width} 14`, "aria-hidden": true }, shapes);
}

export const legendItem = (text, shapes, width) => html("li", {}, icon(shapes, width), text);
