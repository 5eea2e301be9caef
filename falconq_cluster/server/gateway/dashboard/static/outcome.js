// Turns the node's response to an action into the message for the user. Nothing here sees the request, because the node
// may have done less than was asked, as when somebody else was quicker.

import { NoResponse, Problem, explain } from "./api.js";
import { make } from "./dom.js";
import { exact } from "./format.js";

const IDS_SHOWN = 10;
export const NO_CHANGE = "Nothing was changed";

// A node that responds with 503 has done nothing.
export const isUnknown = (error) => error instanceof NoResponse || (error instanceof Problem && error.status >= 500 && error.status !== 503);
export const errorText = (error) => explain(error) + (isUnknown(error) ? " The change may have been made all the same." : "");

function failureList(failed) {
  const idsByText = new Map();
  for (const { id, detail, text = explain({ message: detail }) } of failed) {
    if (!idsByText.has(text)) idsByText.set(text, []);
    idsByText.get(text).push(id);
  }
  const line = ([text, ids]) =>
    make("li", {}, make("b", {}, exact(ids.length), ": "), text, " ", make("small", {}, ids.slice(0, IDS_SHOWN).join(", "), ids.length > IDS_SHOWN && " …"));
  return [make("p", {}, `It failed for ${exact(failed.length)}:`), make("ul", { class: "failures", tabindex: "0" }, [...idsByText].map(line))];
}

// Returns a confirmation, or a report { title, content } that the user must read.
// `done(response, { sole })` words a change, without a full stop. `notes(response)` adds sentences that must be read.
export function outcomeOf({ done, notes }, response, { sole }) {
  if (response.unchanged) return `${NO_CHANGE}, because ${response.unchanged}.`;
  const failed = Array.isArray(response.failed) ? response.failed : [];
  const texts = (notes?.(response) ?? []).filter(Boolean);
  const hasDoneNothing = response.count === 0 && failed.length > 0 && !failed.some((each) => each.isUnknown);
  const title = hasDoneNothing ? NO_CHANGE : done(response, { sole });
  if (!failed.length && !texts.length) return `${title}.`;
  return { title, content: [failed.length > 0 && failureList(failed), texts.map((text) => make("p", {}, text))] };
}

// Marks the response of a route that only counts what it has done.
export const unlessNone = (reason) => (response) => (response.count || response.failed?.length ? response : { unchanged: reason });
