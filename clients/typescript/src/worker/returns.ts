/**
 * Judges what a handler has returned, for a job or for an item of a batch. `returns.py` does that in Python.
 *
 * An acknowledgement can't be taken back, so a value that stands for a failure or for unfinished work is no success:
 *
 * - An error counts as thrown, and so does the reason of a rejection that `Promise.allSettled` reports.
 * - A promise stands for its outcome, for which the worker waits.
 * - A generator or a lazy iterator fails, because its code has yet to run.
 * - An array fails with the first of its items that does, once all have settled.
 */

import { isObject, kindOf } from "../values.js";
import { isDeliberate } from "./outcomes.js";

/** So many levels of arrays are judged. An array may contain itself. */
const DEPTH_MAX = 2;
const LAZY_KINDS = ["Generator", "AsyncGenerator", "Iterator Helper"];

/** Returns the job's result, or rejects with the failure for which the value stands. */
export async function judge(returned: unknown, depth = DEPTH_MAX): Promise<unknown> {
  const value: unknown = await returned;
  if (isError(value)) throw value;
  if (typeof value === "function" && (value === Error || value.prototype instanceof Error)) {
    throw new TypeError(`the handler returned the class ${value.name}; throw an instance of it`);
  }
  if (!isObject(value)) return value;
  // Outside an array, `{ status: "rejected", reason: "no funds" }` is the application's own verdict.
  if (isRejection(value) && isError(value.reason)) throw value.reason;
  if (LAZY_KINDS.includes(kindOf(value))) {
    throw new TypeError("the handler returned a generator or an iterator, whose code has not run; return an array");
  }
  if (depth === 0 || !Array.isArray(value) || !value.some(mayFail)) return value;
  const items = await Promise.allSettled(value.map((item) => judgeItem(item, depth - 1)));
  const results = items.map((item) => {
    if (item.status === "rejected") throw item.reason;
    return item.value;
  });
  return results.every((result, index) => Object.is(result, value[index])) ? value : results;
}

/** Works like `judge`, for an item of a batch handler's array. There `Promise.allSettled` also wraps the results. */
export async function judgeOutcome(returned: unknown): Promise<unknown> {
  const item: unknown = await returned;
  return await (isFulfilment(item) ? judge(item.value) : judgeItem(item, DEPTH_MAX));
}

async function judgeItem(returned: unknown, depth: number): Promise<unknown> {
  const item: unknown = await returned;
  if (isRejection(item)) throw item.reason;
  if (!isFulfilment(item)) return await judge(item, depth);
  await judge(item.value, depth);
  return item;
}

/** Unlike `instanceof` alone, this knows the errors of another realm, such as those of Node.js in a Jest test. */
export function isError(value: unknown): boolean {
  return value instanceof Error || Error.isError(value) || isDeliberate(value);
}

/** A large result is mostly numbers, texts or rows, which need no promise each. */
function mayFail(item: unknown): boolean {
  if (!isObject(item)) return typeof item === "function";
  return kindOf(item) !== "Object" || "then" in item || isError(item) || isRejection(item) || isFulfilment(item);
}

function isRejection(value: unknown): value is PromiseRejectedResult {
  return isObject(value) && value.status === "rejected" && "reason" in value && Object.keys(value).length === 2;
}

function isFulfilment(value: unknown): value is PromiseFulfilledResult<unknown> {
  return isObject(value) && value.status === "fulfilled" && "value" in value && Object.keys(value).length === 2;
}
