/**
 * Decides what a queue stores for a message or a result, so that its reader gets the same value.
 *
 * The value is the schema's output, or without a schema what the program gave. A form of it is encoded, read as a worker
 * reads it, and compared with the value. The first form that arrives equal is stored:
 *
 * 1. The output itself. It lacks undeclared fields, and has its defaults, so a random id is drawn only once.
 * 2. The output's fields with the input's values, for a schema that converts a field, such as euros to cents.
 * 3. The fields of the input that the schema reads, for a schema that gives the whole another shape.
 *
 * A form must also hold the defaults that the schema uses for it. If none does, the input gets them, as `defaults.ts`
 * explains, and the forms are tried again. Only a default that is not known to be drawn by a function may stay out.
 *
 * If no form arrives equal, the value is refused. So is one of which a union has stripped a field that it declares.
 */

import { type Added, addedFields, offer, withFields } from "./added-fields.js";
import { omittedDefaults, withDefaults } from "./defaults.js";
import { fromJson, toJson } from "./json.js";
import { type Checking, Misfit, outputOf, placeOf, readStored, type StandardSchema } from "./schema.js";
import { checkUnions } from "./unions.js";
import {
  copyOf,
  type Difference,
  differences,
  type Fields,
  isObject,
  isRecord,
  isTransparent,
  ownField,
  typeText,
} from "./values.js";

export interface RoundTrip {
  /** The JSON value to send. It shares nothing with what the program gave. */
  stored: unknown;
  /** What the reader will get. Without a schema, that is `stored` itself, so it must not be changed. */
  arrived: unknown;
}

/** What the reader must get, and the schema with which it reads. */
interface Goal {
  value: unknown;
  schema: StandardSchema | undefined;
  /** Whether the program gave `undefined`, as a handler that returns nothing does. */
  isNothing: boolean;
  /** Whether a form may leave out a default that could be stored, unless that is drawn. */
  mayOmitConstants?: boolean;
}

/** Throws a `Misfit` if the schema refuses the value, if JSON can't carry it, or if its reader would get another. */
export function* roundTrip(given: unknown, schema: StandardSchema | undefined): Checking<RoundTrip> {
  const isNothing = given === undefined;
  if (!schema) return yield* compared(given, { value: given, schema, isNothing }, []);
  // The caller may change its object while an asynchronous schema runs, and a schema may change its input.
  const input = copyOf(given);
  const output = yield* outputOf(schema, copyOf(given));
  yield* checkUnions(schema, input, output);

  const goal = { value: output, schema, isNothing };
  try {
    return yield* formWithAddedFields(input, goal);
  } catch {
    // The schema renames or converts a default, or the value can't arrive.
  }
  try {
    const completed = yield* withDefaults(schema, input, output);
    if (completed) return yield* formWithAddedFields(completed.input, { ...goal, value: completed.output });
  } catch {
    // A default can't be stored, or the value can't arrive. The last try tells which.
  }
  return yield* formWithAddedFields(input, { ...goal, mayOmitConstants: true });
}

function* formWithAddedFields(input: unknown, goal: Goal & { schema: StandardSchema }): Checking<RoundTrip> {
  const added = addedFields(input, goal.value);
  try {
    if (added.length > 0) return yield* firstEqualForm(input, goal, added);
  } catch {
    // The schema converts a default, or the value can't arrive.
  }
  return yield* firstEqualForm(input, goal, []);
}

function* firstEqualForm(input: unknown, goal: Goal & { schema: StandardSchema }, added: Added[]): Checking<RoundTrip> {
  const { value: output, schema } = goal;
  try {
    if (isTransparent(output)) return yield* compared(output, goal, added);
  } catch {
    // The schema converts its input, or the value can't arrive. The last form tells which.
  }
  const declared = yield* fieldsThatAreRead(input, output, schema);
  for (const mayBeRenamed of [false, true]) {
    try {
      return yield* compared(inShapeOf(output, declared, mayBeRenamed), goal, added);
    } catch {
      // The schema does not take its input in the shape of its output.
    }
  }
  return yield* compared(declared, goal, added);
}

/** Returns the form as it is stored and as it arrives, and throws a `Misfit` unless that is the goal's value. */
function* compared(form: unknown, goal: Goal, added: Added[]): Checking<RoundTrip> {
  const { value, schema, isNothing } = goal;
  const text = encoded(form);
  const read = fromJson(text);
  const defaults = offer(added, read);
  const arrived = schema ? yield* readBack(schema, read) : read;
  // The schema may make up an equal value for a missing field today, and another one tomorrow.
  if (defaults.some(({ isGiven }) => isGiven)) throw new Misfit("a given field would not be stored");
  // A reader gets these defaults as plain fields, which a schema may treat differently.
  if (defaults.length > 0) return yield* compared(withFields(fromJson(text), defaults), goal, []);
  if (schema) yield* checkDefaults(schema, isNothing ? (fromJson(text) ?? undefined) : fromJson(text), goal);
  // A handler that returns nothing has the result null, unless its schema wants `undefined`.
  const [difference] = isNothing ? differences(value ?? null, arrived ?? null) : differences(value, arrived);
  if (difference) throw new Misfit(differenceText(difference, schema !== undefined));
  return { stored: schema ? fromJson(text) : read, arrived }; // A schema may have changed what it has read.
}

/** Throws a `Misfit` if each reader of the JSON would draw a default for itself. */
function* checkDefaults(schema: StandardSchema, stored: unknown, { mayOmitConstants }: Goal): Checking<void> {
  for (const { path, input, isDrawn } of yield* omittedDefaults(schema, stored)) {
    if (!isDrawn && (mayOmitConstants || input === undefined)) continue;
    const what = `the default of ${placeOf(path) || "the value"} can't be stored, so each reader would draw it again`;
    throw new Misfit(`${what}; pass the field yourself, or declare its default as a constant or before any transform`);
  }
}

/** The wrapper gives the value a name in the errors of `toJson`. */
function encoded(value: unknown): string {
  try {
    return toJson({ value: value ?? null }).slice('{"value":'.length, -1);
  } catch (error) {
    throw error instanceof TypeError ? new Misfit(error.message) : error;
  }
}

/** The caller has never seen the JSON that these issues are about, so the error says where they come from. */
function* readBack(schema: StandardSchema, stored: unknown): Checking<unknown> {
  try {
    return yield* readStored(schema, stored);
  } catch (error) {
    if (!(error instanceof Misfit)) throw error;
    const why = "the schema accepts the value, but not its JSON";
    throw new Misfit(`${why}: ${error.message}`, `${why}: ${error.summary}`);
  }
}

function differenceText({ path, given, arrived }: Difference, hasSchema: boolean): string {
  const [place, before, after] = [placeOf(path) || "the value", typeText(given), typeText(arrived)];
  if (before === after) return `${place} would arrive with another value`;
  const advice = hasSchema ? "declare its exact type in the schema" : "give the queue a schema";
  return `${place} is ${before}, but would arrive as ${after}; convert it first, or ${advice}`;
}

/** Returns the input's JSON without undeclared fields. A Standard Schema can't list its fields, but it reads only those. */
function* fieldsThatAreRead(input: unknown, output: unknown, schema: StandardSchema): Checking<unknown> {
  const unread = new Map<Fields, Set<string>>();

  function watched(value: unknown): unknown {
    if (Array.isArray(value)) return value.map(watched);
    if (!isObject(value)) return value;
    const names = new Set(Object.keys(value));
    const watcher = {};
    unread.set(value, names);
    for (const name of names) {
      let field = watched(value[name]);
      const get = () => {
        names.delete(name);
        return field;
      };
      const set = (changed: unknown) => {
        field = changed;
      };
      Object.defineProperty(watcher, name, { get, set, enumerable: true, configurable: true });
    }
    return watcher;
  }

  const json = fromJson(encoded(input));
  // The comparison reads the parts that the schema passes on unseen, as `z.unknown()` does.
  differences(output, yield* readBack(schema, watched(json)));
  for (const [holder, names] of unread) for (const name of names) delete holder[name];
  return json;
}

/**
 * Returns the output with the input's value wherever the input has one, so that only its defaults remain.
 * With `mayBeRenamed`, an object of the input stays whole if the output lacks one of its fields.
 */
function inShapeOf(output: unknown, input: unknown, mayBeRenamed: boolean): unknown {
  if (input === undefined) return isTransparent(output) ? output : undefined;
  const inner = (name: string | number) => inShapeOf(ownField(output, name), ownField(input, name), mayBeRenamed);
  if (Array.isArray(output) && Array.isArray(input)) return input.map((_, index) => inner(index));
  if (!isRecord(output) || !isRecord(input)) return input;
  if (mayBeRenamed && Object.keys(input).some((name) => !Object.hasOwn(output, name))) return input;
  return Object.fromEntries(Object.keys(output).map((name) => [name, inner(name)]));
}
