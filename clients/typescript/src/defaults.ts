/**
 * Stores the defaults that a schema has drawn, also if it renames its fields.
 *
 * A default that is not stored is drawn again at each delivery. A comparison can't show that, because a default such as
 * today's date has not changed yet. A Standard Schema does not list its defaults either. So each field that only the
 * output has is offered to the schema under the names that it may have in the input, and is stored if the schema reads it.
 */

import { fromJson, toJson } from "./json.js";
import { type Fields, isObject, isTransparent, ownField } from "./values.js";

/** A field of the output that the input lacks. */
export interface Added {
  /** The place of the field's object in the input. */
  path: string[];
  /** The names that the field may have in the input. */
  names: string[];
  value: unknown;
}

/** An added field that the schema has read. */
export interface Default {
  path: string[];
  name: string;
  json: string;
}

export function addedFields(input: unknown, output: unknown): Added[] {
  const found: Added[] = [];
  const path: string[] = [];
  const ancestors = new Set<unknown>();
  const knownSpellings = new Map<string, string[]>();

  function search(given: unknown, made: unknown): void {
    if (!isObject(given) || !isObject(made) || ancestors.has(made)) return;
    ancestors.add(made);
    for (const name of Object.keys(made)) {
      const value = made[name];
      if (ownField(given, name) !== undefined) {
        searchField(given, name, value);
      } else if (value !== undefined && !Array.isArray(given)) {
        const names = knownSpellings.getOrInsertComputed(name, spellings);
        const givenName = names.find((each) => ownField(given, each) !== undefined);
        if (givenName !== undefined) searchField(given, givenName, value);
        else if (isTransparent(value)) found.push({ path: [...path], names, value });
      }
    }
    ancestors.delete(made);
  }

  function searchField(given: Fields, name: string, value: unknown): void {
    path.push(name);
    search(given[name], value);
    path.pop();
  }

  search(input, output);
  return found;
}

/** Lets a schema find the added fields in a JSON value. The returned list gets each one that the schema reads. */
export function offer(added: Added[], stored: unknown): Default[] {
  const defaults: Default[] = [];
  for (const { path, names, value } of added) {
    const holder = path.reduce(ownField, stored);
    if (!isObject(holder)) continue;
    for (const name of names) {
      if (name in holder) continue;
      const get = () => {
        const json = toJson(value);
        defaults.push({ path, name, json });
        Object.defineProperty(holder, name, { value: fromJson(json), writable: true });
        return holder[name];
      };
      // It is not enumerable, so a strict object does not refuse it, and a loose one does not keep it.
      Object.defineProperty(holder, name, { get, configurable: true });
    }
  }
  return defaults;
}

/** Adds the defaults to a JSON value, and returns it. */
export function withDefaults(stored: unknown, defaults: Default[]): unknown {
  for (const { path, name, json } of defaults) {
    const holder = path.reduce(ownField, stored) as Fields;
    holder[name] = fromJson(json);
  }
  return stored;
}

/** Returns the name itself, in snake case, and in camel case. */
function spellings(name: string): string[] {
  const snake = name.replace(/(?<=[a-z\d])[A-Z]+/g, (letters) => `_${letters.toLowerCase()}`);
  const camel = name.replace(/(?<=[a-z\d])_([a-z])/g, (_, letter: string) => letter.toUpperCase());
  return [...new Set([name, snake, camel])];
}
