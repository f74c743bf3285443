// One metric of all runs, drawn by uPlot: a line for each run, and a band for the spread over its clients.

import { html, setOptions, setText, svg } from "./dom.js";
import * as format from "./format.js";
import { legendItem } from "./symbols.js";

const HEIGHT = 196;
const LABEL_LENGTH = 25; // characters that fit along the vertical axis
const MOST_BANDS = 3; // more would hide the lines
const COLOURS = ["blue", "orange", "green", "purple", "red", "text", "link"];
const DASHES = [[], [7, 4], [2, 3], [10, 3, 2, 3], [14, 4]];
const FONT = "12px system-ui, sans-serif";

export class Chart {
  #select = html("select");
  #area = html("div", { class: "plot", tabindex: 0, role: "img" });
  #legend = html("ul", { class: "legend" });
  #note = html("p", { class: "note" });
  #plot = null;
  #layout = "";
  #curves = [];
  #xUnit;
  #isChosen = false;

  /** `position` is the chart's place on the page, from 0. */
  constructor(position, onChange) {
    this.position = position;
    const choice = html("div", { class: "bar" }, html("label", {}, `Metric ${position + 1} `, this.#select));
    this.element = html("div", { class: "chart" }, choice, this.#area, this.#legend, this.#note);
    this.#select.addEventListener("change", () => {
      this.#isChosen = true;
      onChange();
    });
    this.#area.addEventListener("keydown", (event) => this.#moveCursor(event));
  }

  /** Offers these metrics, and returns the chosen one: by default the first, and in the second chart a loss. */
  choose(names) {
    setOptions(this.#select, names.map((name) => [name, name]));
    const second = names.slice(1).find((name) => name === "train_loss") ?? names[1];
    if (!this.#isChosen) this.#select.value = (this.position ? second : names[0]) ?? "";
    this.element.hidden = this.position > 0 && names.length < 2;
    return this.#select.value;
  }

  /** Takes one curve for each run, with the `label` of the run. Of many runs, only the chosen one has a band. */
  draw(metric, curves, timeLabel, chosenRun) {
    const clock = curves.find((curve) => curve.x.length)?.clock;
    const hasBand = (index) => curves.length <= MOST_BANDS || index === chosenRun;
    const styles = chooseStyles(curves.map((curve) => curve.label));
    const styled = curves.map((curve, index) => ({ ...curve, ...styles[index], hasBand: hasBand(index) }));
    this.#curves = styled.filter((curve) => curve.clock === clock);
    setText(this.#note, metric ? notes(styled, clock) : "No metrics have been logged.");
    this.#area.hidden = !clock;
    if (!clock) return this.#legend.replaceChildren();

    const [byteName, byteSize] = format.byteUnit(Math.max(...this.#curves.map((curve) => curve.x.at(-1))));
    const xLabel = { time: timeLabel, bytes: `sent by all nodes (${byteName})` }[clock] ?? clock;
    const unit = ` (${format.unitOf(metric)})`;
    const yLabel = format.shorten(metric, LABEL_LENGTH - unit.length) + unit;
    this.#xUnit = { time: "s", samples: "samples", bytes: byteName }[clock];
    const xSize = clock === "bytes" ? byteSize : 1;
    const data = uPlot.join(this.#curves.map(({ x, y, low, high }) => [x.map((at) => at / xSize), y, low, high]));
    const width = this.#area.clientWidth;
    const looks = this.#curves.map(({ label, colour, hasBand }) => [label, colour, hasBand]);
    const layout = JSON.stringify([xLabel, yLabel, width, looks]);
    if (layout === this.#layout) this.#plot.setData(data);
    else {
      this.#plot?.destroy();
      const isCount = clock !== "time" && clock !== "bytes";
      const hooks = { setCursor: [(plot) => this.#showValues(plot)] };
      this.#plot = new uPlot({ ...plotOptions(this.#curves, xLabel, yLabel, isCount), width, hooks }, data, this.#area);
      this.#layout = layout;
    }
    this.#area.setAttribute("aria-label", `${yLabel} over ${xLabel}. Arrow keys read the values.`);
    this.#showValues(this.#plot);
  }

  /** Writes into the legend each run's value at the cursor, or its last one. */
  #showValues({ data, cursor }) {
    const items = this.#curves.map((curve, run) => {
      const [y, low, high] = data.slice(1 + 3 * run);
      const index = y.findLastIndex((value, at) => value !== undefined && at <= (cursor.idx ?? Infinity));
      const x = format.number(data[0][index]);
      const drawn = y.filter((value) => value != null);
      const text = (value) => format.number(value, drawn.length && (Math.max(...drawn) - Math.min(...drawn)) / 10);
      const where = this.#xUnit ? `${x} ${this.#xUnit}` : `${curve.clock} ${x}`;
      const band = low[index] == null ? "" : ` (${text(low[index])} to ${text(high[index])})`;
      const value = index < 0 ? "no value" : `${text(y[index])}${band} at ${where}`;
      const style = { stroke: curve.colour, "stroke-width": 2, "stroke-dasharray": curve.dash.join(" ") };
      return legendItem(`${curve.label}: ${value}`, svg("path", { d: "M-13 0H13", ...style }), 26);
    });
    this.#legend.replaceChildren(...items);
  }

  #moveCursor(event) {
    const xs = this.#plot.data[0];
    const present = this.#plot.cursor.idx ?? xs.length - 1;
    const index = { ArrowLeft: present - 1, ArrowRight: present + 1, Home: 0, End: xs.length - 1 }[event.key];
    if (xs[index] === undefined) return;
    event.preventDefault();
    this.#plot.setCursor({ left: this.#plot.valToPos(xs[index], "x"), top: 0 });
  }
}

/** A canvas cannot use the variables of the style sheet, so an element resolves them. */
function resolveColour(name) {
  const probe = document.body.appendChild(html("span"));
  probe.style.color = `var(--${name})`;
  const { color } = getComputedStyle(probe);
  probe.remove();
  return color;
}

/** Returns the method of a run that a comparison has recorded, or undefined. */
export const methodOf = (label) => label.match(/^(.+)-seed\d+$/)?.[1];

/** Gives each method a colour, and each of its seeds a dash. Without seeds, dashes repeat what the colours say. */
function chooseStyles(labels) {
  const methods = labels.map((label, run) => methodOf(label) ?? run);
  const distinct = [...new Set(methods)];
  const isGrouped = distinct.length < methods.length && distinct.length <= COLOURS.length;
  return methods.map((method, run) => {
    const colour = isGrouped ? distinct.indexOf(method) : run;
    const dash = isGrouped ? methods.slice(0, run).filter((other) => other === method).length : run;
    return { colour: resolveColour(COLOURS[colour % COLOURS.length]), dash: DASHES[dash % DASHES.length] };
  });
}

function notes(curves, clock) {
  const title = curves.length > MOST_BANDS ? "Band, of the selected run" : "Band";
  const bands = new Set(curves.filter((curve) => curve.spread && curve.hasBand).map((curve) => `${title}: ${curve.spread}.`));
  const remarks = curves.map((curve) => {
    const note = curve.clock && curve.clock !== clock ? `It counts in ${curve.clock}s. Plot it over time.` : curve.note;
    return note && (curves.length > 1 ? `${curve.label}: ${note}` : note);
  });
  return [...bands, ...remarks].filter(Boolean).join("\n");
}

/** Returns the values that no line reaches, since they lie between gaps; or null if all points are shown anyway. */
function findIsolated({ data }, series, areAllShown) {
  if (areAllShown) return null;
  const y = data[series];
  const own = [...y.keys()].filter((index) => y[index] !== undefined); // the others are positions of other runs
  const isolated = own.filter((index, at) => y[index] != null && y[own[at - 1]] == null && y[own[at + 1]] == null);
  return isolated.length ? isolated : null;
}

function plotOptions(curves, xLabel, yLabel, isCount) {
  const grid = { stroke: resolveColour("grid"), width: 1 };
  const axis = { stroke: resolveColour("muted"), font: FONT, labelFont: FONT, labelSize: 18, grid, ticks: { show: false } };
  const values = (plot, ticks) => ticks.map((tick) => format.number(Number(tick.toPrecision(14)), (ticks[1] - ticks[0]) / 10));
  const wholeSteps = [0, 1, 2, 3, 4, 5, 6, 7, 8].flatMap((power) => [1, 2, 5].map((step) => step * 10 ** power));
  const widthOfTicks = (plot, texts) => 12 + 7.5 * Math.max(3, ...(texts ?? []).map((text) => text.length));
  const edge = { width: 0, points: { show: false } };
  const line = ({ colour, dash }) => ({
    stroke: colour,
    width: 2,
    dash: dash.map((length) => length * devicePixelRatio),
    points: { size: 5, space: 24, fill: colour, filter: findIsolated },
  });
  return {
    height: HEIGHT,
    padding: [10, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, points: { show: false }, drag: { x: false } },
    scales: { x: { time: false } },
    axes: [
      { ...axis, label: xLabel, size: 22, values, ...(isCount && { incrs: wholeSteps }) },
      { ...axis, label: yLabel, size: widthOfTicks, space: 26, values },
    ],
    series: [{}, ...curves.flatMap((curve) => [line(curve), { ...edge }, { ...edge }])],
    bands: curves.flatMap(({ colour, hasBand }, run) => {
      return hasBand ? [{ series: [3 * run + 3, 3 * run + 2], fill: colour.replace(")", ", 0.16)") }] : [];
    }),
  };
}
