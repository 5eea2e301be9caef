/**
 * Writes and reads JSON so that what is sent is what arrives.
 *
 * Beyond ±(2^53 − 1), plain digits are a `bigint`, and a `number` is written with an exponent. Each so keeps its type.
 */

import type { components } from "./api.js";
import type { Delivery } from "./types.js";
import { kindOf } from "./values.js";

const STRING = /"[^"\\]*(?:\\.[^"\\]*)*"/.source;
const STRING_OR_STRUCTURE = new RegExp(`${STRING}|[{}[\\],:]`, "g");
/** 2^53 has 16 digits. */
const MAY_HAVE_LARGE_INTEGER = /(?:^|[:,[\s])-?\d{16}/;
/** The fields of a delivery are inside the response, its list, and the delivery's own braces. */
const DELIVERY_DEPTH = 3;
/** The objects of other kinds, such as a Map or a Promise, keep their content where JSON does not look. */
const PLAIN_KINDS = ["Object", "Array", "String", "Number", "Boolean"];
const ENCODER = new TextEncoder();

/** Works like `JSON.stringify`, but writes a `bigint` as an integer, and throws for a value that would be lost. */
export function toJson(body: unknown, what?: string): string {
  const text = JSON.stringify(body, function (this: Record<string, unknown>, key, value: unknown) {
    const kind = key.isWellFormed() ? lossyKind(this[key], value) : "a name with half of a surrogate pair";
    if (kind) {
      const where = what ? `${JSON.stringify(key)} of ${what}` : JSON.stringify(key);
      throw new TypeError(`${where} is ${kind}, which JSON can't carry; convert it first`);
    }
    if (typeof value === "bigint") return JSON.rawJSON(String(value));
    const isLargeNumber = typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
    return isLargeNumber ? JSON.rawJSON(value.toExponential()) : value;
  });
  return text ?? "null";
}

/** Works like `JSON.parse`, but reads each large integer as a `bigint`. */
export function fromJson(text: string): unknown {
  return withExactIntegers(JSON.parse(text), text);
}

/** Returns the value of the text, with each large integer as a `bigint`. `parsed` is what `JSON.parse` has made of it. */
export function withExactIntegers(parsed: unknown, text: string): unknown {
  return MAY_HAVE_LARGE_INTEGER.test(text) ? parseExactly(text) : parsed;
}

/** Returns the length of the text in UTF-8. */
export function byteLength(text: string): number {
  return ENCODER.encode(text).length;
}

/** Returns the deliveries of a pull's response, which has this body and text. */
export function deliveriesOf<T>(body: unknown, text: string): Delivery<T>[] {
  let texts: string[] | undefined;
  return ((body as components["schemas"]["DeliveriesAnswer"] | undefined)?.deliveries ?? []).map((delivery, index) => {
    delivery.headers ??= {};
    (delivery as Delivery).jobId = delivery.headers["falconq-job-id"] ?? delivery.id;
    const uniqueKey = delivery.headers["falconq-unique-key"];
    if (uniqueKey !== undefined) (delivery as Delivery).uniqueKey = uniqueKey;
    const get = () => {
      texts ??= messageTexts(text);
      return texts[index];
    };
    return Object.defineProperty(delivery, "raw", { get }) as Delivery<T>;
  });
}

/** `value` is what the `toJSON` method of `original` returned, if it has one. */
function lossyKind(original: unknown, value: unknown): string | undefined {
  if (typeof value === "number") return Number.isFinite(value) ? undefined : String(value);
  if (typeof value === "string") return value.isWellFormed() ? undefined : "a string with half of a surrogate pair";
  if (typeof value === "function" || typeof value === "symbol") return `a ${typeof value}`;
  if (ArrayBuffer.isView(original)) return "binary data";
  if (value === null) return kindOf(original) === "Date" ? "an invalid date" : undefined;
  if (typeof value !== "object") return undefined;
  const kind = kindOf(value);
  // A class may name its own kind, and still keep its content in fields.
  const isPlain = PLAIN_KINDS.includes(kind) || (kind !== "Error" && Object.keys(value).length > 0);
  return isPlain ? undefined : `an instance of ${kind}`;
}

function parseExactly(text: string): unknown {
  return JSON.parse(text, (_, value: unknown, { source = "" }) =>
    typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? BigInt(source) : value,
  );
}

/** Returns the text of each delivery's `message`. */
function messageTexts(text: string): string[] {
  const texts: string[] = [];
  let depth = 0;
  let previous = "";
  let start: number | undefined;
  for (const { 0: token, index } of text.matchAll(STRING_OR_STRUCTURE)) {
    if (depth === DELIVERY_DEPTH && token === ":" && previous === '"message"') start = index + 1;
    if (depth === DELIVERY_DEPTH && start !== undefined && (token === "," || token === "}")) {
      texts.push(text.slice(start, index).trim());
      start = undefined;
    }
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    previous = token;
  }
  return texts;
}
