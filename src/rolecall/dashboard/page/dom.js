// Builds elements. Strings always become text nodes, so nothing that a run has logged is ever parsed as markup.

export const byId = (id) => document.getElementById(id);

export function html(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

function fill(element, attributes, children) {
  setAttributes(element, attributes);
  element.append(...children.flat().filter((child) => child != null));
  return element;
}

export function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
}

/** Changes text only if it differs, which keeps selections and spares screen readers a repetition. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Sets the options of a select from [value, text] pairs, without closing it if they are unchanged. */
export function setOptions(select, options) {
  const present = [...select.options].map((option) => [option.value, option.textContent]);
  if (JSON.stringify(present) === JSON.stringify(options)) return;
  const chosen = select.value;
  select.replaceChildren(...options.map(([value, text]) => html("option", { value }, text)));
  if (options.some(([value]) => value === chosen)) select.value = chosen;
}

/** Returns the rows of a description list, without those that have no value. */
export function definitions(pairs) {
  return pairs
    .filter(([, value]) => value != null && value !== "")
    .map(([term, value]) => html("div", {}, html("dt", {}, term), html("dd", {}, value)));
}
