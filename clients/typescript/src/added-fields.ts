/**
 * Keeps the fields that a schema adds without declaring a default, as in `dueDay: due_day ?? today()`.
 *
 * No definition lists such a value, and some libraries list no defaults at all. So each field that only the output has is
 * offered to the schema under the names that it may have in the input, and is stored if the schema reads it.
 */

import { fromJson, toJson } from "./json.js";
import { type Fields, isObject, isTransparent, kindOf, ownField } from "./values.js";

/** A field of the output that the input lacks. */
export interface Added {
  /** The place of the field's object in the input. */
  path: string[];
  /** The names that the field may have in the input. */
  names: string[];
  value: unknown;
  /** Whether the input has this value under these names. A form must not lack a given field that the schema reads. */
  isGiven: boolean;
}

/** An added field that the schema has read. */
export interface Default {
  path: string[];
  name: string;
  json: string;
  isGiven: boolean;
}

export function addedFields(input: unknown, output: unknown): Added[] {
  const found: Added[] = [];
  const path: string[] = [];
  const ancestors = new Set<unknown>();
  const knownSpellings = new Map<string, string[]>();

  function search(given: unknown, made: unknown): void {
    if (!isObject(given) || !isObject(made) || ancestors.has(made)) return;
    ancestors.add(made);
    /** The names that only the input has, by their values. */
    let droppedNames: Map<unknown, string[]> | undefined;
    for (const name of Object.keys(made)) {
      const value = made[name];
      if (ownField(given, name) !== undefined) {
        searchField(given, name, value);
      } else if (value !== undefined && !Array.isArray(given)) {
        const names = knownSpellings.getOrInsertComputed(name, spellings);
        const givenName = names.find((each) => ownField(given, each) !== undefined);
        if (givenName !== undefined) searchField(given, givenName, value);
        else if (isTransparent(value)) found.push({ path: [...path], names, value, isGiven: false });
        droppedNames ??= Map.groupBy(
          Object.keys(given).filter((each) => !(each in made)),
          (each) => identityOf(given[each]),
        );
        const sources = droppedNames.get(identityOf(value));
        droppedNames.delete(identityOf(value));
        if (sources) found.push({ path: [...path], names: sources, value, isGiven: true });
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
  for (const { path, names, value, isGiven } of added) {
    const holder = path.reduce(ownField, stored);
    if (!isObject(holder)) continue;
    for (const name of names) {
      if (name in holder) continue;
      const get = () => {
        const json = toJson(value);
        defaults.push({ path, name, json, isGiven });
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
export function withFields(stored: unknown, defaults: Default[]): unknown {
  for (const { path, name, json } of defaults) {
    const holder = path.reduce(ownField, stored) as Fields;
    holder[name] = fromJson(json);
  }
  return stored;
}

/** A schema copies a `Date`, so two of them count as the same value if their texts are. */
function identityOf(value: unknown): unknown {
  return kindOf(value) === "Date" ? (value as Date).toJSON() : value;
}

/** Returns the name itself, in snake case, and in camel case. */
function spellings(name: string): string[] {
  const snake = name.replace(/(?<=[a-z\d])[A-Z]+/g, (letters) => `_${letters.toLowerCase()}`);
  const camel = name.replace(/(?<=[a-z\d])_([a-z])/g, (_, letter: string) => letter.toUpperCase());
  return [...new Set([name, snake, camel])];
}
