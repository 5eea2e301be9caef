// Draws what surrounds the rows of a `Listing`: the progress of its search, its checkboxes and the actions on them.

import { actionButton, mayRun } from "./actions.js";
import { make } from "./dom.js";
import { exact } from "./format.js";
import { shownId } from "./listing.js";
import { cursorPager, empty, muted } from "./widgets.js";

const button = (handler, text) => make("button", { type: "button", "data-do": handler, "data-key": handler }, text);

function progress(listing) {
  const { search, selecting, selected } = listing;
  if (search.isFinished && (selecting || search.requestCount === 1)) return null;
  const state = search.isRunning ? "Searching: " : search.isFinished ? "" : "Stopped before the end: ";
  const text = `${state}${exact(search === selecting ? selected.size : search.rows.length)} found among ${exact(search.scannedCount)} examined.`;
  return make(
    "div",
    { class: "bar searching", "data-key": "progress" },
    search.isRunning && make("progress", { "aria-label": "Searching" }),
    make("span", { role: "status", "aria-busy": String(search.isRunning) }, text, search.isStopped && search.error && [" ", make("b", { class: "bad" }, search.error)]),
    !search.isFinished && button("toggleSearch", search.isRunning ? "Stop" : "Continue"),
  );
}

function selectionBar({ page, selected, selecting, hasOtherPages }, actions, target) {
  const isPageSelected = page.rows.length > 0 && page.rows.every((row) => selected.has(row.id));
  const isEverything = selecting ? selecting.isFinished : isPageSelected && !hasOtherPages;
  const isReady = selected.size > 0 && !selecting?.isRunning;
  return make(
    "div",
    { class: selected.size ? "bar selection" : "bar selection unused", "data-key": "selection" },
    make("label", { class: "check" }, make("input", { type: "checkbox", "data-do": "selectPage", checked: isPageSelected }), "This page"),
    button("selectAll", "Select all that match"),
    muted(`${exact(selected.size)} selected${isEverything ? ": all that match" : ""}`),
    make("div", { class: "actions" }, actions.map((action) => actionButton(action, target, { disabled: !isReady }))),
  );
}

// `rows(rows, checkbox)` draws the rows; `checkbox(row)` is false if the token may run none of the `actions`.
export function listingView(listing, { actions, target, none, rows }) {
  listing.proceed();
  const { page, selected } = listing;
  const isSelectable = actions.some((action) => mayRun(action, target.topic));
  const checkbox = (row) =>
    isSelectable &&
    make("input", { type: "checkbox", "data-do": "selectRow", value: row.id, "data-shown": shownId(row), checked: selected.has(row.id), "aria-label": `Select ${shownId(row)}` });
  if (page.error && !page.requestCount) return empty(page.error);
  return [
    progress(listing),
    isSelectable && (page.rows.length > 0 || selected.size > 0) && selectionBar(listing, actions, target),
    make("div", { "data-key": "rows" }, page.rows.length ? rows(page.rows, checkbox) : page.isFinished && empty(listing.after ? "There are no more." : none)),
    cursorPager(page.isFinished && page.next),
  ];
}
