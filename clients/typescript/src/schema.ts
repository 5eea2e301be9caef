/** Checks values with a Standard Schema (standardschema.dev), which Zod, Valibot, ArkType and others implement. */

import { describe } from "./errors.js";
import { type Fields, isObject, ownField } from "./values.js";

/** A reason names at most this many issues. */
const ISSUES_MAX = 10;
const REASON_CHARS_MAX = 1000;
const NAME_CHARS_MAX = 64;
const UNPRINTABLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]+/gu;

/** The part of the Standard Schema interface that a queue uses. A schema of Zod, Valibot or ArkType fits it. */
export interface StandardSchema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly vendor?: string;
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

type Validation<T> = { readonly value: T; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

export function isSchema(value: unknown): value is StandardSchema {
  return "~standard" in Object(value);
}

/** A value does not fit its queue. Both texts are single lines of a bounded length, whatever a publisher has sent. */
export class Misfit extends Error {
  override name = "Misfit";
  readonly #summary: string;

  constructor(reason: string, summary = reason) {
    super(printable(reason));
    this.#summary = printable(summary);
  }

  /** The text for a log. Unlike the message, which some libraries fill with their input, it quotes no value. */
  get summary(): string {
    return this.#summary;
  }

  /** A handler can throw any value, and `instanceof` itself throws for a revoked proxy. */
  static is(error: unknown): error is Misfit {
    return isObject(error) && #summary in error;
  }
}

/** Work that yields the promises of an asynchronous schema, so that callers who can wait and who can't share it. */
export type Checking<T> = Generator<Promise<Validation<unknown>>, T, Validation<unknown>>;

/** Does the work, and returns a promise only if the schema makes it wait. */
export function awaiting<T>(work: Checking<T>, step = work.next()): T | Promise<T> {
  if (step.done) return step.value;
  return step.value.then(
    (validation) => awaiting(work, work.next(validation)),
    (error) => awaiting(work, work.throw(error)),
  );
}

/** Does the work without waiting, and throws if it needs an asynchronous validation. */
export function atOnce<T>(work: Checking<T>): T {
  let step = work.next();
  while (!step.done) {
    step.value.catch(() => {});
    // Zod also returns a promise if a transform throws.
    const why = "the schema is asynchronous or has thrown, and forward, setFinalJob and outboxRow can't wait for it";
    step = work.throw(new TypeError(`${why}; move asynchronous checks into the handler`));
  }
  return step.value;
}

/** Returns what the schema makes of a program's value, or throws a `Misfit`. */
export function* outputOf(schema: StandardSchema, value: unknown): Checking<unknown> {
  const validation = yield* validated(schema, value);
  if (validation.issues) throw misfitOf(validation.issues);
  return validation.value;
}

/**
 * Returns what the schema makes of a JSON value, which this may change, or throws a `Misfit`.
 *
 * JSON has one type of number, no dates and no `undefined`. So where the schema refuses a value, it is offered the
 * other one that is written in the same way. That is how `z.bigint()`, `z.date()` and `z.void()` get theirs.
 */
export function* readStored(schema: StandardSchema, stored: unknown): Checking<unknown> {
  const first = yield* validated(schema, stored);
  if (!first.issues) return first.value;
  const root = { stored };
  const changes = Array.from(first.issues, (issue) => changeAt(root, ["stored", ...keysOf(issue)]));
  const possible = changes.filter((change) => change !== undefined);
  if (possible.length === 0 && stored !== null) throw misfitOf(first.issues);
  for (const { holder, key, value } of possible) holder[key] = value;
  const second = yield* validated(schema, root.stored ?? undefined);
  if (!second.issues) return second.value;
  // An issue that the change has solved is no fault of the value.
  const left = new Set(Array.from(second.issues, (issue) => placeOf(keysOf(issue))));
  const lasting = Array.from(first.issues).filter((issue) => left.has(placeOf(keysOf(issue))));
  throw misfitOf(lasting.length > 0 ? lasting : second.issues);
}

/** Returns the `Misfit` for what a check has thrown. The error of a transform may quote its input too. */
export function asMisfit(error: unknown): Misfit {
  if (error instanceof Misfit) return error;
  return new Misfit(describe(error), `the check threw ${error instanceof Error ? error.name : "a value"}`);
}

/** Returns a path as text, such as `items.0.price`. */
export function placeOf(keys: readonly PropertyKey[]): string {
  return keys.map((key) => String(key).slice(0, NAME_CHARS_MAX)).join(".");
}

function* validated(schema: StandardSchema, value: unknown): Checking<Validation<unknown>> {
  const validation = schema["~standard"].validate(value);
  return "then" in validation ? yield validation : validation;
}

function changeAt(root: Fields, keys: PropertyKey[]): { holder: Fields; key: PropertyKey; value: unknown } | undefined {
  const key = keys.at(-1) as PropertyKey;
  const holder = keys.slice(0, -1).reduce<unknown>(ownField, root);
  const value = otherReading(ownField(holder, key));
  return value === undefined ? undefined : { holder: holder as Fields, key, value };
}

/** Returns the value of another type that has the same digits or the same text, if there is one. */
function otherReading(value: unknown): unknown {
  if (Number.isSafeInteger(value)) return BigInt(value as number);
  if (typeof value === "bigint") return String(Number(value)) === String(value) ? Number(value) : undefined;
  if (typeof value === "string") return new Date(value).toJSON() === value ? new Date(value) : undefined;
  return undefined;
}

function keysOf({ path = [] }: Issue): PropertyKey[] {
  return Array.from(path, (part) => (typeof part === "object" ? part.key : part));
}

function misfitOf(issues: readonly Issue[]): Misfit {
  const named = Array.from(issues).slice(0, ISSUES_MAX);
  const listed = (textOf: (issue: Issue) => string) =>
    named.map((issue) => [placeOf(keysOf(issue)), textOf(issue)].filter(Boolean).join(": ")).join("; ");
  return new Misfit(
    listed(({ message }) => message),
    // Zod, Valibot and ArkType have this field, although the standard does not.
    listed((issue) => ("expected" in issue && issue.expected ? `expected ${issue.expected}` : "not valid")),
  );
}

function printable(text: string): string {
  return text.slice(0, REASON_CHARS_MAX).toWellFormed().replace(UNPRINTABLE, " ");
}
