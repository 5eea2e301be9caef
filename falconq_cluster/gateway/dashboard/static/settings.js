// Builds the form of a topic's settings from the OpenAPI document, so that a new setting appears by itself.

import { get } from "./api.js";
import { make } from "./dom.js";
import { bytes, duration } from "./format.js";
import { store } from "./store.js";
import { select } from "./widgets.js";

let api;

// Resolves to { schema } of the body that a PUT to this route takes, or to { error }.
export async function loadSchema(route = "/v1/topics/{topic}") {
  if (!api) {
    const found = await get("v1/openapi.json");
    if (found.error) return found;
    api = found;
  }
  const resolved = ({ anyOf, ...notes }) => {
    const part = { ...anyOf?.[0], ...notes }; // The other choices are the same as text, such as "7d".
    const own = part.$ref ? { ...api.components.schemas[part.$ref.split("/").at(-1)], ...part } : part;
    const fields = Object.entries(own.properties ?? {}).filter(([, field]) => !field.deprecated).map(([name, field]) => [name, resolved(field)]);
    return fields.length ? { ...own, properties: Object.fromEntries(fields) } : own;
  };
  return { schema: resolved(api.paths[route].put.requestBody.content["application/json"].schema) };
}

function kindOf(field) {
  const type = [field.type].flat()[0];
  if (field.enum) return "choice";
  if (type === "array" && field.items?.type === "string") return "list";
  return { integer: "number", number: "number", boolean: "flag", string: "text" }[type] ?? "json";
}

// Writes a number of milliseconds or bytes in larger units.
export function inUnits(name, value) {
  const amount = isDuration(name) ? milliseconds(String(value)) : Number(value);
  if (!(amount > 0)) return "";
  return isDuration(name) ? duration(amount) : /bytes/i.test(name) ? bytes(amount) : "";
}

const isDuration = (name) => /(\.ms|Ms)$/.test(name);
const UNIT_MS = { ms: 1, min: 6e4, s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
const DURATION_PART = /(\d+(?:\.\d+)?)\s*(ms|min|s|m|h|d)\s*/g;

// Reads milliseconds, or a duration with units such as "1h 30m". Returns NaN for anything else.
export function milliseconds(text) {
  if (text.trim().replace(DURATION_PART, "")) return Number(text);
  return Math.round([...text.matchAll(DURATION_PART)].reduce((sum, [, amount, unit]) => sum + amount * UNIT_MS[unit], 0));
}

function control(name, field, value) {
  const kind = kindOf(field) === "number" && isDuration(name) ? "duration" : kindOf(field);
  const written = { list: value?.join?.(", "), json: JSON.stringify(value), flag: Boolean(value) }[kind] ?? value;
  const initial = String(written ?? "");
  const own = { name, id: `setting-${name}`, "aria-describedby": `help-${name}`, "data-kind": kind, "data-initial": initial };
  if (kind === "choice") return select(own, [...(initial ? [] : [["", "–"]]), ...field.enum.map((each) => [each, each])], initial);
  if (kind === "flag") return make("input", { ...own, type: "checkbox", checked: written });
  if (kind === "number")
    return make("input", { ...own, type: "number", value: initial, min: field.minimum, max: field.maximum, step: field.type === "integer" ? 1 : "any" });
  const placeholder = { list: "Separate names with commas", json: "JSON", duration: "Such as 30s or 2h" }[kind];
  return make("input", { ...own, value: initial, placeholder, autocomplete: "off", spellcheck: "false" });
}

const prose = (text = "") => text.split("`").map((part, index) => (index % 2 ? make("code", {}, part) : part));

function rows(name, field, value) {
  if (field.properties) {
    const inner = Object.entries(field.properties).map(([key, part]) => rows(`${name}.${key}`, part, value?.[key] ?? undefined));
    const isLocked = name === "quotas" && !store.may("admin");
    return make("fieldset", { disabled: isLocked }, make("legend", {}, name), make("p", { class: "muted" }, prose(field.description)), inner);
  }
  return make(
    "div",
    { class: "setting" },
    make("label", { for: `setting-${name}` }, name.split(".").at(-1)),
    make("div", { class: "control" }, control(name, field, value), make("span", { class: "units" }, inUnits(name, value))),
    make("small", { id: `help-${name}` }, prose(field.description)),
  );
}

// Shows `values`, or else the defaults. `isShown` selects settings by name. Groups of settings come last.
export function settingsFields({ properties }, values, { mayEdit = true, isShown = () => true } = {}) {
  const shown = Object.entries(properties).filter(([name]) => isShown(name));
  shown.sort(([, a], [, b]) => Boolean(a.properties) - Boolean(b.properties));
  return make("fieldset", { class: "plain", disabled: !mayEdit }, shown.map(([name, field]) => rows(name, field, values?.[name] ?? field["x-default"])));
}

// Makes the form show what the node would store: a work queue removes finished jobs, and drops no others.
export function followWorkQueue(changed) {
  const { workQueue, overflow, "retention.acked": acked, "retention.ms": age } = changed.form.elements;
  if (!workQueue || !acked) return;
  if (changed === workQueue && workQueue.checked) {
    if (!acked.checked && age.value === age.dataset.initial) {
      age.value = "";
      age.dispatchEvent(new Event("input", { bubbles: true }));
    }
    acked.checked = true;
    overflow.value = "reject";
  } else if (changed === workQueue) {
    acked.checked = false;
    age.value ||= "14d";
    age.dispatchEvent(new Event("input", { bubbles: true }));
  } else if ([acked, overflow].includes(changed)) {
    workQueue.checked = acked.checked && overflow.value === "reject";
  }
}

function valueOf({ name, value, checked, dataset: { kind } }) {
  if (kind === "flag") return checked;
  if (kind === "text") return value.trim();
  if (!value.trim()) return undefined;
  if (kind === "list") return value.split(",").map((each) => each.trim());
  if (kind === "duration" && Number.isNaN(milliseconds(value))) throw new Error(`The setting ${name} must be milliseconds, or a duration such as 30s or 2h`);
  if (kind === "duration") return milliseconds(value);
  if (kind !== "json") return kind === "number" ? Number(value) : value;
  try {
    return JSON.parse(value);
  } catch {
    throw new Error(`The setting ${name} is not valid JSON`);
  }
}

// Returns the settings that the user changed. A group is sent whole, because the node replaces it whole.
export function changedSettings(form) {
  const controls = [...form.querySelectorAll("[data-kind]")];
  const top = (each) => each.name.split(".")[0];
  const isChanged = (each) => String(each.type === "checkbox" ? each.checked : each.value) !== each.dataset.initial;
  const changed = new Set(controls.filter(isChanged).map(top));
  const settings = {};
  for (const each of controls.filter((control) => changed.has(top(control)))) {
    const [path, value] = [each.name.split("."), valueOf(each)];
    if (path.length === 1 && value === undefined) throw new Error(`The setting ${each.name} needs a value`);
    path.slice(0, -1).reduce((group, key) => (group[key] ??= {}), settings)[path.at(-1)] = value;
  }
  return settings;
}
