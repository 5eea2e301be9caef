/**
 * Finds a field that a union strips although it declares it.
 *
 * Zod's and Valibot's unions take the first member that accepts a value, and that member strips the fields that it does
 * not know. So a union of `{ id }` and `{ id, amount }` would turn a partial refund into a full one. This follows
 * the definitions of those two libraries, and passes over any other.
 */

import { definitionOf, wrappedFor } from "./definitions.js";
import { type Checking, Misfit, outputOf, placeOf, type StandardSchema } from "./schema.js";
import { copyOf, differences, isObject, ownField } from "./values.js";

/** Throws a `Misfit` if the output lacks a field of the input that another member of its union would have kept. */
export function* checkUnions(schema: StandardSchema, input: unknown, output: unknown): Checking<void> {
  if (strippedFields(input, output).length > 0) yield* check(schema, input, []);
}

function* check(schema: StandardSchema | undefined, input: unknown, path: string[]): Checking<void> {
  if (!schema || !isObject(input)) return;
  const definition = definitionOf(schema);
  const { stages, members, discriminator, fields, ofEachItem } = definition;
  let passedOn: unknown = input;
  for (const [index, stage] of stages.entries()) {
    yield* check(stage, passedOn, path);
    if (index === stages.length - 1) return;
    try {
      passedOn = yield* outputOf(stage, copyOf(passedOn));
    } catch {
      return; // A fallback has replaced the value.
    }
  }
  // The members of a discriminated union exclude each other, so only the one that fits needs a look.
  const member = yield* chosen(members, input, path, discriminator !== undefined);
  for (const inner of [member, ...wrappedFor(definition, input)]) yield* check(inner, input, path);
  for (const [name, value] of Object.entries(input))
    yield* check(fields.get(name) ?? ofEachItem, value, [...path, name]);
}

/** Returns the first member that accepts the input. Throws if a later one accepts it too, and keeps more of it. */
function* chosen(
  members: StandardSchema[],
  input: unknown,
  path: string[],
  isExclusive: boolean,
): Checking<StandardSchema | undefined> {
  let first: { member: StandardSchema; stripped: string[][] } | undefined;
  for (const member of members) {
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

function strippedFields(input: unknown, output: unknown): string[][] {
  return differences(input, output).flatMap(({ path, arrived }) => (arrived === undefined ? [path] : []));
}
