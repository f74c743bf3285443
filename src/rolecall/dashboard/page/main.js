// Holds what the reader has chosen, asks the server for news, and redraws the panels whose content has changed.

import { Disconnected, get, post } from "./api.js";
import { Chart, methodOf } from "./chart.js";
import { drawDetails } from "./details.js";
import { byId, html, setText } from "./dom.js";
import * as format from "./format.js";
import { Graph } from "./graph.js";
import { drawHeader, drawProblems, labelOf, setUpTheme } from "./header.js";
import { drawIncidents } from "./incidents.js";
import { setUpSteering } from "./steering.js";
import { Timeline } from "./timeline.js";

const POLL_MS = 2000;
const REST_FACTOR = 50; // the page rests this much longer than it has worked, to leave the CPU to the run
const LONGEST_REST_MS = 6000;
const EAGER_MS = 4000; // for so long after steering, the page looks more often for the effect

const view = { runs: [], run: 0, page: 0, pages: 1, node: null, opener: null, looks: 0 };
const errors = new Map();
const drawn = new Map();
const graph = new Graph(openNode);
const timeline = new Timeline(openNode, redraw);
const charts = [new Chart(0, redraw), new Chart(1, redraw)];

/** Loads and draws a panel unless its `inputs` are unchanged. An answer that has been overtaken is dropped. */
async function updatePanel(name, inputs, load, draw) {
  const key = JSON.stringify([inputs, view.looks]);
  if (drawn.get(name) === key) return;
  drawn.set(name, key);
  try {
    const content = await load();
    if (drawn.get(name) !== key) return;
    draw(content);
    errors.delete(name);
  } catch (error) {
    if (error instanceof Disconnected) drawn.delete(name);
    errors.set(name, error.message);
  }
}

function updateView(name, query, draw, ...otherInputs) {
  const inputs = [view.run, view.runs[view.run].version, query, otherInputs];
  return updatePanel(name, inputs, () => get(`runs/${view.run}/${name}`, query), draw);
}

function updateChart(chart) {
  const { runs } = view;
  const metric = chart.choose([...new Set(runs.flatMap((run) => run.metrics))]);
  const query = { metric, axis: byId("axis").querySelector(":checked").value };
  const load = async (run, index) => ({ ...(await get(`runs/${index}/curve`, query)), label: labelOf(run, runs) });
  const draw = (curves) => chart.draw(metric, curves, timeLabel(runs), view.run);
  const inputs = [query, view.run, runs.map((run) => run.version), byId("charts").clientWidth];
  return updatePanel(`chart ${chart.position}`, inputs, () => Promise.all(runs.map(load)), draw);
}

function timeLabel(runs) {
  const simulated = runs.filter((run) => run.engine === "sim").length;
  return !simulated ? "time (s)" : simulated === runs.length ? "virtual time (s)" : "real or virtual time (s)";
}

function drawGraph(content) {
  graph.draw(content, byId("load").value);
  drawIncidents(content);
  view.page = content.page;
  view.pages = content.pages;
  byId("pager").hidden = content.pages < 2;
  setText(byId("page"), `page ${format.number(content.page + 1)} of ${format.number(content.pages)}`);
  byId("previous").ariaDisabled = content.page === 0;
  byId("next").ariaDisabled = content.page === content.pages - 1;
  const targets = content.nodes.filter((node) => node.state !== "lost").map((node) => node.name);
  if (targets.join("") !== byId("move-targets").textContent) {
    byId("move-targets").replaceChildren(...targets.map((name) => html("option", {}, name)));
  }
}

async function redraw() {
  const run = view.runs[view.run];
  if (run) {
    document.querySelector("main").hidden = false;
    drawHeader(run, view.runs);
    const nodes = { find: byId("find").value.trim(), page: view.page };
    await Promise.all([
      updateView("graph", nodes, drawGraph, byId("load").value),
      updateView("timeline", { ...nodes, ...timeline.window }, (rows) => timeline.draw(rows, timeLabel([run]))),
      view.node && updateView("node", { name: view.node }, (node) => drawDetails(node, run.steerable), run.steerable),
      ...charts.map(updateChart),
    ]);
    graph.buttons.select(view.node);
    timeline.buttons.select(view.node);
  } else setText(byId("name"), "rolecall");
  const named = (one) => one.problems.map((text) => (view.runs.length > 1 ? `${labelOf(one, view.runs)}: ${text}` : text));
  drawProblems([...errors.values(), ...view.runs.flatMap(named)]);
}

async function refresh() {
  try {
    const runs = await get("runs");
    // A round is a different amount of work in each method, so a comparison opens over samples.
    const isComparison = runs.length > 1 && runs.every((run) => methodOf(run.path));
    if (isComparison && !view.runs.length) byId("axis").querySelector("[value=samples]").checked = true;
    view.runs = runs;
    errors.delete("runs");
  } catch (error) {
    errors.set("runs", error.message);
  }
  if (!document.hidden) await redraw();
}

let nextPoll;
let steeredAt = -Infinity;

async function poll() {
  const began = performance.now();
  await refresh();
  const worked = document.body.dataset.ready ? performance.now() - began : 0; // the first time is mostly loading
  document.body.dataset.ready = true;
  clearTimeout(nextPoll);
  nextPoll = setTimeout(poll, restAfter(worked));
}

function restAfter(worked) {
  if (errors.has("runs")) return POLL_MS;
  if (view.runs.some((run) => run.loading)) return 0;
  if (performance.now() - steeredAt < EAGER_MS) return POLL_MS / 4;
  return Math.min(Math.max(POLL_MS, REST_FACTOR * worked), LONGEST_REST_MS);
}

async function steer(action, body) {
  try {
    return await post(`runs/${view.run}/${action}`, body);
  } finally {
    steeredAt = performance.now();
    await poll();
  }
}

function openNode(name, opener) {
  view.node = name;
  view.opener = opener;
  drawn.delete("node");
  setText(byId("details-title"), name);
  for (const id of ["details", "log", "move-result"]) byId(id).replaceChildren();
  byId("move").hidden = true;
  byId("move-to").value = "";
  byId("details-panel").hidden = false;
  byId("details-title").focus();
  redraw();
}

function closeNode() {
  view.node = null;
  errors.delete("node");
  byId("details-panel").hidden = true;
  redraw();
}

function returnFromNode() {
  closeNode();
  view.opener?.focus();
}

function turnTo(page) {
  view.page = Math.min(Math.max(page, 0), view.pages - 1);
  redraw();
}

function restyle() {
  view.looks++;
  redraw();
}

byId("charts").append(...charts.map((chart) => chart.element));
byId("run").addEventListener("change", ({ target }) => {
  view.run = Number(target.value);
  view.page = 0;
  timeline.window = {};
  closeNode();
});
byId("find").addEventListener("input", () => turnTo(0));
byId("previous").addEventListener("click", () => turnTo(view.page - 1));
byId("next").addEventListener("click", () => turnTo(view.page + 1));
byId("load").addEventListener("change", redraw);
byId("axis").addEventListener("change", redraw);
byId("close").addEventListener("click", returnFromNode);
byId("details-panel").addEventListener("keydown", ({ key }) => key === "Escape" && returnFromNode());
document.addEventListener("visibilitychange", redraw);
addEventListener("hashchange", () => location.reload());

let resizing;
let width = 0;
new ResizeObserver(([{ contentRect }]) => {
  if (contentRect.width === width) return;
  clearTimeout(resizing);
  if (width) resizing = setTimeout(restyle, 100);
  width = contentRect.width;
}).observe(document.body);
new ResizeObserver(() => view.runs.length && charts.forEach(updateChart)).observe(byId("charts")); // the side panel comes and goes

setUpTheme(restyle);
setUpSteering(steer, (message) => {
  if (message) errors.set("steering", message);
  else errors.delete("steering");
  redraw();
});
poll();
