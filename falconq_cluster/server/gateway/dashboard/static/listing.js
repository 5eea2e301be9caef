// A list that the node reads in pages of bounded cost, and the user's selection from it.
//
// With a filter, most pages are empty, so a search takes many requests. It sends the next one only when it is drawn, and
// so it ends by itself when the user leaves.

import { IN_LIST, get } from "./api.js";
import { redraw } from "./dom.js";
import { hrefWith } from "./route.js";
import { PAGE_SIZE } from "./widgets.js";

const SELECTING_PAGE_SIZE = 400;
const LIVE_CHARS_MAX = 200_000; // A page with larger messages is not read again every few seconds.

// Reads pages until it has `wanted` rows. `keep` says what is kept of each.
class Search {
  rows = [];
  scannedCount = 0;
  requestCount = 0;
  isStopped = false;
  isWaiting = false;

  constructor(source, { after, wanted, keep = (row) => row }) {
    Object.assign(this, { source, next: after, wanted, keep });
  }

  get isFinished() {
    return this.requestCount > 0 && (!this.next || this.rows.length >= this.wanted);
  }

  get isRunning() {
    return !this.isFinished && !this.isStopped;
  }

  async step() {
    const { path, parameters, field, isWanted, rowOf = (row) => row } = this.source;
    const max = Math.min(isWanted ? this.wanted : this.wanted - this.rows.length, SELECTING_PAGE_SIZE);
    this.isWaiting = true;
    const page = await get(path, { ...parameters, after: this.next, max }, IN_LIST);
    this.isWaiting = false;
    this.error = page.error;
    if (page.error) {
      this.isStopped = true;
    } else {
      this.rows.push(...page[field].map(rowOf).filter((row) => !isWanted || isWanted(row)).map(this.keep));
      this.scannedCount += page.scanned ?? page[field].length;
      this.requestCount += 1;
      this.next = page.next;
      this.response = page;
    }
    return this;
  }
}

let drawn = null;

// A job keeps the id of its publish, while its dead letter and its later messages have ids of their own.
export const shownId = (row) => row.jobId ?? row.id;
const idsOf = (row) => [row.id, shownId(row)];

export class Listing {
  selected = new Map(); // The id that an action takes -> the id that the user sees.
  selecting = null; // The search for the ids of all that match.
  awaiting = new Set(); // The ids of the rows that were seen to wait for an answer, for steps or for a flow.

  // `source` is { path, parameters, field, rowOf, isWanted }. `field` names the rows in a response, and `rowOf` may
  // convert each. `isWanted` is an optional filter that the node does not offer.
  static async read(source, after) {
    const listing = Object.assign(new Listing(), { source, after, page: await new Search(source, { after, wanted: PAGE_SIZE }).step() });
    const isOtherPage = drawn && drawn.after !== after && JSON.stringify(drawn.source) === JSON.stringify(source);
    return isOtherPage ? Object.assign(listing, { selected: drawn.selected, selecting: drawn.selecting, awaiting: drawn.awaiting }) : listing;
  }

  // Reads the page again, unless that is costly or the user is working with its rows.
  async renew() {
    const isInUse = () => this.selected.size > 0 || this.selecting;
    const size = this.page.rows.reduce((sum, row) => sum + (row.message?.length ?? 0), 0);
    const isCheap = this.page.requestCount === 0 || (this.page.requestCount === 1 && this.page.isFinished && size <= LIVE_CHARS_MAX);
    if (isInUse() || !isCheap) return this;
    const { page } = await Listing.read(this.source, this.after);
    if (!isInUse()) this.page = page;
    return this;
  }

  get search() {
    return this.selecting && !this.selecting.isFinished ? this.selecting : this.page;
  }

  get hasOtherPages() {
    return Boolean(this.after || this.page.next);
  }

  note(row) {
    if (row.awaits) this.awaiting.add(row.id);
    return row;
  }

  // The view calls this whenever it draws the list.
  proceed() {
    drawn = this;
    for (const row of this.page.rows) this.note(row);
    const search = this.search;
    if (!search.isRunning || search.isWaiting) return;
    search.step().then(() => {
      if (search === this.selecting) for (const ids of search.rows.splice(0)) this.selected.set(...ids);
      redraw();
    });
  }
}

export const selection = () => new Map(drawn.selected);
export const isAwaiting = (id) => drawn.awaiting.has(id);

// Ends the selection after an action on `ids`, or on all jobs. If that has emptied the page, the list returns to its first.
export function afterAction(ids) {
  if (!drawn) return;
  Object.assign(drawn, { selected: new Map(), selecting: null });
  if (drawn.page.rows.every((row) => !ids || ids.has(row.id))) history.replaceState(null, "", hrefWith({ pages: "" }));
}

const changing = (change) => (control) => {
  change(control);
  redraw();
};

export const LISTING_HANDLERS = {
  toggleSearch: changing(() => (drawn.search.isStopped = !drawn.search.isStopped)),
  selectRow: changing(({ value, checked, dataset }) => {
    drawn.selecting = null;
    checked ? drawn.selected.set(value, dataset.shown) : drawn.selected.delete(value);
  }),
  selectPage: changing(({ checked }) => {
    drawn.selecting = null;
    drawn.selected = new Map(checked ? [...drawn.selected, ...drawn.page.rows.map(idsOf)] : []);
  }),
  selectAll: changing(() => {
    drawn.selected = new Map();
    const listing = drawn;
    drawn.selecting = new Search(drawn.source, { wanted: Infinity, keep: (row) => idsOf(listing.note(row)) });
  }),
};
