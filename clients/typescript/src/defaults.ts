/**
 * Finds the defaults that a schema declares and a value leaves out, and adds them to that value.
 *
 * A default that is not stored is drawn again at each delivery. A comparison can't show that, because a default such as
 * today's date has not changed yet. So the schema is asked: Zod and Valibot through their definitions, and any other
 * library, such as ArkType, through its JSON Schema.
 */

import { type Definition, definitionOf, partOf, wrappedFor } from "./definitions.js";
import { fromJson, toJson } from "./json.js";
import { describedDefaults } from "./json-schemas.js";
import { type Checking, outputOf, readStored, type StandardSchema } from "./schema.js";
import { copyOf, differences, isObject, isRecord, isTransparent, kindOf, ownField } from "./values.js";

const WITH_DEFINITIONS = ["zod", "valibot"];
/** The kinds of schema whose default also replaces `null`. Only Valibot's have one. */
const NULLABLES: unknown[] = ["nullable", "nullish"];
/** So many draws may be needed to see that a default is random, if it has only a few values. */
const DRAWS_MAX = 16;
const NESTING_MAX = 64;

/** A default that applies to a value. */
export interface Omitted {
  path: string[];
  /** The input that stands for the default at that place. It is undefined if there is none that JSON can carry. */
  input: unknown;
  /** Whether the default is known to come from a function, whose next value may differ. */
  isDrawn: boolean;
}

/** Returns the defaults that the schema uses for a value or for its JSON. Each comes before those inside it. */
export function* omittedDefaults(schema: StandardSchema, value: unknown): Checking<Omitted[]> {
  if (WITH_DEFINITIONS.includes(schema["~standard"].vendor ?? "")) return yield* search(schema, value, []);
  // A JSON Schema does not say which of its defaults are constants, but no constant of ArkType is an object.
  return describedDefaults(schema, value).map(({ path, drawn }) => ({
    path,
    input: storable(drawn),
    isDrawn: isObject(drawn) && !Array.isArray(drawn) && !isRecord(drawn) && !isEmpty(drawn),
  }));
}

/** Returns the input with its defaults, and the output for that. It returns nothing if they would change the meaning. */
export function* withDefaults(
  schema: StandardSchema,
  input: unknown,
  output: unknown,
): Checking<{ input: unknown; output: unknown } | undefined> {
  const omitted = (yield* omittedDefaults(schema, input)).filter((each) => each.input !== undefined);
  if (omitted.length === 0) return undefined;
  const root = { completed: copyOf(input) };
  for (const { path, input } of omitted) {
    const keys = ["completed", ...path];
    const holder = keys.slice(0, -1).reduce<unknown>(ownField, root);
    if (isObject(holder)) holder[keys.at(-1) as string] = copyOf(input);
  }
  const completedOutput = yield* outputOf(schema, copyOf(root.completed));
  // With a further field, another member of a union may fit. So the output may differ only where draws differ anyway.
  let changed = changedPlaces(output, completedOutput);
  for (let count = 0; count < DRAWS_MAX && changed.size > 0; count++) {
    changed = changed.difference(changedPlaces(output, yield* outputOf(schema, copyOf(input))));
  }
  return changed.size > 0 ? undefined : { input: root.completed, output: completedOutput };
}

function* search(schema: StandardSchema, value: unknown, path: string[]): Checking<Omitted[]> {
  if (!mayHaveDefaults(schema)) return [];
  const definition = definitionOf(schema);
  const { kind, stages, members, fields, ofEachItem } = definition;
  if (stages.length > 0) return yield* searchStages(stages, value, path);
  const isMissing = value === undefined ? kind !== "nullable" : value === null && NULLABLES.includes(kind);
  if (isMissing && declaresDefault(definition)) return yield* drawDefault(definition, path);
  // The libraries differ in whether an optional schema passes a missing value on to the default inside it.
  if (value == null && (yield* reading(schema, value))?.value === value) return [];

  const found: Omitted[][] = [];
  const chosen = members.length > 0 ? yield* chosenMember(definition, value) : [];
  for (const inner of [...chosen, ...wrappedFor(definition, value)]) found.push(yield* search(inner, value, path));
  if (!isObject(value)) return found.flat();
  for (const name of new Set([...fields.keys(), ...Object.keys(value)])) {
    const field = fields.get(name) ?? ofEachItem;
    if (field) found.push(yield* search(field, ownField(value, name), [...path, name]));
  }
  return found.flat();
}

function* searchStages(stages: StandardSchema[], value: unknown, path: string[]): Checking<Omitted[]> {
  const [first, ...later] = stages as [StandardSchema, ...StandardSchema[]];
  const found = yield* search(first, value, path);
  const passedOn = later.some((stage) => mayHaveDefaults(stage)) ? yield* reading(first, value) : undefined;
  if (!passedOn) return found;
  const foundLater = yield* searchStages(later, passedOn.value, path);
  // Once a stage has changed the value, a place in it is no place of the input.
  const isChanged = differences(value, passedOn.value).length > 0;
  return [...found, ...(isChanged ? foundLater.map((each) => ({ ...each, input: undefined })) : foundLater)];
}

function* chosenMember({ members, discriminator }: Definition, value: unknown): Checking<StandardSchema[]> {
  for (const member of members) {
    // The tag rules a member out much faster than the whole value does.
    const tag = definitionOf(member).fields.get(discriminator as string);
    if (tag && !(yield* reading(tag, ownField(value, discriminator as string)))) continue;
    if (yield* reading(member, value)) return [member];
  }
  return [];
}

function* drawDefault({ source, kind, wrapped }: Definition, path: string[]): Checking<Omitted[]> {
  const [inner] = wrapped as [StandardSchema];
  const getter = Object.getOwnPropertyDescriptor(source, "defaultValue")?.get;
  const declared = getter ?? partOf(source, "defaultValue") ?? partOf(source, "default");
  const drawn = yield* draw(declared);
  if (drawn === undefined) return [];
  let isFunction = typeof declared === "function";
  // All releases of Zod put a constant into a function too. Recent ones mark the others, and all return the same
  // object for a constant, except that Zod 4 copies arrays, plain objects, sets and maps.
  if (getter) isFunction = "~defaultFn" in getter || (drawn instanceof Date && drawn !== (yield* draw(declared)));
  else if (kind === "ZodDefault") isFunction = isObject(drawn) && drawn !== (yield* draw(declared));
  // An empty collection needs a function only so that it is not shared.
  const isDrawn = isFunction && !isEmpty(drawn);
  // Zod 4's `default` is an output. All others pass through the schema inside, which may have defaults too.
  if (kind === "default") return [{ path, input: yield* inputFor(inner, drawn), isDrawn }];
  const input = storable(drawn);
  const inside = yield* search(inner, drawn, path);
  return [{ path, input, isDrawn }, ...inside.map((each) => (input === undefined ? { ...each, input } : each))];
}

function* draw(declared: unknown): Checking<unknown> {
  const drawn: unknown = typeof declared === "function" ? declared() : declared;
  if (!(drawn instanceof Promise)) return drawn;
  return partOf(yield drawn.then((value) => ({ value })), "value");
}

/** Returns the output itself or its JSON, such as the text of a date, if the schema makes that output of it. */
function* inputFor(schema: StandardSchema, output: unknown): Checking<unknown> {
  for (const input of [storable(output), jsonOf(output)]) {
    try {
      if (differences(output, yield* outputOf(schema, copyOf(input))).length === 0) return input;
    } catch {
      // The schema refuses this form.
    }
  }
  return undefined;
}

/** Returns what the schema makes of a value or of its JSON, or nothing if it refuses that. */
function* reading(schema: StandardSchema, value: unknown): Checking<{ value: unknown } | undefined> {
  try {
    return { value: yield* readStored(schema, copyOf(value)) };
  } catch {
    return undefined;
  }
}

const knownToHaveDefaults = new WeakMap<StandardSchema, boolean>();

/** This spares most schemas the search. One that is lazy or contains itself counts as having defaults. */
function mayHaveDefaults(schema: StandardSchema, depth = NESTING_MAX): boolean {
  const known = knownToHaveDefaults.get(schema);
  if (known !== undefined || depth === 0) return known ?? true;
  knownToHaveDefaults.set(schema, true);
  const definition = definitionOf(schema);
  const { stages, members, wrapped, getter, fields, ofEachItem } = definition;
  const parts = [...stages, ...members, ...wrapped, ...fields.values(), ...(ofEachItem ? [ofEachItem] : [])];
  const hasOwn = getter !== undefined || declaresDefault(definition);
  const hasAny = hasOwn || parts.some((part) => mayHaveDefaults(part, depth - 1));
  knownToHaveDefaults.set(schema, hasAny);
  return hasAny;
}

function declaresDefault({ source, wrapped }: Definition): boolean {
  return wrapped.length === 1 && ("defaultValue" in Object(source) || partOf(source, "default") !== undefined);
}

function storable(value: unknown): unknown {
  return isTransparent(value) && jsonOf(value) !== undefined ? value : undefined;
}

function jsonOf(value: unknown): unknown {
  try {
    return partOf(fromJson(toJson({ value })), "value");
  } catch {
    return undefined;
  }
}

function isEmpty(value: unknown): boolean {
  if (["Map", "Set"].includes(kindOf(value))) return partOf(value, "size") === 0;
  return (Array.isArray(value) || isRecord(value)) && Object.keys(value).length === 0;
}

function changedPlaces(one: unknown, other: unknown): Set<string> {
  return new Set(differences(one, other).map(({ path }) => JSON.stringify(path)));
}
