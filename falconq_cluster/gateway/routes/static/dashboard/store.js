// What the node has answered, and what follows from one answer to the next: rates and changes.
//
// Every number is one of the API, a sum of them, or their difference by the time between two answers.

import { Problem, Silence, ask, follow } from "./api.js";
import { sum } from "./dom.js";

const SAMPLES_MAX = 60;
const SAMPLE_MS = 1000; // An answer that an event brought forward is no new point of a curve.
const EVENTS_MAX = 500;
const AGAIN_MS = 1000;
const POLL_MS = 2000;
const HIDDEN_MS = 10000; // While nobody looks.

export class Series {
  values = [];
  #times = [];
  #last = null;

  add(value) {
    this.values = [...this.values, value].slice(-SAMPLES_MAX);
    this.#times = [...this.#times, performance.now()].slice(-SAMPLES_MAX);
  }

  // A count that only grows becomes a rate for each second.
  count(total, at) {
    const last = this.#last;
    this.#last = { total, at };
    if (last && at > last.at) this.add(Math.max(0, (total - last.total) / ((at - last.at) / 1000)));
  }

  // From the first value to the latest.
  get spanMs() {
    return this.#times.length ? this.#times.at(-1) - this.#times[0] : 0;
  }

  // With a value that is newer than the last sample in its place: the peak is never below the number beside it.
  endingAt(value) {
    return { values: [...this.values.slice(0, -1), value], spanMs: this.spanMs };
  }

  get latest() {
    return this.values.at(-1) ?? null;
  }
}

// Series by name, each there from its first use.
class Curves extends Map {
  of(name) {
    if (!this.has(name)) this.set(name, new Series());
    return this.get(name);
  }
}

export class Store {
  cluster = null;
  curves = new Curves(); // Of members: "n1 syncUs".
  topics = [];
  after = ""; // The last topic of the page before.
  next = null;
  only = null; // The topic of which the last answer was; "" for all, null before the first.
  details = new Map(); // Topic -> its part of the last answer, and { rate, rates, lags }.
  events = []; // The newest first.
  silentSince = null;
  refusal = "";
  needsToken = false;
  #watch = null;
  #sampledAt = -Infinity;

  // Follows the node until the next call, and calls `changed` after each answer or failure.
  async watch(topic, changed) {
    this.#watch?.abort();
    const { signal } = (this.#watch = new AbortController());
    const query = new URLSearchParams(topic ? { topic } : this.after ? { after: this.after } : {});
    const take = (answer) => {
      if (signal.aborted) return;
      this.#take(answer, topic);
      changed();
    };
    // Without a token nothing is asked again: each refusal is a line in the node's log.
    while (!signal.aborted && !this.needsToken) {
      let pauseMs = AGAIN_MS;
      try {
        pauseMs = await this.#read(`v1/cluster/overview?${query}`, signal, take);
      } catch (error) {
        if (signal.aborted) return;
        await this.#failed(error);
        changed();
      }
      await new Promise((done) => setTimeout(done, pauseMs));
    }
  }

  // Returns how long to pause. Hidden tabs hold no stream: a browser has only six connections to one node.
  async #read(path, signal, take) {
    if (!document.hidden) {
      try {
        await follow(path, signal, take);
        return AGAIN_MS;
      } catch (error) {
        // The node may have too many streams, or a proxy may hold them back.
        if (signal.aborted || !(error instanceof Silence || error.status === 429)) throw error;
      }
    }
    take(await ask(path));
    return document.hidden ? HIDDEN_MS : POLL_MS;
  }

  async #failed(error) {
    if (error instanceof Silence) this.silentSince ??= Date.now();
    else if (error instanceof Problem) {
      this.silentSince = null;
      this.needsToken = error.status === 401;
      if (this.needsToken) return;
      this.refusal = error.message;
      this.cluster = await ask("v1/cluster").catch(() => this.cluster); // Even an overloaded node answers this.
    } else console.error(error);
  }

  #take({ cluster, events, topics, next }, only) {
    // Behind a load balancer another node may answer, with another clock.
    if (cluster.node !== this.cluster?.node || cluster.startedAt !== this.cluster.startedAt) this.details.clear();
    Object.assign(this, { cluster, next, only, silentSince: null, refusal: "" });
    this.topics = topics.map((topic) => topic.info);
    this.details = new Map(topics.map((topic) => [topic.info.topic, sampled(topic, this.details.get(topic.info.topic))]));
    this.#merge(events);
    if (performance.now() - this.#sampledAt < SAMPLE_MS) return;
    this.#sampledAt = performance.now();
    this.curves.of("commits").count(cluster.commitIndex, this.#sampledAt);
    for (const { id, report } of cluster.nodes.filter((member) => member.connected && member.report))
      for (const name of ["syncUs", "loopDelayUs", "waitingOperations"]) this.curves.of(`${id} ${name}`).add(report[name]);
  }

  // The events before those that come with each answer.
  async readHistory() {
    this.#merge((await ask(`v1/cluster/events?max=${EVENTS_MAX}`).catch(() => ({ events: [] }))).events);
  }

  #merge(events) {
    const all = new Map([...events, ...this.events].map((event) => [event.id, event]));
    this.events = [...all.values()].sort((one, other) => Date.parse(other.at) - Date.parse(one.at)).slice(0, EVENTS_MAX);
  }

  forget() {
    Object.assign(this, { cluster: null, topics: [], events: [], details: new Map(), needsToken: false });
  }
}

function sampled(topic, before = { rate: new Series(), rates: new Curves(), lags: new Curves(), sampledMs: -Infinity }) {
  const known = { ...before, ...topic };
  if (topic.readMs - known.sampledMs < SAMPLE_MS) return known;
  known.sampledMs = topic.readMs;
  known.rate.count(sum(Object.values(topic.appended)), topic.readMs);
  for (const [level, count] of Object.entries(topic.appended)) known.rates.of(level).count(count, topic.readMs);
  for (const { consumer, lag } of topic.consumers ?? []) known.lags.of(consumer).add(sum(Object.values(lag)));
  return known;
}
