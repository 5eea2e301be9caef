// Parts that several pages share.

import { make } from "./dom.js";
import { dateTime, number } from "./format.js";
import { currentRoute, href, hrefWith } from "./route.js";

export const PAGE_SIZE = 25;

export const link = (address, text, attributes = {}) => make("a", { href: address, ...attributes }, text);
export const badge = (text, tone = "") => make("span", { class: `badge ${tone}` }, text);
export const muted = (...children) => make("span", { class: "muted" }, children);
export const empty = (...children) => make("p", { class: "empty" }, children);
export const time = (value, format = dateTime) => make("time", { datetime: value, title: value }, format(value));
export const dimZero = (value, format = number) => (value ? format(value) : muted("0"));

// A long name is cut off by the style sheet, and shown whole as a tooltip.
export const nameLink = (name, ...path) => link(href(...path), name, { class: "name", title: name });

// Shows a user's text, whose direction must not change what stands beside it.
export const userText = (text) => make("bdi", {}, text);

// White space at either end would be invisible, so such a key is quoted.
export const userKey = (key) => (key === key.trim() ? userText(key) : make("bdi", { class: "spaces" }, JSON.stringify(key)));

export function workerName(worker) {
  if (!worker) return muted("Unnamed");
  const place = [worker.host, worker.pid && `process ${worker.pid}`].filter(Boolean).join(", ");
  return worker.name ? [userText(worker.name), " ", muted(userText(place))] : userText(place || worker.id);
}

// `trail` has a [text, address] for each page above this one.
export function pageTitle(title, { trail = [], notes = [], actions = [] } = {}) {
  const crumbs = trail.map(([text, address]) => link(address, text, { class: "name" }));
  return make(
    "div",
    { class: "title" },
    crumbs.length ? make("nav", { class: "trail", "aria-label": "Breadcrumb" }, crumbs) : null,
    make("h1", {}, title),
    make("div", { class: "notes" }, notes),
    make("div", { class: "actions" }, actions),
  );
}

export const card = (title, aside, ...children) =>
  make(
    "section",
    { class: "card", "aria-label": title },
    make("div", { class: "heading" }, make("h2", {}, title), make("div", { class: "aside" }, aside)),
    children,
  );

export const columns = (...cards) => make("div", { class: "columns" }, cards);
export const tiles = (...all) => make("section", { class: "tiles", "aria-label": "Totals" }, all);

export const tile = (name, value, note, { tone = "", address } = {}) =>
  make(
    address ? "a" : "div",
    { class: `tile ${tone}`, "data-key": name, href: address },
    make("span", { class: "label" }, name),
    make("b", {}, value),
    muted(note),
  );

export const facts = (rows) =>
  make(
    "dl",
    { class: "facts" },
    rows.filter(Boolean).map(([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value))),
  );

// A column is { title, cell(row), class, sort }. With `isSortable`, the title of a column with `sort` is a link.
export function table(allColumns, rows, { key, none, isSortable = false }) {
  if (!rows.length) return empty(none);
  const shown = allColumns.filter(Boolean);
  const cell = (row, column, index) =>
    index
      ? make("td", { class: column.class, "data-label": column.title }, column.cell(row))
      : make("th", { class: column.class, scope: "row" }, column.cell(row));
  return make(
    "table",
    {},
    make("thead", {}, make("tr", {}, shown.map((column) => columnHeader(column, isSortable)))),
    make("tbody", {}, rows.map((row) => make("tr", { "data-key": key(row) }, shown.map((column, index) => cell(row, column, index))))),
  );
}

function columnHeader({ title, sort, class: kind }, isSortable) {
  if (!sort || !isSortable) return make("th", { scope: "col", class: kind }, title);
  const { sort: current = "worst", order = "desc" } = currentRoute().query;
  const isAscendingNext = sort === current ? order === "desc" : sort === "name";
  return make(
    "th",
    { scope: "col", class: kind, "aria-sort": sort === current && (order === "asc" ? "ascending" : "descending") },
    link(hrefWith({ sort, order: isAscendingNext ? "asc" : "", offset: "" }), title),
  );
}

// The controls of this form are parameters of the address, and take effect as they change.
export const filters = (...controls) => make("form", { class: "filters", "data-do": "filter" }, controls);

export const searchBox = (label, name = "filter") =>
  make("input", { type: "search", name, placeholder: label, "aria-label": label, autocomplete: "off", value: currentRoute().query[name] });

export const refreshButton = () => make("button", { type: "button", "data-do": "reload" }, "Refresh");

export function select(attributes, choices, chosen = currentRoute().query[attributes.name]) {
  return make("select", attributes, choices.map(([value, text]) => make("option", { value, selected: value === chosen }, text)));
}

function pager(text, previous, next) {
  const step = (label, address) => (address ? link(address, label, { class: "button" }) : make("span", { class: "button off" }, label));
  return make("div", { class: "pager" }, muted(text), previous || next ? [step("Previous", previous), step("Next", next)] : null);
}

export function offsetPager(shownCount, total, name = "offset") {
  const offset = Number(currentRoute().query[name] ?? 0);
  if (!total) return null;
  return pager(
    shownCount ? `${number(offset + 1)}–${number(offset + shownCount)} of ${number(total)}` : `${number(total)} on earlier pages`,
    offset > 0 && hrefWith({ [name]: Math.max(0, Math.min(offset, total) - PAGE_SIZE) || "" }),
    offset + shownCount < total && hrefWith({ [name]: offset + PAGE_SIZE }),
  );
}

// Lists that continue from a cursor keep the cursors of all earlier pages in the address, to be able to go back.
const CURSOR_SEPARATOR = "*"; // No cursor contains this.
const cursors = (query) => query.pages?.split(CURSOR_SEPARATOR) ?? [];
export const cursorOf = (query) => cursors(query).at(-1);

export function cursorPager(next) {
  const earlier = cursors(currentRoute().query);
  if (!earlier.length && !next) return null;
  return pager(
    `Page ${earlier.length + 1}`,
    earlier.length > 0 && hrefWith({ pages: earlier.slice(0, -1).join(CURSOR_SEPARATOR) }),
    next && hrefWith({ pages: [...earlier, next].join(CURSOR_SEPARATOR) }),
  );
}
