/**
 * Looks after leases from another thread while a handler blocks the event loop, as `execFileSync` does.
 *
 * The event loop writes a heartbeat. While that is recent, the thread does nothing. Otherwise it extends the leases of
 * running jobs, acknowledges those that have succeeded, releases those that have not started, and fails those that are
 * beyond their time limit. It sends their progress first. One thread serves all workers of a process, and does not keep it alive.
 *
 * It also rejects the job of a handler that calls `process.exit(0)`, because the event loop never runs again after that.
 */

import { clearInterval, performance, setInterval } from "../clock.js";
import { type Lease, type LeaseTable, STATE, sharedMemory } from "./lease.js";
import { PROGRESS_MS } from "./progress.js";
import { builtin, process, type Thread } from "./runtime.js";
import type { Options, Subscription } from "./types.js";

const BEAT_MS = 100;
/** How long the end of the process waits for the rejection of the job that has caused it. */
const EXIT_WAIT_MS = 5000;
const EXITED =
  "the handler called process.exit(0), which ends its worker; return instead, or run the command in a child process";

/** This is text, because a bundler would lose a file, and would make a function refer to helpers of its own. */
const SOURCE = String.raw`
const { parentPort, workerData: { STATE, BEAT_MS, PROGRESS_MS, EXITED, origin } } = require("node:worker_threads");
const now = () => process.uptime() * 1000 - origin;
const workers = new Map();
let isWriting = false;

/** A log that is closed, or that nobody reads, must not stop this thread. It then loses the line. */
async function warn(text) {
  if (isWriting) return;
  isWriting = true;
  await new Promise((resolve) => {
    setTimeout(resolve, 500);
    require("node:fs").write(2, text + "\n", () => resolve((isWriting = false)));
  });
}

parentPort.on("message", ({ id, table, progress, ...news }) => {
  if (progress) return workers.get(id)?.progress.set(...progress);
  if (!news.targets) return workers.delete(id);
  if (!workers.has(id)) watch(id, workers.set(id, { tables: [], progress: new Map(), reportAt: 0 }).get(id));
  Object.assign(workers.get(id), news).tables.push(...(table ? [{ ...table, lost: new Set() }] : []));
});

async function watch(id, worker) {
  while (true) {
    await new Promise((resolve) => setTimeout(resolve, BEAT_MS));
    if (!workers.has(id)) return;
    worker.tables = worker.tables.filter(({ states }) => states.some((state) => state !== STATE.done));
    if (worker.progress.size > 0) {
      const open = new Set(worker.tables.flatMap(({ ids, states }) => ids.filter((_, at) => states[at] !== STATE.done)));
      for (const lease of worker.progress.keys()) if (!open.has(lease)) worker.progress.delete(lease);
    }
    const [beat, at] = [worker.beat[0], now()];
    for (const table of [...worker.tables]) if (now() - worker.beat[0] > 2 * BEAT_MS) await standIn(worker, table);
    const isStuck = worker.beat[0] === beat && at - beat > worker.timeLimitMs + worker.exitAfterMs;
    if (isStuck && worker.tables.some(({ states }) => states.includes(STATE.timedOut))) return await endProcess(worker);
  }
}

async function standIn(worker, { ids, states, until, startedAt, lost }) {
  const { name, leaseMs, timeLimitMs, warnAfterMs } = worker;
  const at = now();
  const blockedMs = at - worker.beat[0];
  const [succeeded, release, late, due, exited] = [[], [], [], [], []];
  for (const [index, id] of ids.entries()) {
    const state = Atomics.load(states, index);
    const take = (to) => Atomics.compareExchange(states, index, state, to) === state;
    if (state === STATE.ahead || (state === STATE.waiting && blockedMs > Math.min(leaseMs / 2, timeLimitMs))) {
      if (take(STATE.released)) release.push(id);
    } else if (state === STATE.running && at - startedAt[index] > timeLimitMs) {
      if (take(STATE.timedOut)) late.push(id);
    } else if (state === STATE.succeeded) {
      if (take(STATE.acked)) succeeded.push(index);
    } else if (state === STATE.exited) {
      exited.push(index);
    } else if (state < STATE.done && !lost.has(id) && until[index] - at < leaseMs * 0.75) {
      due.push(index);
    }
  }
  const isDue = at >= worker.reportAt || succeeded.length + late.length + exited.length > 0;
  if (isDue && worker.progress.size > 0) await report(worker);
  if (succeeded.length + release.length + late.length + due.length + exited.length === 0) return;
  const error = late.length > 0 && "TimeoutError: the handler exceeded its time limit of " + timeLimitMs +
    " ms, and the event loop was blocked" + (await place());
  const extend = due.map((index) => ({ id: ids[index], leaseMs }));
  const ack = succeeded.map((index) => ids[index]);
  const nack = late.map((id) => ({ id, error }));
  const reject = exited.map((index) => ({ id: ids[index], reason: EXITED }));
  const failed = await post(worker, JSON.stringify({ ack, release, extend, nack, reject }));
  if (!failed) return succeeded.forEach((index) => Atomics.compareExchange(states, index, STATE.acked, STATE.succeeded));
  for (const { id } of failed) lost.add(id);
  for (const index of exited) {
    Atomics.store(states, index, STATE.done);
    Atomics.notify(states, index);
  }
  for (const index of due) if (!lost.has(ids[index])) until[index] = at + leaseMs;
  if (error) await warn("A job of " + name + " has failed: " + error);
  else if (blockedMs > warnAfterMs) {
    await warn("The worker of " + name + " has been blocked for " + Math.round(blockedMs / 1000) + " s" + (await place()));
  }
}

/** What is not stored here is left to the event loop, which sends it too, and warns of a refusal. */
async function report(worker) {
  const entries = [...worker.progress].map(([id, text]) => '{"id":"' + id + '","progress":' + text + "}");
  worker.progress.clear();
  worker.reportAt = now() + PROGRESS_MS;
  while (entries.length > 0) await post(worker, '{"progress":[' + entries.splice(0, 400) + "]}", { isQuiet: true });
}

/** Returns the leases that have failed, or nothing if no node has responded. */
async function post(worker, body, { isQuiet } = {}) {
  let cause;
  for (const target of worker.targets) {
    const { url, headers } = target;
    try {
      const signal = AbortSignal.timeout(Math.max(Math.ceil(worker.leaseMs / 8), 1000));
      const response = await fetch(url, { method: "POST", headers, body, redirect: "manual", signal });
      cause = "a node responded with status " + response.status;
      const { details, failed = details?.failed } = await response.json().catch(() => ({}));
      if (failed) return failed;
    } catch (error) {
      cause = error.cause?.message || error.message; // The next node may respond.
      worker.targets = [...worker.targets.filter((each) => each !== target), target];
    }
  }
  if (isQuiet || now() - (worker.warnedAt ?? -Infinity) < worker.warnAfterMs) return;
  worker.warnedAt = now();
  const advice = /certificate/i.test(cause) ? " For a private authority, set NODE_EXTRA_CA_CERTS." : "";
  await warn("The second thread of the worker of " + worker.name + " can't keep its leases: " + cause +
    ". That thread does not use the program's dispatcher." + advice);
}

/** The first process of a container ignores its own SIGKILL, so the signal is only the last resort. */
async function endProcess({ name }) {
  await warn("The worker of " + name + " ends its process, because a handler still blocks it after its time limit.");
  await interrupt("process.reallyExit(1)").catch(() => {});
  process.kill(process.pid, "SIGKILL");
}

async function place() {
  try {
    const stack = await interrupt("new Error().stack");
    return stack ? " " + stack.split("\n").slice(2, 6).map((line) => line.trim()).join(" ") : " in a call to the system";
  } catch {
    return "";
  }
}

/** Evaluates code in the blocked thread. A call into the system, such as execFileSync, can't be interrupted. */
async function interrupt(expression) {
  const session = new (require("node:inspector").Session)();
  session.connectToMainThread();
  const value = await new Promise((resolve) => {
    setTimeout(resolve, 500);
    session.post("Runtime.evaluate", { expression }, (_, found) => resolve(found?.result.value));
  });
  session.disconnect();
  return value;
}
`;

/** These say how to reach the nodes. The program's other options, such as its loaders, must not apply a second time. */
const NETWORK_OPTION =
  /^--(no-)?(use-(system-ca|env-proxy)|tls-(min|max)-v.*|network-family-autoselection)$|^--dns-result-order=/;

/** Starts the thread with the process's network options. */
function startWithOptions(start: (options: string[]) => Thread): Thread {
  const given = [...(process?.env.NODE_OPTIONS ?? "").split(/\s+/), ...(process?.execArgv ?? [])];
  const options = given.filter((each) => NETWORK_OPTION.test(each));
  while (true) {
    try {
      return start(options);
    } catch (error) {
      // A thread refuses an option that its version of Node.js applies to the whole process, and names it.
      const refused = options.findIndex((each) => String(error).includes(each));
      if (refused < 0) throw error;
      options.splice(refused, 1);
    }
  }
}

/** This is null if the runtime has no threads, or if the thread has failed. */
let thread: Thread | null | undefined;
let guardCount = 0;

export class Guard {
  readonly #id = ++guardCount;
  readonly #queue: Subscription;
  readonly #options: Options;
  readonly #exitAfterMs: number;
  readonly #beat = new Float64Array(sharedMemory(8));
  #beating: ReturnType<typeof setInterval> | undefined;

  /** With `mayExit`, a handler that blocks for `stopTimeoutMs` beyond its time limit ends the process. */
  constructor(queue: Subscription, options: Options, mayExit: boolean) {
    this.#queue = queue;
    this.#options = options;
    this.#exitAfterMs = mayExit ? options.stopTimeoutMs : Number.POSITIVE_INFINITY;
  }

  /** Tells the thread the current node and token, and the leases of a new pull. The first call starts it. */
  update(table?: LeaseTable): void {
    const { name } = this.#queue;
    const { leaseMs, timeLimitMs, warnAfterMs } = this.#options;
    const targets = this.#queue.settleTargets();
    if (targets.length === 0) return;
    if (thread === undefined) thread = this.#startThread();
    const beat = this.#beat.fill(performance.now());
    this.#beating ??= setInterval(() => beat.fill(performance.now()), BEAT_MS);
    const exitAfterMs = this.#exitAfterMs;
    thread?.postMessage({ id: this.#id, table, targets, beat, name, leaseMs, timeLimitMs, warnAfterMs, exitAfterMs });
  }

  /** A handler that blocks keeps the event loop from sending its progress. */
  setProgress(leaseId: string, text: string): void {
    thread?.postMessage({ id: this.#id, progress: [leaseId, text] });
  }

  /** Makes dead letters of these jobs while the process exits. Without the thread, their leases expire as in a crash. */
  rejectAtExit(leases: readonly Lease[]): void {
    this.#options.logger.error(`A job of ${this.#queue.name} has failed: ${EXITED}`);
    if (!thread || this.#beating === undefined) return;
    const deadline = performance.now() + EXIT_WAIT_MS;
    for (const lease of leases) lease.become("exited");
    for (const lease of leases) lease.blockUntilRejected(deadline);
  }

  close(): void {
    clearInterval(this.#beating);
    thread?.postMessage({ id: this.#id });
  }

  #startThread(): Thread | null {
    const fail = (error: unknown) => {
      this.#options.logger.warn(`A handler that blocks for most of leaseMs will lose its lease: ${error}`);
      thread = null;
      return null;
    };
    try {
      const threads = builtin("worker_threads");
      if (!threads || !process) return null;
      const workerData = {
        STATE,
        BEAT_MS,
        PROGRESS_MS,
        EXITED,
        origin: process.uptime() * 1000 - performance.now(), // Jest would replace `hrtime` by a fake.
      };
      const start = (execArgv: string[]) =>
        new threads.Worker(SOURCE, { eval: true, execArgv, env: { ...process?.env, NODE_OPTIONS: "" }, workerData });
      const started = startWithOptions(start);
      started.on("error", fail);
      started.unref();
      return started;
    } catch (error) {
      return fail(error);
    }
  }
}
