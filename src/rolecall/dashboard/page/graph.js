// The graph of nodes with their roles, load, traffic, failures and moves.

import { byId, setText, svg } from "./dom.js";
import * as format from "./format.js";
import { layOut } from "./layout.js";
import { NodeButtons } from "./node-buttons.js";
import { legendItem, mark } from "./symbols.js";

const OTHERS = "*";
const ROOMY = 20; // up to so many nodes on the ring have level labels with their roles
const LOADS = {
  computing: ["time computing", (node) => node.computing],
  cpu: ["CPU use", (node) => node.load?.cpu],
  pressure: ["wait for CPU", (node) => node.load?.pressure],
};

export class Graph {
  #drawing = svg("g", { "aria-hidden": true });

  constructor(onOpen) {
    this.buttons = new NodeButtons("circle", onOpen);
    byId("graph").append(this.#drawing, this.buttons.layer);
    this.#drawing.addEventListener("click", ({ target }) => this.buttons.press(target.closest("[data-opens]")?.dataset.opens));
  }

  draw(graph, loadKind) {
    const [loadName, loadOf] = LOADS[loadKind];
    const others = { name: OTHERS, label: `${format.number(graph.others)} more`, roles: [], state: "others" };
    const nodes = graph.others ? [...graph.nodes, others] : graph.nodes;
    const onRing = nodes.filter((node) => !node.hub).length;
    const roomy = onRing <= ROOMY;
    const ringRadius = roomy ? 168 : 196;
    const places = layOut(nodes, graph.links, ringRadius);
    for (const node of nodes) {
      const radius = node.hub ? 17 : Math.min(13, (0.78 * Math.PI * ringRadius) / onRing);
      Object.assign(places.get(node.name), { node, radius });
    }
    const single = graph.links.filter(({ a, b }) => a !== OTHERS && b !== OTHERS); // the sum would dwarf them
    const busiest = Math.max(0, ...single.map((link) => link.bytes));
    const widest = graph.links.length > 60 ? 2 : 5;
    const widthOf = (link) => 0.6 + (busiest && (widest - 0.6) * Math.min(2, link.bytes / busiest));

    byId("graph").setAttribute("viewBox", roomy ? "-272 -226 544 452" : "-272 -272 544 544");
    this.#drawing.replaceChildren(
      ...graph.links.map((link) => drawLink(places.get(link.a), places.get(link.b), widthOf(link))),
      ...graph.moves.map((move) => drawMove(places.get(move.from), places.get(move.to))),
      ...[...places.values()].map((place) => drawNode(place, loadOf(place.node), roomy)),
    );
    this.buttons.update(
      [...places.values()]
        .filter(({ node }) => node !== others)
        .map(({ node, x, y, radius }) => ({
          name: node.name,
          description: describe(node, loadName, loadOf(node)),
          shape: { cx: x, cy: y, r: radius * 1.28 },
        })),
    );
    drawLegend(loadName, busiest, widest);
    setText(byId("graph-note"), notes(graph, loadKind, loadOf).join(" "));
  }
}

function describe(node, loadName, load) {
  const roles = node.roles.map((role) => format.roleName(role, node.name)).join(", ") || "no roles";
  const facts = [roles, node.state, load != null && `${loadName} ${format.percent(load)}`];
  return `${node.name}: ${facts.filter(Boolean).join("; ")}`;
}

function notes(graph, loadKind, loadOf) {
  const unmeasured = loadKind !== "computing" && graph.nodes.every((node) => loadOf(node) == null);
  return [
    !graph.matching && (graph.others ? "No further node matches." : !graph.nodes.length && "No nodes were recorded."),
    graph.hidden_links && `The ${format.number(graph.hidden_links)} links with the least traffic are hidden.`,
    unmeasured && "The CPU was not measured: run with --monitor or --dashboard.",
  ].filter(Boolean);
}

function drawLink(a, b, width) {
  // Links along the ring bend inward, clear of the nodes between their ends.
  const bend = a.node.hub || b.node.hub ? 0.5 : 0.36;
  const d = `M${a.x} ${a.y}Q${(a.x + b.x) * bend} ${(a.y + b.y) * bend} ${b.x} ${b.y}`;
  const cut = a.node.state === "lost" || b.node.state === "lost";
  return svg("path", { class: cut ? "link cut" : "link", d, "stroke-width": width });
}

function drawMove(from, to) {
  const onRing = !from.node.hub && !to.node.hub;
  const pull = onRing ? 0.28 : 0.5;
  const bend = { x: (from.x + to.x) * pull + (to.y - from.y) * 0.16, y: (from.y + to.y) * pull - (to.x - from.x) * 0.16 };
  const angle = Math.atan2(to.y - bend.y, to.x - bend.x);
  const tip = { x: to.x - (to.radius + 3) * Math.cos(angle), y: to.y - (to.radius + 3) * Math.sin(angle) };
  const transform = `translate(${tip.x} ${tip.y}) rotate(${degrees(angle)})`;
  return svg(
    "g",
    {},
    svg("path", { class: "move", d: `M${from.x} ${from.y}Q${bend.x} ${bend.y} ${tip.x} ${tip.y}` }),
    svg("path", { class: "arrowhead", d: "M2 0-10-5.5v11z", transform }),
  );
}

function drawNode(place, load, roomy) {
  const { node, x, y, radius } = place;
  const broken = node.state === "lost" || node.state === "failed";
  return svg(
    "g",
    { transform: `translate(${x} ${y})`, ...(node.name !== OTHERS && { "data-opens": node.name }) },
    svg("circle", { class: `disc ${node.state}`, r: radius }),
    broken ? mark(node.state, 0, 0, Math.max(0.9, radius / 9)) : drawLoad(load, radius),
    node.hub || roomy ? levelLabel(place) : radialLabel(place),
  );
}

function drawLoad(fraction, radius) {
  if (!fraction) return null;
  const angle = 2 * Math.PI * Math.min(fraction, 0.9999);
  const end = `${radius * Math.sin(angle)} ${-radius * Math.cos(angle)}`;
  return svg("path", { class: "load", d: `M0 0V${-radius}A${radius} ${radius} 0 ${+(angle > Math.PI)} 1 ${end}z` });
}

function levelLabel({ node, radius, angle = Math.PI / 2 }) {
  const roles = node.roles.map((role) => role.split("/").at(-1));
  const most = node.hub ? 3 : 2;
  const listed = roles.length > most ? [...roles.slice(0, most - 1), `${roles.length - most + 1} more`] : roles;
  const lines = [format.shorten(node.label ?? node.name, 12), ...listed.map((role) => format.shorten(role, 15))];
  const [cos, sin] = [Math.cos(angle), Math.sin(angle)];
  const anchor = Math.abs(cos) < 0.1 ? "middle" : cos > 0 ? "start" : "end";
  const middle = sin * (radius + 6 + 7 * lines.length);
  const texts = lines.map((line, index) => {
    const y = middle + 14 * (index - (lines.length - 1) / 2) + 4;
    return svg("text", { class: index ? "muted" : "name", x: cos * (radius + 7), y, "text-anchor": anchor }, line);
  });
  if (!node.hub) return texts;
  const width = 8 + Math.max(...lines.map((line, index) => line.length * (index ? 6.2 : 8)));
  const height = 14 * lines.length + 4;
  return [svg("rect", { class: "plate", x: -width / 2, y: middle - height / 2, width, height, rx: 5 }), ...texts];
}

function radialLabel({ node, radius, angle }) {
  const left = Math.cos(angle) < 0;
  const attributes = {
    transform: `rotate(${degrees(angle) + (left ? 180 : 0)})`,
    x: (left ? -1 : 1) * (radius + 4),
    y: 3.5,
    "text-anchor": left ? "end" : "start",
  };
  return svg("text", attributes, format.shorten(node.label ?? node.name, 11));
}

const degrees = (angle) => (angle * 180) / Math.PI;

function drawLegend(loadName, busiest, widest) {
  const line = (style, width) => svg("path", { class: style, d: "M-9 0H9", "stroke-width": width });
  byId("graph-legend").replaceChildren(
    legendItem(loadName, [svg("circle", { class: "disc", r: 6 }), drawLoad(0.35, 6)]),
    legendItem(busiest ? `busiest link: ${format.bytes(busiest)}, both ways` : "related", line("link", busiest ? widest : 1), 24),
    legendItem("move", line("move", 2), 20),
    legendItem("lost", mark("lost", 0, 0)),
    legendItem("role failed", mark("failed", 0, 0)),
  );
}
