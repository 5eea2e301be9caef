/**
 * Judges what a handler has returned, for a job or for an item of a batch. `returns.py` does that in Python.
 *
 * An acknowledgement can't be taken back, so a value that stands for a failure or for unfinished work is no success:
 *
 * - An error counts as thrown, and so does the reason of a rejection that `Promise.allSettled` reports.
 * - A value that only looks like such a report is a result if the queue's schema declares it, as `wrappers.ts` explains.
 * - A promise stands for its outcome, for which the worker waits.
 * - A generator or a lazy iterator fails, because its code has yet to run.
 * - An array fails with the first of its items that does, once all have settled.
 */

import type { StandardSchema } from "../schema.js";
import { isObject, kindOf } from "../values.js";
import { isDeliberate } from "./outcomes.js";
import { DEPTH_MAX, isDeclared, isFulfilment, isRejection, looksSettled } from "./wrappers.js";

const LAZY_KINDS = ["Generator", "AsyncGenerator", "Iterator Helper"];

/** Takes a rejection in an array whose reason is no error. It throws that reason, or keeps it for a later decision. */
type OnDoubt = (rejection: PromiseRejectedResult) => void;

/** Returns the job's result, or rejects with the failure for which the value stands. */
export async function judge(returned: unknown, schema: StandardSchema | undefined): Promise<unknown> {
  let doubtful: PromiseRejectedResult | undefined;
  const result = await judgeValue(returned, DEPTH_MAX, (rejection) => {
    if (!schema) throw rejection.reason;
    doubtful ??= rejection;
  });
  if (doubtful && !(await isDeclared(schema, result))) throw doubtful.reason;
  return result;
}

/** Works like `judge` for each item of a batch handler's array. There `Promise.allSettled` also wraps the results. */
export async function judgeEach(
  items: unknown[],
  schema: StandardSchema | undefined,
): Promise<PromiseSettledResult<unknown>[]> {
  // `Promise.allSettled` wraps all items, so one certain wrapper decides for those that the schema would accept.
  const isWrapped = items.every(looksSettled) && (await Promise.all(items.map(isWrapper))).includes(true);

  async function isWrapper(item: PromiseSettledResult<unknown>): Promise<boolean> {
    return isError(isRejection(item) ? item.reason : item.value) || !(await isDeclared(schema, item));
  }

  async function judgeOne(returned: unknown): Promise<unknown> {
    const item: unknown = await returned;
    if (!looksSettled(item) || !(isWrapped || (await isWrapper(item)))) return await judge(item, schema);
    if (isRejection(item)) throw item.reason;
    return await judge(item.value, schema);
  }

  return await Promise.allSettled(Array.from(items, judgeOne));
}

async function judgeValue(returned: unknown, depth: number, onDoubt: OnDoubt): Promise<unknown> {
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
  const items = await Promise.allSettled(value.map((item) => judgeItem(item, depth - 1, onDoubt)));
  const results = items.map((item) => {
    if (item.status === "rejected") throw item.reason;
    return item.value;
  });
  return results.every((result, index) => Object.is(result, value[index])) ? value : results;
}

async function judgeItem(returned: unknown, depth: number, onDoubt: OnDoubt): Promise<unknown> {
  const item: unknown = await returned;
  if (isRejection(item) && !isError(item.reason)) onDoubt(item);
  if (!isFulfilment(item)) return await judgeValue(item, depth, onDoubt);
  await judgeValue(item.value, depth, onDoubt);
  return item;
}

/** Unlike `instanceof` alone, this knows the errors of another realm, such as those of Node.js in a Jest test. */
export function isError(value: unknown): boolean {
  return value instanceof Error || Error.isError(value) || isDeliberate(value);
}

/** A large result is mostly numbers, texts or rows, which need no promise each. */
function mayFail(item: unknown): boolean {
  if (!isObject(item)) return typeof item === "function";
  return kindOf(item) !== "Object" || "then" in item || isError(item) || looksSettled(item);
}
