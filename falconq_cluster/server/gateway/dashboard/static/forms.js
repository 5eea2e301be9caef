// The fields of dialogs, and what several actions need to send them.

import { request } from "./api.js";
import { make } from "./dom.js";
import { duration } from "./format.js";
import { milliseconds } from "./settings.js";

export const field = (label, control) => make("label", { class: "field" }, label, control);
export const input = (name, label, attributes = {}) => field(label, make("input", { name, autocomplete: "off", ...attributes }));
export const checkbox = (name, label, checked) => make("label", { class: "check" }, make("input", { type: "checkbox", name, checked }), label);
export const fieldRow = (...fields) => make("div", { class: "field-row" }, fields);
export const NAME = { required: true, pattern: "[A-Za-z0-9_][A-Za-z0-9._\\-]*", maxlength: 200, title: "Letters, digits, dots, hyphens and underscores" };

// The texts of an action or a tab are strings, or functions of what it is about.
export const textOf = (text, target) => (typeof text === "string" ? text : text(target));

// Writes a duration so that `readDuration` returns the same number.
export const exactDuration = (ms) => (!ms ? "" : ms % 1000 ? `${ms} ms` : duration(ms, 4));

export function readDuration(text, subject) {
  const ms = milliseconds(text);
  if (!(ms > 0) || !/[a-z]/.test(text)) throw new Error(`${subject} must be a duration with its unit, such as 30s or 2h`);
  return ms;
}

export const post = (path, body, headers) => request(path, { method: "POST", body, headers });
export const remove = (path) => request(path, { method: "DELETE" });
export const randomKey = () => `auto~${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;

// Replaces the node's text for a failed precondition, which speaks of headers that the user never sent.
export const onConflict = (text) => (error) => Promise.reject(error.status === 412 ? new Error(text) : error);
