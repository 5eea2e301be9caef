/** Reads a schema's defaults from its Standard JSON Schema (standardschema.dev/json-schema), as ArkType has one. */

import type { StandardSchema } from "./schema.js";
import { type Fields, isObject, isRecord, kindOf, ownField } from "./values.js";

/** Without these options, ArkType leaves out a default that is no JSON, such as a `Date`, or throws for it. */
const OPTIONS = {
  target: "draft-2020-12",
  libraryOptions: { fallback: { default: ({ base }: Fields) => base, defaultValue: ({ value }: Fields) => value } },
};

/** The keys that lead to a part of a value or of a JSON Schema. */
type Path = string[];

const descriptions = new WeakMap<StandardSchema, unknown>();

/** Returns the places at which the value leaves out a default, each with a draw of its own. */
export function describedDefaults(schema: StandardSchema, value: unknown): { path: Path; drawn: unknown }[] {
  const description = descriptions.getOrInsertComputed(schema, describe);
  const found: { path: Path; drawn: unknown }[] = [];

  function search(at: Path, given: unknown, path: Path): void {
    const part = partAt(description, at);
    if (given === undefined && "default" in part) {
      // Each description draws each default once, and two items of an array must not share a random id.
      const drawn = partAt(describe(schema), at).default;
      found.push({ path, drawn });
      if (isObject(drawn)) search(at, drawn, path);
      return;
    }
    const members = [...listedIn(part, "oneOf", at), ...listedIn(part, "anyOf", at)];
    const chosen = members.filter((member) => fits(description, member, given)).slice(0, 1);
    for (const inner of [...referredBy(part), ...listedIn(part, "allOf", at), ...chosen]) search(inner, given, path);
    for (const [name, inner] of fieldsOf(part, given, at)) search(inner, ownField(given, name), [...path, name]);
  }

  if (description) search([], value, []);
  return found;
}

function describe(schema: StandardSchema): unknown {
  try {
    const { jsonSchema } = schema["~standard"] as { jsonSchema?: { input(options: object): unknown } };
    return jsonSchema?.input(OPTIONS);
  } catch {
    return undefined; // The schema has a part that JSON Schema can't express.
  }
}

/** This tells the members of a union apart by types, tags and required fields, and ignores other constraints. */
function fits(description: unknown, at: Path, value: unknown): boolean {
  const part = partAt(description, at);
  const allowed = "const" in part ? [part.const] : part.enum;
  if (Array.isArray(allowed) && !isObject(value) && !allowed.includes(value)) return false;
  if (part.type && ![part.type].flat().some((type) => hasType(value, type))) return false;
  if (Array.isArray(part.required) && part.required.some((name) => ownField(value, name) === undefined)) return false;
  const members = [...listedIn(part, "oneOf", at), ...listedIn(part, "anyOf", at)];
  if (members.length > 0 && !members.some((member) => fits(description, member, value))) return false;
  const given = fieldsOf(part, value, at).filter(([name]) => ownField(value, name) !== undefined);
  return (
    [...referredBy(part), ...listedIn(part, "allOf", at)].every((inner) => fits(description, inner, value)) &&
    given.every(([name, inner]) => fits(description, inner, ownField(value, name)))
  );
}

function hasType(value: unknown, type: unknown): boolean {
  return type === "integer" ? Number.isInteger(value) : type === kindOf(value).toLowerCase();
}

/** Returns the names of the declared and the given fields or items of a value, each with the path of its schema. */
function fieldsOf(part: Fields, value: unknown, at: Path): [string, Path][] {
  if (!isObject(value)) return [];
  const [own, others] = Array.isArray(value) ? ["prefixItems", "items"] : ["properties", "additionalProperties"];
  const declared = new Set(Object.keys(Object(part[own])));
  const names = isRecord(part[others]) ? declared.union(new Set(Object.keys(value))) : declared;
  return Array.from(names, (name) => [name, declared.has(name) ? [...at, own, name] : [...at, others]]);
}

function listedIn(part: Fields, keyword: string, at: Path): Path[] {
  return Object.keys(Object(part[keyword])).map((index) => [...at, keyword, index]);
}

function referredBy({ $ref }: Fields): Path[] {
  if (typeof $ref !== "string" || !/^#(\/|$)/.test($ref)) return [];
  const keys = decodeURIComponent($ref).split("/").slice(1);
  return [keys.map((key) => key.replaceAll("~1", "/").replaceAll("~0", "~"))];
}

function partAt(description: unknown, at: Path): Fields {
  const part = at.reduce(ownField, description);
  return isObject(part) ? part : {};
}
