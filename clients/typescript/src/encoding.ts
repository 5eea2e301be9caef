/** Turns arguments into the parts of a request, and refuses those that would silently mean something else. */

import { inMilliseconds } from "./durations.js";

const KEYS = ["partitionKey", "uniqueKey"];

const NAME = /^\w[\w.-]*$/;
const MESSAGE_ID = /^\d+\.\d+$/;
const VISIBLE_ASCII = /^[!-~]+$/;

/** Returns the name of a topic, consumer or schedule for a path. Escaping is not enough, because proxies resolve `%2F..%2F`. */
export function segment(name: string): string {
  if (typeof name === "string" && NAME.test(name)) return name;
  if (typeof name === "object" && name !== null) {
    throw new TypeError("a name must be a string, not an object; for a queue, pass its name, as in EMAILS.name");
  }
  throw new TypeError(`${JSON.stringify(name)} is not a valid name; use letters, digits, "_", "." and "-"`);
}

/** Returns a job's id. A number is refused, because 52.10 would name the job 52.1. */
export function jobId(id: string): string {
  if (typeof id === "string" && MESSAGE_ID.test(id)) return id;
  const shown = typeof id === "string" ? JSON.stringify(id) : `a value of type ${typeof id}`;
  throw new TypeError(`${shown} is not the id of a job; use the string that its publish returned, such as "52.0"`);
}

/** Returns the text of a key that names a flow. Anything else is refused, since `undefined` would become a key too. */
export function keyText(what: string, key: string | number | bigint): string {
  if ((typeof key === "string" && key !== "") || typeof key === "bigint" || Number.isSafeInteger(key)) return `${key}`;
  throw new TypeError(`${what} must be an integer or a string that is not empty`);
}

/** Returns the query of a URL with its question mark. Undefined values are left out. */
export function query(parameters: Record<string, string | number | undefined>): string {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return `?${given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&")}`;
}

/** Returns the value for a header. The error does not show it, because it may be a secret. */
export function headerValue(what: string, value: string): string {
  if (typeof value === "string" && VISIBLE_ASCII.test(value)) return value;
  throw new TypeError(`${what} must be a string of visible ASCII characters, without spaces or line breaks`);
}

/** Returns a message's fields as nodes read them. As in Python, a key that is an integer stands for its text. */
export function messageFields<T>(given: T): T {
  let fields = inMilliseconds(given);
  for (const name of KEYS) {
    const key = (fields as Record<string, unknown> | undefined)?.[name];
    if (typeof key === "bigint" || Number.isSafeInteger(key)) fields = { ...fields, [name]: String(key) };
  }
  return fields;
}
