/**
 * Lets publishes that overlap share a request.
 *
 * - A publish goes at once, by its own route, if no request for its topic is on its way.
 * - Publishes that arrive meanwhile are collected. They go as one batch when a request ends, when the batch is full, or
 *   after `COLLECT_MS`, so a request that hangs holds up nothing.
 * - Each message of the batch has the idempotency key that it would have alone.
 * - The batch is sent once. Every message that it does not report as stored goes on alone, with the usual retries.
 * - Only publishes with the same token and timeout share a batch, so it ends before any of their deadlines.
 * - A publish that is aborted ends alone, and is left out if the batch has not been sent yet.
 * - After a node or a proxy has refused a batch, publishes go alone for `REST_MS`.
 */

import { clearTimeout, performance, setImmediate, setTimeout } from "./clock.js";
import { errorOfProblem, FalconQError, isNoRoute, UnknownOutcome } from "./errors.js";
import { isProblem } from "./verdict.js";
import { onAbort } from "./waiting.js";

const COLLECT_MS = 5;
const MESSAGES_MAX = 256;
/** In UTF-8, a batch stays below the megabyte that nginx allows by default. */
const CHARS_MAX = 256 * 1024;
/** A larger message goes alone, since a request of its own adds little to its cost. */
const MESSAGE_CHARS_MAX = 32 * 1024;
const REST_MS = 60_000;

export interface Publish {
  /** Publishes with the same group can share a request. */
  group: string;
  /** The body of its own request. */
  json: string;
  idempotencyKey: string;
  deadline: number;
  signal: AbortSignal | undefined;
  /** Publishes it by its own route. `unknown` is given if the batch may have stored it. */
  sendAlone(unknown?: UnknownOutcome): Promise<unknown>;
  /** Sends a batch once, within this publish's time, and returns the body of the response. */
  sendBatch(makeJson: () => string, signal: AbortSignal): Promise<unknown>;
}

/** How a publish goes on after it was collected. With `isOnly`, there was no other to share a request with. */
interface Outcome {
  stored?: unknown;
  unknown?: UnknownOutcome;
  isOnly?: boolean;
}

interface Member {
  publish: Publish;
  end(outcome: Outcome): void;
}

/** A group exists while it has a request on its way. */
interface Group {
  name: string;
  requestCount: number;
  collected: Member[];
  chars: number;
  timer?: ReturnType<typeof setTimeout>;
}

export class Sharing {
  readonly #groups = new Map<string, Group>();
  #restsUntil = 0;

  /** Returns the result of the publish. */
  async publish(publish: Publish): Promise<unknown> {
    if (publish.json.length > MESSAGE_CHARS_MAX || performance.now() < this.#restsUntil)
      return await publish.sendAlone();
    let group = this.#groups.get(publish.group);
    if (group) {
      const { stored, unknown, isOnly } = await this.#collect(group, publish);
      if (!isOnly) return stored ?? (await publish.sendAlone(unknown));
    } else {
      group = { name: publish.group, requestCount: 1, collected: [], chars: 0 };
      this.#groups.set(group.name, group);
    }
    try {
      return await publish.sendAlone();
    } finally {
      if (group.collected.length > 0) this.#endInNextTurn(group);
      else this.#end(group);
    }
  }

  #collect(group: Group, publish: Publish): Promise<Outcome> {
    const { signal, json, idempotencyKey } = publish;
    signal?.throwIfAborted();
    return new Promise((resolve, reject) => {
      const forget = onAbort(signal, () => reject(signal?.reason));
      const end = (outcome: Outcome) => {
        forget();
        resolve(outcome);
      };
      const chars = json.length + idempotencyKey.length;
      if (group.chars + chars > CHARS_MAX || group.collected.length === MESSAGES_MAX) this.#flush(group);
      group.chars += chars;
      group.collected.push({ publish, end });
      group.timer ??= setTimeout(() => this.#flush(group), COLLECT_MS);
    });
  }

  /** The callers that have just got their results often publish again at once, and then join the next batch. */
  #endInNextTurn(group: Group): void {
    setImmediate(() => this.#end(group));
  }

  #end(group: Group): void {
    group.requestCount--;
    this.#flush(group);
  }

  #flush(group: Group): void {
    const members = group.collected.filter(isWaiting);
    clearTimeout(group.timer);
    group.timer = undefined;
    group.collected = [];
    group.chars = 0;
    if (members.length > 0) group.requestCount++;
    if (members.length > 1) void this.#send(members).finally(() => this.#endInNextTurn(group));
    else members[0]?.end({ isOnly: true });
    if (group.requestCount === 0) this.#groups.delete(group.name);
  }

  /** Sends the batch, and tells each member its outcome. It never throws. */
  async #send(members: Member[]): Promise<void> {
    const earliest = members.reduce((one, other) => (other.publish.deadline < one.publish.deadline ? other : one));
    const abandoned = new AbortController();
    let waitingCount = members.length;
    const forgets = members.map(({ publish }) =>
      onAbort(publish.signal, () => --waitingCount === 0 && abandoned.abort()),
    );
    let sent = members;
    const makeJson = () => {
      sent = members.filter(isWaiting);
      return `[${sent.map(({ publish }) => withKey(publish))}]`;
    };
    let answers: unknown[];
    try {
      answers = ((await earliest.publish.sendBatch(makeJson, abandoned.signal)) as { results: unknown[] }).results;
      if (answers?.length !== sent.length) throw new UnknownOutcome("the response lacks the results of some messages");
    } catch (error) {
      const isFinal = error instanceof FalconQError && !error.retryable && !(error instanceof UnknownOutcome);
      if (isFinal || isNoRoute(error)) this.#rest();
      answers = sent.map(() => (error instanceof FalconQError ? error : new UnknownOutcome(String(error))));
    }
    for (const forget of forgets) forget();
    for (const [index, member] of sent.entries()) member.end(this.#outcomeOf(answers[index]));
  }

  #rest(): void {
    this.#restsUntil = performance.now() + REST_MS;
  }

  #outcomeOf(answer: unknown): Outcome {
    const error = isProblem(answer) ? errorOfProblem(answer) : answer;
    if (!(error instanceof FalconQError)) return { stored: answer };
    if (!(error instanceof UnknownOutcome)) return {};
    // Each call adds its own key to its error.
    const { message, status, details, cause } = error;
    return { unknown: new UnknownOutcome(message, { status, details: { ...details }, cause }) };
  }
}

function isWaiting({ publish }: Member): boolean {
  return !publish.signal?.aborted;
}

function withKey({ json, idempotencyKey }: Publish): string {
  return `${json.slice(0, -1)},"idempotencyKey":${JSON.stringify(idempotencyKey)}}`;
}
