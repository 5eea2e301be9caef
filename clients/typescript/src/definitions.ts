/**
 * Reads the definitions of the schemas of Zod 4, Zod Mini, Zod 3 and Valibot.
 *
 * A Standard Schema does not show its parts. Of these libraries, only Zod 4 has a JSON Schema of its own, and that leaves
 * out a default that follows a transform. The definition of any other library's schema appears to have no parts.
 */

import { isSchema, type StandardSchema } from "./schema.js";
import { isObject } from "./values.js";

/** The kinds of schema that take their first member that fits. Others have `options` too, such as an intersection. */
const UNIONS = ["union", "variant", "ZodUnion", "ZodDiscriminatedUnion"];
/** The properties that hold a schema of the same value, as in an optional field or an intersection. */
const WRAPPED = ["innerType", "wrapped", "left", "right"];
/** The properties that hold the schema of each item or field that has none of its own. */
const OF_EACH_ITEM = ["element", "type", "item", "valueType", "value", "catchall", "rest"];

export interface Definition {
  /** The library's own object. */
  source: unknown;
  /** The library's name for the kind of schema, such as `optional` or `ZodOptional`. */
  kind: unknown;
  /** The schemas that each get the output of the one before, as in a pipe. A schema that has these has no other parts. */
  stages: StandardSchema[];
  /** The members of a union, of which the first that fits applies. */
  members: StandardSchema[];
  /** The field by which the members exclude each other, if there is one. */
  discriminator: unknown;
  /** The schemas that all apply to the same value. */
  wrapped: StandardSchema[];
  /** Returns the schema for which a lazy one stands. Valibot passes it the input. */
  getter: ((input: unknown) => unknown) | undefined;
  /** The schemas of an object's fields, or of a tuple's items. */
  fields: Map<string, StandardSchema>;
  ofEachItem: StandardSchema | undefined;
}

const definitions = new WeakMap<StandardSchema, Definition>();

export function definitionOf(schema: StandardSchema): Definition {
  return definitions.getOrInsertComputed(schema, read);
}

/** Returns the schemas that all apply to this input in place of the defined one. */
export function wrappedFor({ wrapped, getter }: Definition, input: unknown): StandardSchema[] {
  return getter ? [getter(input)].filter(isSchema) : wrapped;
}

export function partOf(holder: unknown, name: string): unknown {
  return isObject(holder) ? holder[name] : undefined;
}

function read(schema: StandardSchema): Definition {
  const whole = partOf(partOf(schema, "_zod"), "def") ?? partOf(schema, "_def") ?? schema;
  const stages = stagesOf(whole);
  // A pipe of Valibot also has a copy of all properties of its first stage.
  const source = stages.length > 0 ? undefined : whole;
  const part = (name: string) => partOf(source, name);
  const kind = part("typeName") ?? part("type");
  const isUnion = UNIONS.some((each) => each === kind);
  const options = listOf(part("options")).filter(isSchema);
  const getter = part("getter");
  const shape = part("shape");
  const fields = (typeof shape === "function" ? shape() : shape) ?? part("entries") ?? part("items") ?? {};
  return {
    source,
    kind,
    stages,
    members: isUnion ? options : [],
    discriminator: part("discriminator") ?? part("key"),
    wrapped: [...(isUnion ? [] : options), ...WRAPPED.map(part).filter(isSchema)],
    getter: typeof getter === "function" ? (input) => getter(input) : undefined,
    fields: new Map(Object.entries(fields).flatMap(([name, field]) => (isSchema(field) ? [[name, field]] : []))),
    ofEachItem: OF_EACH_ITEM.map(part).find(isSchema),
  };
}

function stagesOf(source: unknown): StandardSchema[] {
  const part = (name: string) => partOf(source, name);
  if (Array.isArray(part("pipe"))) return listOf(part("pipe")).flatMap(stageOfValibot);
  if (part("typeName") === "ZodBranded") return [part("type")].filter(isSchema);
  // A codec of Zod 4 has a function between its two schemas, and a `preprocess` of Zod 3 has one before its schema.
  if (isSchema(part("in"))) return [part("in"), stageOfFunction(part("transform")), part("out")].filter(isSchema);
  const effect = part("effect");
  const preprocess = partOf(effect, "type") === "preprocess" ? partOf(effect, "transform") : undefined;
  return [stageOfFunction(preprocess), part("schema")].filter(isSchema);
}

function stageOfFunction(transform: unknown): StandardSchema | undefined {
  if (typeof transform !== "function") return undefined;
  const validate = (value: unknown) => {
    const made: unknown = transform(value, { value, issues: [], path: [], addIssue() {} });
    return made instanceof Promise ? made.then((later) => ({ value: later })) : { value: made };
  };
  return { "~standard": { validate } };
}

/** A step that only validates or describes leaves the value as it is, so it is no stage. */
function stageOfValibot(step: unknown): StandardSchema[] {
  if (isSchema(step)) return [step];
  if (partOf(step, "kind") !== "transformation") return [];
  const action = step as { "~run"(dataset: object, config: object): { value: unknown } };
  return [{ "~standard": { validate: (value) => action["~run"]({ value, typed: true }, {}) } }];
}

function listOf(part: unknown): unknown[] {
  return Array.isArray(part) ? part : [];
}
