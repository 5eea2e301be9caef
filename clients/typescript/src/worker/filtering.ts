/**
 * Chooses by their headers the messages that a subscriber takes. The worker acknowledges the others at once.
 *
 * No handler or schema sees a skipped message. So a publisher can add a kind of event that older subscribers don't know.
 */

import type { Delivery } from "../types.js";
import type { WorkerOptions } from "./types.js";

export type HeaderFilter = (delivery: Pick<Delivery, "headers">) => boolean;

/** Returns the test for a worker's option `only`. It throws for one that would take every message, or none. */
export function headerFilter(only: NonNullable<WorkerOptions["only"]>): HeaderFilter {
  const entries = typeof only === "object" && only !== null && !Array.isArray(only) ? Object.entries(only) : [];
  if (entries.length === 0) {
    throw new TypeError('only maps the names of headers to their values, as in { only: { type: ["paid"] } }');
  }
  const allowed = entries.map(([name, given]) => ({ name, values: valuesOf(name, given) }));
  return ({ headers }) => allowed.every(({ name, values }) => values.has(headers?.[name]));
}

function valuesOf(name: string, given: unknown): Set<unknown> {
  if (name === "") throw new TypeError("each key of only must be the name of a header");
  const values: unknown[] = Array.isArray(given) ? given : [given];
  if (values.length === 0 || values.some((each) => typeof each !== "string")) {
    throw new TypeError(`only needs a string or an array of strings for the header ${name}`);
  }
  return new Set(values);
}
