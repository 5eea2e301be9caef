/** Compares and copies the values that programs give to queues, and that schemas make of them. */

export type Fields = Record<PropertyKey, unknown>;

/** A place at which two values differ. */
export interface Difference {
  path: string[];
  given: unknown;
  arrived: unknown;
}

/** Unlike `instanceof`, this works for the values of another realm, such as that of a Jest test. */
export function kindOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

export function isObject(value: unknown): value is Fields {
  return typeof value === "object" && value !== null;
}

/** Whether the value is nothing but its fields: a plain object, or an instance of a class without methods. */
export function isRecord(value: unknown): value is Fields {
  if (!isObject(value) || Object.prototype.toString.call(value) !== "[object Object]") return false;
  for (
    let type = Object.getPrototypeOf(value);
    type && Object.getPrototypeOf(type);
    type = Object.getPrototypeOf(type)
  ) {
    if (Reflect.ownKeys(type).some((name) => name !== "constructor")) return false;
  }
  return true;
}

/** Whether a comparison sees all of the value. An instance with methods may have private state. */
export function isTransparent(value: unknown): boolean {
  if (Array.isArray(value) || isRecord(value)) return Object.values(value).every(isTransparent);
  return !isObject(value) || kindOf(value) === "Date";
}

/** Returns a deep copy of arrays and records, which shares all other objects with the original. */
export function copyOf(value: unknown, copies = new Map<unknown, Fields>()): unknown {
  if (!Array.isArray(value) && !isRecord(value)) return value;
  if (copies.has(value)) return copies.get(value);
  const copy = Object.setPrototypeOf(Array.isArray(value) ? [...value] : { ...value }, Object.getPrototypeOf(value));
  copies.set(value, copy);
  for (const name of Object.keys(copy)) copy[name] = copyOf(copy[name], copies);
  return copy;
}

/** Returns the places at which the values differ. A field that is `undefined` equals one that is missing. */
export function differences(given: unknown, arrived: unknown): Difference[] {
  const found: Difference[] = [];
  const path: string[] = [];
  const ancestors = new Set<unknown>();

  function compare(one: unknown, other: unknown): void {
    if (one === other || Object.is(one, other) || ancestors.has(one)) return;
    // Only a schema can have made these, and it makes new ones each time.
    if (typeof one === "function" && typeof other === "function") return;
    if (!isObject(one) || !isObject(other) || !isSameShape(one, other)) {
      found.push({ path: [...path], given: one, arrived: other });
      return;
    }
    ancestors.add(one);
    for (const name of Object.keys(one)) compareField(name, one[name], ownField(other, name));
    for (const name of Object.keys(other)) if (!Object.hasOwn(one, name)) compareField(name, undefined, other[name]);
    if (!Array.isArray(one) && !isRecord(one)) compare(contentOf(one), contentOf(other));
    ancestors.delete(one);
  }

  function compareField(name: string, one: unknown, other: unknown): void {
    if (one === other) return;
    path.push(name);
    compare(one, other);
    path.pop();
  }

  compare(given, arrived);
  return found;
}

export function ownField(holder: unknown, name: PropertyKey): unknown {
  return isObject(holder) && Object.hasOwn(holder, name) ? holder[name] : undefined;
}

/** Returns the type of a value for an error, such as "a string" or "an instance of Date". */
export function typeText(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  if (Array.isArray(value)) return "an array";
  if (typeof value !== "object") return `a ${typeof value}`;
  const name = value.constructor?.name ?? kindOf(value);
  return isRecord(value) ? "a plain object" : `an instance of ${name}`;
}

function isSameShape(one: object, other: object): boolean {
  if (Array.isArray(one)) return Array.isArray(other) && one.length === other.length;
  if (isRecord(one)) return isRecord(other);
  return kindOf(one) === "Date" ? kindOf(other) === "Date" : one.constructor === other.constructor;
}

/** Returns what an object such as a Date, a Map or a URL keeps outside its fields. */
function contentOf(value: object): unknown {
  if (["Map", "Set"].includes(kindOf(value))) return Array.from(value as Iterable<unknown>);
  return "toJSON" in value && typeof value.toJSON === "function" ? value.toJSON() : String(value);
}
