/** The errors of calls. Only after an `UnknownOutcome` may the request have taken effect. */

import type { Problem, Published } from "./types.js";

const CAUSES_MAX = 4;
/** A proxy's other refusals are about the request's content or its credentials, so waiting would not help. */
const NO_ROUTE = [404, 405, 410, 421];
/** The codes with which a limit refuses a publish. */
export const NO_ROOM_CODES = ["topic_full", "quota_exceeded", "disk_low", "dedupe_full", "delayed_full"];
const TELLING_FIELDS = ["name", "code", "status", "statusCode", "statusText", "message", "error", "reason", "detail"];

interface Facts {
  status?: number;
  retryable?: boolean;
  details?: Record<string, unknown>;
  cause?: unknown;
}

export class FalconQError extends Error {
  override name = "FalconQError";
  /** An error code of the HTTP API, such as `topic_full`, or that of a subclass. */
  readonly code: string;
  /** The HTTP status, if there was a response. */
  readonly status: number | undefined;
  /** Whether nothing was done and the same call may succeed later. */
  readonly retryable: boolean;
  readonly details: Record<string, unknown>;

  constructor(code: string, message: string, { status, retryable = false, details = {}, cause }: Facts = {}) {
    super(message, cause === undefined ? undefined : { cause });
    this.code = code;
    this.status = status;
    this.retryable = retryable;
    this.details = details;
  }
}

/** The request may have taken effect. Retrying a publish with `details.idempotencyKey` stores it once. */
export class UnknownOutcome extends FalconQError {
  override name = "UnknownOutcome";

  constructor(message: string, facts?: Facts) {
    super("unknown_outcome", message, facts);
  }
}

/** No node could be reached, so nothing was done. */
export class Unreachable extends FalconQError {
  override name = "Unreachable";

  constructor(message: string, facts?: Facts) {
    super("unreachable", message, { ...facts, retryable: true });
  }
}

/**
 * Something other than a node responded, for example with a redirect or a sign-in page.
 *
 * If a 404, a redirect or a page comes after a node has responded to this client, the error is `retryable`, and workers
 * wait for the nodes to return.
 */
export class ProxyError extends FalconQError {
  override name = "ProxyError";

  constructor(message: string, facts?: Facts) {
    super("proxy_error", message, facts);
  }
}

/** Some messages of a batch failed. The others are stored. */
export class BatchError extends FalconQError {
  override name = "BatchError";
  /** The result of each message, in the order of the batch. */
  readonly results: (Published | FalconQError)[];

  constructor(results: (Published | FalconQError)[], idempotencyKey: string) {
    const errors = results.filter((result) => result instanceof FalconQError);
    const cause = errors[0];
    const first = `the first is at index ${results.indexOf(cause as FalconQError)}: ${cause?.message}`;
    super("batch_failed", `${errors.length} of ${results.length} messages failed; ${first}`, {
      cause,
      details: { idempotencyKey },
    });
    this.results = results;
  }
}

/** Returns what was thrown as text, with its causes. `String` would give "fetch failed" or "[object Object]". */
export function describe(error: unknown, depth = 0): string {
  try {
    if (typeof error !== "object" || error === null) return String(error) || "an empty string";
    const { code, cause, errors, stack } = error as Record<string, unknown>;
    const own = typeof (error as Partial<Error>).toString === "function" ? String(error) : "[object Object]";
    if (own.includes("[object ") && stack === undefined) return fieldsOf(error);
    const text = typeof code === "string" && !own.includes(code) ? `${own} (${code})` : own;
    const causes = [...(Array.isArray(errors) ? errors.slice(0, CAUSES_MAX) : []), cause];
    const reasons = causes
      .filter((each) => each != null && depth < CAUSES_MAX)
      .map((each) => describe(each, depth + 1));
    return reasons.length > 0 ? `${text}, caused by ${reasons.join("; ")}` : text;
  } catch {
    return "a value that has no text";
  }
}

/** Other fields of a thrown object, such as the headers of a request, may hold secrets, so only their names are shown. */
function fieldsOf(thrown: object): string {
  const fields = thrown as Record<string, unknown>;
  const telling = TELLING_FIELDS.filter((name) => ["string", "number"].includes(typeof fields[name]));
  if (telling.length > 0) return telling.map((name) => `${name}: ${fields[name]}`).join(", ");
  return `an object with the fields [${Object.keys(fields).join(", ")}]`;
}

/** Each request names this client's release, and an older node refuses it. `common/min_release.py` says how. */
export const MIN_RELEASE = { header: "FalconQ-Min-Release", value: "0.11" };

export function errorOfProblem({ code, detail, status, retryable, details }: Problem): FalconQError {
  const refusesHeader = String(details?.field).toLowerCase() === MIN_RELEASE.header.toLowerCase();
  if (refusesHeader || String(detail).startsWith("there is no route /v1/")) {
    const cause = `a node is older than this client, which needs release ${MIN_RELEASE.value} or later`;
    const remedy = "upgrade all nodes before their clients, and see their releases with 'falconq cluster status'";
    return new FalconQError("operation_unknown", `${cause}; ${remedy}`, { status: 501 });
  }
  return code === "unknown_outcome"
    ? new UnknownOutcome(detail, { status, details })
    : new FalconQError(code, detail, { status, retryable, details });
}

/** Returns an equal error with details of its own, for one of several calls that have failed together. */
export function copyOf<E extends FalconQError>(error: E): E {
  const copy = new Error(error.message, error.cause === undefined ? undefined : { cause: error.cause });
  return Object.assign(Object.setPrototypeOf(copy, Object.getPrototypeOf(error)), error, {
    details: { ...error.details },
  });
}

/** Whether the error may go away by itself, as an outage or an overload does. A misconfigured proxy does not. */
export function isTransient(error: unknown): error is FalconQError {
  if (error instanceof UnknownOutcome) return !(error.cause instanceof ProxyError) || error.cause.retryable;
  return error instanceof FalconQError && error.retryable;
}

/**
 * Takes the error of a call to addresses at which a node has responded before. If it says that a proxy has no route to
 * the nodes, as Traefik's 404 does during a restart, this makes it retryable and returns true.
 */
export function markOutage(error: FalconQError): boolean {
  const refusal = error instanceof UnknownOutcome ? error.cause : error;
  if (!isNoRoute(refusal)) return false;
  Object.assign(refusal as ProxyError, { retryable: true });
  return true;
}

/** Whether a proxy has responded that it has no route for the request. */
function isNoRoute(error: unknown): boolean {
  if (!(error instanceof ProxyError) || error.status === undefined) return false;
  return error.status < 400 || NO_ROUTE.includes(error.status);
}

/** Whether a node or a proxy has refused the body, for example for its size, its depth or a firewall's rule. */
export function isAboutContent(error: unknown): error is FalconQError {
  if (!(error instanceof FalconQError)) return false;
  return error.status === 400 || error.status === 413 || (error.status === 403 && error instanceof ProxyError);
}
