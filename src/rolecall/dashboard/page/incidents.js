// The list of failures, restarts and moves, the latest first.

import { byId, html } from "./dom.js";
import * as format from "./format.js";
import { icon, mark } from "./symbols.js";

function describe({ kind, node, role, to }) {
  if (kind === "lost") return `${node} was lost`;
  if (kind === "joined") return `${node} joined`;
  if (kind === "moved") return `${role} moved from ${node}${to ? ` to ${to}` : ""}`;
  return `${role} ${kind} on ${to || node}`;
}

export function drawIncidents({ incidents, incident_count }) {
  const items = incidents.toReversed().map((incident) => {
    const why = incident.why ? html("p", { class: "note" }, format.shorten(incident.why, 300)) : null;
    const time = html("time", {}, format.seconds(incident.time_s));
    return html("li", {}, icon(mark(incident.kind, 0, 0)), time, html("div", {}, describe(incident), why));
  });
  const earlier = incident_count - incidents.length;
  if (earlier) items.push(html("li", { class: "empty" }, `${format.number(earlier)} earlier ones are not listed.`));
  byId("incidents-panel").hidden = !items.length;
  byId("incidents").replaceChildren(...items);
}
