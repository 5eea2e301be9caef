// Elements, and numbers for people. Nothing that comes from a node is ever markup: text becomes text nodes.
//
// Views build what they want to show as new elements; `morph` then changes the page into that, so that focus,
// selection and what somebody is typing stay. Events are named in `data-do`, and main.js knows what they do.

const SVG = "http://www.w3.org/2000/svg";

function built(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(
    ...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false),
  );
  return element;
}

export const make = (tag, attributes = {}, ...children) => built(document.createElement(tag), attributes, children);
export const draw = (tag, attributes = {}, ...children) =>
  built(document.createElementNS(SVG, tag), attributes, children);

// Changes the children of `old` into those of `fresh`. Elements with the same `data-key` are the same thing.
export function morph(old, fresh) {
  let place = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    const key = wanted.dataset?.key;
    if (key !== undefined && place?.dataset?.key !== key) {
      const found = [...old.children].find((child) => child.dataset.key === key);
      if (found) old.insertBefore(found, place);
      else old.insertBefore(wanted, place);
      place = found ?? wanted;
    }
    if (!place) {
      old.append(wanted);
    } else if (place === wanted) {
      place = place.nextSibling;
    } else {
      const next = place.nextSibling;
      if (!same(place, wanted)) place.replaceWith(wanted);
      else if (place.nodeType === Node.TEXT_NODE) {
        if (place.data !== wanted.data) place.data = wanted.data;
      } else if (!("keep" in place.dataset)) {
        copyAttributes(place, wanted);
        morph(place, wanted);
      }
      place = next;
    }
  }
  while (place) {
    const next = place.nextSibling;
    place.remove();
    place = next;
  }
}

const same = (one, other) => one.nodeName === other.nodeName && one.dataset?.key === other.dataset?.key;

function copyAttributes(old, fresh) {
  for (const { name } of [...old.attributes])
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
}

const WHOLE = new Intl.NumberFormat("en");
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });

// A whole number; from a million on with four digits.
export const number = (value) => (value < 1e6 ? WHOLE : SHORT).format(value);
export const sum = (values) => values.reduce((total, value) => total + value, 0);

export function rate(value) {
  if (value === null || value === undefined) return "–";
  return value > 0 && value < 10 ? value.toFixed(1) : number(Math.round(value));
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit += 1) value /= 1024;
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

export function duration(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const seconds = Math.round(ms / 1000);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor((seconds % 86400) / 3600)} h`;
}

export const micros = (us) => (us === undefined ? "–" : `${(us / 1000).toFixed(1)} ms`);

export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");

// What screen readers say now.
export function say(text) {
  document.getElementById("said").textContent = text;
}
