// The panel of one node: its roles, labels, rounds, traffic, load and log.

import { byId, definitions, html, setOptions, setText } from "./dom.js";
import * as format from "./format.js";

export function drawDetails(node, steerable) {
  const facts = [
    ["state", node.state === "failed" ? "a role failed" : node.state],
    ["sent, received", node.sent == null ? null : `${format.bytes(node.sent)}, ${format.bytes(node.received)}`],
    ["CPU use of its process", format.percent(node.load?.cpu)],
    ["wait for CPU", format.percent(node.load?.pressure)],
    ["memory of its process", format.bytes(node.load?.memory_bytes)],
  ];
  const withheld = "Label counts are not recorded in a run with privacy or secure aggregation.";
  byId("details").replaceChildren(
    html("dl", {}, definitions(facts)),
    ...node.roles.map(drawRole),
    html("p", { class: "note" }, node.labels_withheld ? withheld : ""),
  );
  byId("move").hidden = !steerable || !node.roles.length || node.state === "lost";
  setOptions(byId("move-role"), node.roles.map(({ id }) => [id, format.roleName(id, node.name)]));

  const log = byId("log");
  const follows = log.scrollTop + log.clientHeight >= log.scrollHeight - 4;
  setText(log, node.log.map((line) => line.trimStart()).join("\n") || "No lines name this node.");
  if (follows) log.scrollTop = log.scrollHeight;
}

function drawRole(role) {
  const rounds = Object.entries(role.rounds).map(([outcome, count]) => `${format.number(count)} ${outcome}`);
  const show = (value) => (typeof value === "number" || value == null ? format.number(value) : String(value));
  const latest = role.latest.map(([name, value]) => [name, format.shorten(show(value), 120)]);
  return html(
    "div",
    {},
    html("h3", {}, role.id),
    html("dl", {}, definitions([["rounds", rounds.join(", ")], ...latest])),
    role.absences.map((text) => html("p", { class: "note" }, format.shorten(text, 200))),
    role.labels.length ? drawLabels(role) : null,
  );
}

function drawLabels({ labels, hidden_labels }) {
  const most = Math.max(1, ...labels.map(([, count]) => count));
  const rows = labels.map(([label, count]) => {
    const bar = html("span");
    bar.style.width = `${(80 * count) / most}%`;
    return html("tr", {}, html("th", { scope: "row" }, label), html("td", {}, bar, format.number(count)));
  });
  const rest = hidden_labels ? `, without the ${format.number(hidden_labels)} rarest` : "";
  return html("table", { class: "labels" }, html("caption", {}, `samples per label${rest}`), rows);
}
