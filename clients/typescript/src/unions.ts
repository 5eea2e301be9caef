/**
 * Finds a field that a union strips although it declares it.
 *
 * Zod's and Valibot's unions take the first member that accepts a value, and that member strips the fields that it does
 * not know. So a union of `{ id }` and `{ id, amount }` would turn a partial refund into a full one. A Standard Schema
 * does not show its parts, so this follows the definitions of those two libraries, and passes over any other.
 */

import { type Checking, isSchema, Misfit, outputOf, placeOf, type StandardSchema } from "./schema.js";
import { copyOf, differences, isObject, ownField } from "./values.js";

/** The kinds of schema that take their first member that fits. Others have `options` too, such as an intersection. */
const UNIONS = ["union", "variant", "ZodUnion", "ZodDiscriminatedUnion"];
/** The properties of a definition that hold the schema of the same value, as in an optional field or a transform. */
const WRAPPED = ["innerType", "in", "schema", "wrapped", "left", "right"];
/** The properties that hold the schema of each item or field that has none of its own. */
const OF_EACH_ITEM = ["element", "type", "item", "valueType", "value", "catchall", "rest"];

/** Throws a `Misfit` if the output lacks a field of the input that another member of its union would have kept. */
export function* checkUnions(schema: StandardSchema, input: unknown, output: unknown): Checking<void> {
  if (strippedFields(input, output).length > 0) yield* check(schema, input, []);
}

function* check(schema: unknown, input: unknown, path: string[]): Checking<void> {
  if (!isSchema(schema) || !isObject(input)) return;
  const definition = partOf(partOf(schema, "_zod"), "def") ?? partOf(schema, "_def") ?? schema;
  const part = (name: string) => partOf(definition, name);
  const members = listOf(part("options"));
  // The members of a discriminated union exclude each other, so only the one that fits needs a look.
  const isExclusive = (part("discriminator") ?? part("key")) !== undefined;
  const isUnion = UNIONS.some((kind) => kind === (part("typeName") ?? part("type")));
  const applied = isUnion ? [yield* chosen(members, input, path, isExclusive)] : members;
  const wrapped = [...WRAPPED.map(part), called(part("getter"), input), ...untransformedSteps(part("pipe"))];
  for (const inner of [...applied, ...wrapped]) yield* check(inner, input, path);
  const first = part("in");
  if (isSchema(first)) yield* check(part("out"), yield* outputOf(first, copyOf(input)), path);
  const fields = called(part("shape"), input) ?? part("entries") ?? part("items");
  const ofEachItem = OF_EACH_ITEM.map(part).find(isSchema);
  for (const [name, value] of Object.entries(input)) {
    yield* check(ownField(fields, name) ?? ofEachItem, value, [...path, name]);
  }
}

/** Returns the first member that accepts the input. Throws if a later one accepts it too, and keeps more of it. */
function* chosen(members: unknown[], input: unknown, path: string[], isExclusive: boolean): Checking<unknown> {
  let first: { member: StandardSchema; stripped: string[][] } | undefined;
  for (const member of members.filter(isSchema)) {
    let output: unknown;
    try {
      output = yield* outputOf(member, copyOf(input));
    } catch {
      continue; // The member refuses the input, or its transform throws for a value that was meant for another.
    }
    const kept = first?.stripped.find((field) => field.reduce(ownField, output) !== undefined);
    if (kept) {
      const why = "an earlier member of its union accepts the value without it";
      throw new Misfit(
        `${placeOf([...path, ...kept])} would be lost, because ${why}; reorder the members, or tag them`,
      );
    }
    first ??= { member, stripped: strippedFields(input, output) };
    if (isExclusive || first.stripped.length === 0) break;
  }
  return first?.member;
}

/** Returns the later steps of a pipe of Valibot, as far as no step before them may have changed the value. */
function untransformedSteps(pipe: unknown): unknown[] {
  const steps = listOf(pipe).slice(1);
  const end = steps.findIndex((step) => partOf(step, "kind") === "transformation");
  return end === -1 ? steps : steps.slice(0, end);
}

function listOf(part: unknown): unknown[] {
  return Array.isArray(part) ? part : [];
}

function strippedFields(input: unknown, output: unknown): string[][] {
  return differences(input, output).flatMap(({ path, arrived }) => (arrived === undefined ? [path] : []));
}

function partOf(holder: unknown, name: string): unknown {
  return isObject(holder) ? holder[name] : undefined;
}

/** A lazy schema, and the shape of an object in Zod 3, are behind a function. Valibot passes it the input. */
function called(part: unknown, input: unknown): unknown {
  return typeof part === "function" ? part(input) : part;
}
