// The top of the page: the run's name, state and facts, its messages, and the theme.

import { byId, definitions, html, setOptions, setText } from "./dom.js";
import * as format from "./format.js";

const LABELS = [
  (run) => (/^\d{8}-\d{6}-/.test(run.directory) ? run.name : run.directory), // a name that the user chose comes first
  (run) => run.name,
  (run, runs) => [run.name, ...run.settings.filter((one) => runs.some((other) => !other.settings.includes(one)))].join(" "),
  (run) => run.directory,
  (run) => run.path.split(/[\\/]/).slice(-2).join("/"),
];

/** Returns the shortest label that tells a run from the others. */
export function labelOf(run, runs) {
  const isUnique = (label) => runs.filter((other) => label(other, runs) === label(run, runs)).length === 1;
  return LABELS.find(isUnique)?.(run, runs) ?? run.path;
}

export function drawHeader(run, runs) {
  document.title = `${run.name} · rolecall`;
  setText(byId("name"), run.name);
  byId("name").title = run.path;
  setText(byId("state"), run.loading ? "loading" : run.state);
  byId("state").dataset.state = run.state;
  const facts = [
    ["engine", run.engine],
    ["nodes", format.number(run.nodes)],
    ["round", run.round == null ? null : format.number(run.round)],
    [run.engine === "sim" ? "virtual time" : "time", format.seconds(run.end_s)],
    [run.resumed_s ? "traffic since the resume" : "traffic", format.bytes(run.bytes || null)],
  ];
  byId("facts").replaceChildren(...definitions(facts));
  byId("run-choice").hidden = runs.length < 2;
  setOptions(byId("run"), runs.map((one, index) => [String(index), labelOf(one, runs)]));
  byId("steering").hidden = !run.steerable;
  setText(byId("pause"), run.state === "running" ? "Pause" : "Continue");
}

export function drawProblems(messages) {
  const list = byId("problems");
  const unique = [...new Set(messages)];
  if (list.textContent !== unique.join("")) list.replaceChildren(...unique.map((text) => html("li", {}, text)));
}

export function setUpTheme(onChange) {
  const select = byId("theme");
  const apply = () => {
    document.documentElement.dataset.theme = select.value;
    onChange();
  };
  select.addEventListener("change", apply);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", apply);
}
