/** Turns arguments into the parts of a request, and refuses those that would silently mean something else. */

const NAME = /^\w[\w.-]*$/;
const VISIBLE_ASCII = /^[!-~]+$/;

/** Returns a topic's or consumer's name for a path. Escaping is not enough, because proxies resolve `%2F..%2F`. */
export function segment(name: string): string {
  if (typeof name === "string" && NAME.test(name)) return name;
  throw new TypeError(`${JSON.stringify(name)} is not a valid name; use letters, digits, "_", "." and "-"`);
}

/** Returns the value for a header. The error does not show it, because it may be a secret. */
export function headerValue(what: string, value: string): string {
  if (typeof value === "string" && VISIBLE_ASCII.test(value)) return value;
  throw new TypeError(`${what} must be a string of visible ASCII characters, without spaces or line breaks`);
}

/** Works like `JSON.stringify`, but throws for a value that would be lost, such as NaN or the entries of a Map. */
export function toJson(body: unknown): string {
  return JSON.stringify(body, function (this: Record<string, unknown>, key, value: unknown) {
    const kind = lossyKind(this[key], value);
    if (kind) throw new TypeError(`${JSON.stringify(key)} is ${kind}, which JSON can't carry; convert it first`);
    return value;
  });
}

/** `value` is what the `toJSON` method of `original` returned, if it has one. */
function lossyKind(original: unknown, value: unknown): string | undefined {
  if (typeof value === "number" && !Number.isFinite(value)) return String(value);
  if (typeof value === "function" || typeof value === "symbol") return `a ${typeof value}`;
  if (original instanceof Date && value === null) return "an invalid date";
  if (ArrayBuffer.isView(original)) return "binary data";
  const type = [Map, Set, Promise, Error, RegExp, ArrayBuffer, Blob].find((each) => value instanceof each);
  return type && `an instance of ${type.name}`;
}
