// Transparent buttons over the nodes of a drawing. They outlive each redraw, so the keyboard focus does too.
// Together they are one tab stop, within which the arrow keys move.

import { setAttributes, setText, svg } from "./dom.js";

const STEPS = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1, PageDown: 10, PageUp: -10 };

export class NodeButtons {
  layer = svg("g");
  #buttons = new Map();

  constructor(tag, onOpen) {
    this.tag = tag;
    this.layer.addEventListener("click", ({ target }) => onOpen(target.dataset.node, target));
    this.layer.addEventListener("keydown", (event) => {
      if (event.key === "Enter" || event.key === " ") onOpen(event.target.dataset.node, event.target);
      else if (!this.#moveFocus(event)) return;
      event.preventDefault();
    });
  }

  /** Takes [{name, description, shape}], where `shape` has the attributes that place the button. */
  update(nodes) {
    const names = new Set(nodes.map((node) => node.name));
    for (const [name, button] of this.#buttons) if (!names.has(name)) button.remove();
    this.#buttons = new Map(nodes.map((node) => [node.name, this.#place(node)]));
    const buttons = [...this.#buttons.values()];
    if (!buttons.some((button) => button.tabIndex === 0)) buttons[0]?.setAttribute("tabindex", 0);
  }

  press(name) {
    this.#buttons.get(name)?.dispatchEvent(new Event("click", { bubbles: true }));
  }

  select(name) {
    for (const [node, button] of this.#buttons) button.setAttribute("aria-pressed", node === name);
  }

  #place({ name, description, shape }) {
    const attributes = { class: "node-button", role: "button", tabindex: -1, "data-node": name };
    const button = this.#buttons.get(name) ?? this.layer.appendChild(svg(this.tag, attributes, svg("title")));
    setAttributes(button, { ...shape, "aria-label": description });
    setText(button.firstChild, description);
    return button;
  }

  #moveFocus({ key, target }) {
    const buttons = [...this.#buttons.values()];
    const index = { Home: 0, End: buttons.length - 1 }[key] ?? buttons.indexOf(target) + STEPS[key];
    if (Number.isNaN(index)) return false;
    const next = buttons.at(index % buttons.length);
    for (const button of buttons) button.setAttribute("tabindex", button === next ? 0 : -1);
    next.focus();
    return true;
  }
}
