/** Checks values with a Standard Schema (standardschema.dev), which Zod, Valibot, ArkType and others implement. */

/** A reason names at most this many issues. */
const ISSUES_MAX = 10;

/** The part of the Standard Schema interface that a queue uses. A schema of Zod, Valibot or ArkType fits it. */
export interface StandardSchema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

export type Validation<T> = { readonly value: T; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

export function isSchema(value: unknown): value is StandardSchema {
  return "~standard" in Object(value);
}

/** Returns the valid value, or else throws the error that `errorOf` makes of the issues' text. */
export function validValue<T>(validation: Validation<T>, errorOf: (reason: string) => Error): T {
  if (!validation.issues) return validation.value;
  const texts = Array.from(validation.issues)
    .slice(0, ISSUES_MAX)
    .map(({ message, path = [] }) => {
      const place = Array.from(path, (part) => String(typeof part === "object" ? part.key : part)).join(".");
      return place ? `${place}: ${message}` : message;
    });
  throw errorOf(texts.join("; "));
}
