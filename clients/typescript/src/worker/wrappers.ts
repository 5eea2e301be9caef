/**
 * Tells the wrappers of `Promise.allSettled` from an application's own results of the same shape.
 *
 * The verdict `{ status: "rejected", reason: "advertising" }` looks like a rejection, so only the queue's result schema
 * can tell. That it accepts the value is not enough, because `z.unknown()`, a record and an object that strips or keeps
 * unknown fields accept a real wrapper too. A schema declares the `reason` or `value` only if it treats that field
 * differently from one with an unknown name.
 *
 * If the schema declares a `reason` that is a text, a promise that rejects with a text gives exactly such a verdict, and
 * its job would be lost. So in a process with such a schema, `Promise.allSettled` notes the wrappers that it makes.
 */

import { awaiting, outputOf, type StandardSchema } from "../schema.js";
import { copyOf, isObject } from "../values.js";

/** So many levels of arrays are judged. An array may contain itself. */
export const DEPTH_MAX = 2;
const UNKNOWN_NAME = "falconqUnknownField";
const noted = new WeakSet<object>();
let isNoting = false;

/** Has `Promise.allSettled` note its wrappers from now on, if the schema could take a real rejection for a result. */
export async function noteWrappersFor(schema: StandardSchema): Promise<void> {
  const rejection = { status: "rejected", reason: "it has failed" };
  const isAmbiguous = (await isDeclared(schema, rejection)) || (await isDeclared(schema, [rejection]));
  if (!isAmbiguous || isNoting) return;
  isNoting = true;
  const note = (wrappers: object[]) => {
    for (const each of wrappers) noted.add(each);
  };
  const apply: ProxyHandler<typeof Promise.allSettled>["apply"] = (allSettled, self, given) => {
    const settling: Promise<object[]> = Reflect.apply(allSettled, self, given);
    settling.then(note, () => {}); // The caller gets the same promise, and handles its failure.
    return settling;
  };
  Reflect.set(Promise, "allSettled", new Proxy(Promise.allSettled, { apply }));
}

export function isRejection(value: unknown): value is PromiseRejectedResult {
  return isObject(value) && value.status === "rejected" && "reason" in value && Object.keys(value).length === 2;
}

export function isFulfilment(value: unknown): value is PromiseFulfilledResult<unknown> {
  return isObject(value) && value.status === "fulfilled" && "value" in value && Object.keys(value).length === 2;
}

export function looksSettled(value: unknown): value is PromiseSettledResult<unknown> {
  return isRejection(value) || isFulfilment(value);
}

/** Whether the schema accepts the result, and declares all that looks like a wrapper in it or in its arrays. */
export async function isDeclared(schema: StandardSchema | undefined, result: unknown): Promise<boolean> {
  if (!schema || !(await accepts(schema, result))) return false;
  // A result that fits inside a wrapper that also fits comes from `Promise.allSettled`.
  if (isFulfilment(result) && isObject(result.value) && (await accepts(schema, result.value))) return false;
  const wrappers = [result].flat(DEPTH_MAX + 1).filter(looksSettled);
  if (wrappers.some((each) => isRejection(each) && noted.has(each))) return false;
  for (const status of new Set(wrappers.map((each) => each.status))) {
    if (!(await declaresField(schema, result, status))) return false;
  }
  return true;
}

async function declaresField(schema: StandardSchema, result: unknown, status: string): Promise<boolean> {
  const name = status === "rejected" ? "reason" : "value";
  const acceptsWith = (fields: (held: unknown) => object) => {
    const change = (item: unknown) =>
      looksSettled(item) && item.status === status ? { status, ...fields(Reflect.get(item, name)) } : item;
    return accepts(schema, withItems(result, change));
  };
  const isRequired = !(await acceptsWith((held) => ({ [UNKNOWN_NAME]: held })));
  if (isRequired) return true;
  // An optional field shows itself by refusing a value of another type.
  const odd = Symbol();
  return (await acceptsWith(() => ({ [name]: odd }))) !== (await acceptsWith(() => ({ [UNKNOWN_NAME]: odd })));
}

function withItems(value: unknown, change: (item: unknown) => unknown, depth = DEPTH_MAX): unknown {
  return Array.isArray(value) && depth > 0 ? value.map((item) => withItems(item, change, depth - 1)) : change(value);
}

async function accepts(schema: StandardSchema, value: unknown): Promise<boolean> {
  try {
    await awaiting(outputOf(schema, copyOf(value)));
    return true;
  } catch {
    return false; // The schema refuses the value, or one of its transforms throws for it.
  }
}
