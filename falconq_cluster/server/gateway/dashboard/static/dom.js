// Builds elements and updates the page. Data from a node always becomes text nodes, and never markup.
//
// A view builds new elements for all that it shows. `morph` then changes the page to match them, which preserves the
// focus, the selection and what the user is typing.

const SVG = "http://www.w3.org/2000/svg";

// These characters would reorder the text behind them, so they are shown as escapes, as the commands do.
const REORDERING = /[\u202a-\u202e\u2066-\u2069]/g;
const visible = (child) => (typeof child === "string" ? child.replace(REORDERING, (each) => `\\u${each.charCodeAt(0).toString(16)}`) : child);

function built(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(
    ...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false).map(visible),
  );
  return element;
}

export const make = (tag, attributes = {}, ...children) => built(document.createElement(tag), attributes, children);
export const draw = (tag, attributes = {}, ...children) =>
  built(document.createElementNS(SVG, tag), attributes, children);

// Changes the children of `old` into those of `fresh`. Elements with the same `data-key` are matched, and
// an element with `data-keep` is left as it is.
export function morph(old, fresh) {
  let current = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    const key = wanted.dataset?.key;
    if (key !== undefined && current?.dataset?.key !== key) {
      const found = [...old.children].find((child) => child.dataset.key === key);
      if (found) old.insertBefore(found, current);
      else old.insertBefore(wanted, current);
      current = found ?? wanted;
    }
    if (!current) {
      old.append(wanted);
    } else if (current === wanted) {
      current = current.nextSibling;
    } else {
      const next = current.nextSibling;
      if (!same(current, wanted)) current.replaceWith(wanted);
      else if (current.nodeType === Node.TEXT_NODE) {
        if (current.data !== wanted.data) current.data = wanted.data;
      } else if (!("keep" in current.dataset)) {
        copyAttributes(current, wanted);
        morph(current, wanted);
      }
      current = next;
    }
  }
  while (current) {
    const next = current.nextSibling;
    current.remove();
    current = next;
  }
}

const same = (one, other) => one.nodeName === other.nodeName && one.dataset?.key === other.dataset?.key;

function copyAttributes(old, fresh) {
  for (const { name } of [...old.attributes])
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  if (old.type === "checkbox") old.checked = fresh.checked; // After a click, the attribute no longer decides.
}

// Asks for the page to be drawn again from the data that it has.
export const redraw = () => dispatchEvent(new Event("redraw"));

const TOAST_MS = 6000;
let toastTimer;

// Shows a short confirmation, which screen readers announce.
export function toast(text) {
  const element = document.getElementById("toast");
  element.textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => element.replaceChildren(), TOAST_MS);
}
