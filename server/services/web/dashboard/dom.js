// Builds and updates the DOM. Strings only ever become text nodes or attribute values, never markup.

const SVG = "http://www.w3.org/2000/svg";

const flatten = (children) => children.flat(Infinity).filter((child) => child || child === 0);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value == null) continue;
    // A button that became disabled would lose the keyboard focus.
    if (name === "disabled") element.setAttribute("aria-disabled", "true");
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...flatten(children));
  return element;
}

/** An HTML element. Attributes that are false or null, and children that are false, null or "", are left out. */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** An SVG element; see `h`. */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS(SVG, tag), attributes, children);

export const byId = (id) => document.getElementById(id);

/** Gives `parent` these children, reusing its nodes so that a refresh keeps focus, selection and open menus. */
export function render(parent, ...children) {
  const wanted = flatten(children).map((child) => (child instanceof Node ? child : new Text(child)));
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (!old.isEqualNode(node)) update(old, node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function update(old, node) {
  if (old instanceof Text) {
    old.data = node.data;
    return;
  }
  if (old.open) node.open = true; // the user has opened these details
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  render(old, ...node.childNodes);
}

/** Calls `handler` with the data attributes of any button with this `data-action` that is clicked. */
export function onAction(action, handler) {
  document.addEventListener("click", (event) => {
    const button = event.target.closest("button[data-action]");
    if (button?.dataset.action === action && !button.ariaDisabled) handler({ ...button.dataset });
  });
}

/** A status label. `tone` is good, warn, bad or idle. */
export const pill = (tone, text) => h("span", { class: `pill ${tone}` }, text);

export const empty = (...text) => h("p", { class: "empty" }, text);

export const failure = (error) => h("p", { class: "failure" }, error.message);

/** A table that scrolls sideways when narrow. A heading that starts with ">" aligns its column to the right. */
export function table(headings, rows) {
  const align = (column) => ({ class: headings[column].startsWith(">") && "number" });
  return h("div", { class: "scroll" }, h("table", {},
    h("thead", {}, h("tr", {}, headings.map((text, column) => h("th", align(column), text.replace(/^>/, ""))))),
    h("tbody", {}, rows.map((cells) => h("tr", {}, cells.map((cell, column) => h("td", align(column), cell)))))));
}

/** A definition list of the [term, description] pairs that have a description. */
export const facts = (pairs) =>
  h("dl", {}, pairs.filter(([, value]) => value).map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));

let toastTimer;

export function toast(text, tone = "good") {
  render(byId("toast"), h("p", { class: tone }, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => render(byId("toast")), tone === "bad" ? 10_000 : 4000);
}
