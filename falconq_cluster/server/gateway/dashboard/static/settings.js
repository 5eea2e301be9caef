// Builds the form of a topic's settings from the OpenAPI document, so that a new setting appears by itself.
//
// One setting can change others, and only the node knows how. So after each edit, the fields that the user has not
// changed show the result of a dry run. A field's `data-initial` is its value without the user's change.

import { explain, get, request, topicPath } from "./api.js";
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
    const fields = Object.entries(own.properties ?? {}).map(([name, field]) => [name, resolved(field)]);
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
function inUnits(name, value) {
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

const written = (kind, value) => String({ list: value?.join?.(", "), json: JSON.stringify(value), flag: Boolean(value) }[kind] ?? value ?? "");

function control(name, field, value) {
  const kind = kindOf(field) === "number" && isDuration(name) ? "duration" : kindOf(field);
  const initial = written(kind, value);
  const own = { name, id: `setting-${name}`, "aria-describedby": `help-${name}`, "data-kind": kind, "data-initial": initial };
  if (kind === "choice") return select(own, [...(initial ? [] : [["", "–"]]), ...field.enum.map((each) => [each, each])], initial);
  if (kind === "flag") return make("input", { ...own, type: "checkbox", checked: Boolean(value) });
  if (kind === "number")
    return make("input", { ...own, type: "number", value: initial, min: field.minimum, max: field.maximum, step: field.type === "integer" ? 1 : "any" });
  const placeholder = { list: "Separate names with commas", json: "JSON", duration: "Such as 30s or 2h" }[kind];
  return make("input", { ...own, value: initial, placeholder, autocomplete: "off", spellcheck: "false" });
}

// A description ends with the built-in default, which the nodes' `topic_defaults` may have replaced.
const prose = (text = "") => text.replace(/ Default: `[^`]*`\.$/, "").split("`").map((part, index) => (index % 2 ? make("code", {}, part) : part));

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

// A node leaves out some settings while they have their defaults.
const settingOf = (topic, name, field) => topic[name] ?? field["x-default"];

// Shows the settings of `topic`. `isShown` selects settings by name. Groups of settings come last.
export function settingsFields({ properties }, topic, { mayEdit = true, isShown = () => true } = {}) {
  const shown = Object.entries(properties).filter(([name]) => isShown(name));
  shown.sort(([, a], [, b]) => Boolean(a.properties) - Boolean(b.properties));
  return make("fieldset", { class: "plain", disabled: !mayEdit }, shown.map(([name, field]) => rows(name, field, settingOf(topic, name, field))));
}

const textIn = (control) => (control.type === "checkbox" ? String(control.checked) : control.value);

function valueOf(control, value = textIn(control)) {
  const [{ name }, { kind }] = [control, control.dataset];
  if (kind === "flag") return value === "true";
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

// Compares values and not texts, so that 30s is the same as 30000. A text that can't be read differs from any other.
function differs(control, text) {
  try {
    return JSON.stringify(valueOf(control)) !== JSON.stringify(valueOf(control, text));
  } catch {
    return true;
  }
}

const controlsOf = (form) => [...form.querySelectorAll("[data-kind]")];
const isChanged = (control) => differs(control, control.dataset.initial);

// Resolves to the topic as it would be with these settings. `version` is missing for a topic that does not exist yet.
export async function tryTopic({ topic, version }, body) {
  const options = version ? { method: "PATCH", headers: { "If-Match": `"${version}"` } } : { method: "PUT", headers: { "If-None-Match": "*" } };
  const found = await request(`${topicPath(topic)}?dryRun=true`, { ...options, body }).catch(onTopicConflict({ topic, version }));
  return !version && found.deadLetterTopic === `${topic}.dead` ? { ...found, deadLetterTopic: "" } : found;
}

export const onTopicConflict = ({ topic, version }) => (error) => {
  if (error.status !== 412) throw error;
  throw new Error(version ? "Somebody else has changed the settings. Reload the page to see them" : `The topic ${topic} already exists`);
};

// Resolves to the `body` with the user's changes, and to the `result` that it would have.
export async function plan(form, target) {
  const changes = controlsOf(form).filter(isChanged).map((each) => [...each.name.split("."), valueOf(each)]);
  const body = Object.fromEntries(changes.filter((change) => change.length === 2));
  for (const [name, value] of Object.entries(body)) if (value === undefined) throw new Error(`The setting ${name} needs a value`);
  const result = await tryTopic(target, body);
  const inGroups = changes.filter((change) => change.length === 3);
  if (!inGroups.length) return { body, result };
  // The node replaces a group whole, so its other members are sent as the changes above would leave them.
  for (const [group, name, value] of inGroups) body[group] = { ...(body[group] ?? result[group]), [name]: value };
  return { body, result: await tryTopic(target, body) };
}

// Until the user has typed a name, a dry run takes one that the token may create.
export function newTopic(name) {
  const pattern = store.roles.manage.find((each) => each.endsWith("*")) ?? store.roles.manage[0];
  return { topic: name || pattern.replace("*", `new-${Date.now()}`) };
}

// Shows in the unchanged fields what the node would store, or else why it would refuse.
export async function showPlan(form) {
  const [turn, message] = [(form.turn = Symbol()), form.querySelector(".error")];
  form.setAttribute("aria-busy", "true");
  const target = form.dataset.version ? form.dataset : newTopic(form.elements.topic.validity.valid && form.elements.topic.value);
  const [{ schema }, { result, error }] = await Promise.all([loadSchema(), plan(form, target).catch((error) => ({ error }))]);
  if (form.turn !== turn) return;
  form.removeAttribute("aria-busy");
  message.textContent = error ? explain(error) : "";
  for (const each of error ? [] : controlsOf(form).filter((control) => !isChanged(control))) {
    const [name, member] = each.name.split(".");
    const setting = settingOf(result, name, schema.properties[name]);
    const text = (each.dataset.initial = written(each.dataset.kind, (member ? setting?.[member] : setting) ?? undefined));
    if (!differs(each, text)) continue;
    each.type === "checkbox" ? (each.checked = text === "true") : (each.value = text);
    showUnits(each);
  }
}

export const showUnits = (control) => (control.nextElementSibling.textContent = inUnits(control.name, control.value));
