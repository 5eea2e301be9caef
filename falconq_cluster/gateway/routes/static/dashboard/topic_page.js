// What the view of one topic has read, and its requests.

import { Problem, Silence, ask, topicPath } from "./api.js";
import { reasons } from "./topic.js";

const SHOWN = 10;
const LETTERS = 5;
const BUSY_MAX = 5; // Consumers whose leases are read, each by a request.
const PARTITIONS_MAX = 8; // The newest messages are read from each partition; beyond this number the oldest have to do.

export class TopicPage {
  held = { list: [], isComplete: true, refused: "" };
  letters = null; // { list, next, refused }
  read = { list: null, refused: "" };
  found = null; // { answers, refused }
  published = null; // { text, id, isRefused }
  #lettersKnown = 0;
  #isReading = false;

  constructor(topic, store) {
    this.topic = topic;
    this.store = store;
  }

  get info() {
    return this.store.details.get(this.topic)?.info;
  }

  // What changes by itself and is not in the stream; messages are read when somebody asks.
  async refresh() {
    if (!this.info || this.#isReading) return;
    this.#isReading = true;
    try {
      if (this.info.deadLetters !== this.#lettersKnown) await this.readLetters();
      if (this.read.list === null) await this.show("newest");
      await this.#readLeases();
    } finally {
      this.#isReading = false;
    }
  }

  async #readLeases() {
    const consumers = this.store.details.get(this.topic)?.consumers;
    const busy = (consumers ?? []).filter((each) => each.inFlight).map((each) => each.consumer);
    const answers = await Promise.all(
      busy.slice(0, BUSY_MAX).map((name) => refusable(() => ask(topicPath(this.topic, "consumers", name, "leases")))),
    );
    const list = answers.flatMap(({ holders = [] }, place) => holders.map((each) => ({ ...each, consumer: busy[place] })));
    list.sort((one, other) => Date.parse(one.expiresAt) - Date.parse(other.expiresAt));
    this.held = {
      list: list.slice(0, 2 * SHOWN),
      isComplete: busy.length <= BUSY_MAX && list.length <= 2 * SHOWN && answers.every((each) => each.complete),
      refused: consumers ? answers.find((each) => each.refused)?.refused : "The token has no role that shows leases.",
    };
  }

  async readLetters({ isMore = false } = {}) {
    this.#lettersKnown = this.info.deadLetters;
    const after = isMore ? `&after=${this.letters.next}` : "";
    const answer = await refusable(() =>
      ask(`${topicPath(this.topic, "dead-letters")}?max=${isMore ? 4 * LETTERS : LETTERS}${after}`),
    );
    this.letters = answer.refused
      ? { list: [], refused: answer.refused }
      : { list: [...(isMore ? this.letters.list : []), ...answer.deadLetters], next: answer.next };
  }

  async show(order, time = "") {
    const path = `topic/${encodeURIComponent(this.topic)}/peek?max=${SHOWN}`;
    let queries = [order === "delivery" ? "&order=delivery" : ""];
    if (order === "time") {
      if (!time) return void (this.read = { list: [], refused: "Choose a day and a time." });
      queries = [`&at=${new Date(time).toISOString()}`];
    } else if (order === "newest") {
      const { partitions } = await refusable(() => ask(`topics/${encodeURIComponent(this.topic)}/partitions`));
      if (partitions?.length <= PARTITIONS_MAX)
        queries = partitions.map(
          ({ id, firstOffset, nextOffset }) => `&partitionID=${id}&offset=${Math.max(firstOffset, nextOffset - SHOWN)}`,
        );
    }
    const answers = await Promise.all(queries.map((query) => refusable(() => ask(path + query))));
    const list = answers.flatMap((answer) => answer.messages ?? []);
    if (order === "newest")
      list.sort((one, other) => Date.parse(other.timestamp) - Date.parse(one.timestamp) || other.offset - one.offset);
    this.read = { list: list.slice(0, SHOWN), refused: answers.find((answer) => answer.refused)?.refused ?? "" };
  }

  async explain(id) {
    const answer = await refusable(() => ask(topicPath(this.topic, "messages", id.trim())));
    this.found = answer.refused
      ? { refused: answer.refused }
      : {
          id: answer.id,
          priority: answer.priority,
          answers: reasons(answer, this.store.details.get(this.topic)),
        };
  }

  // The key makes a second try of the same form harmless; it is new once the form has changed or was answered.
  async publish(form) {
    const { message, priority, partitionKey, delay } = Object.fromEntries(new FormData(form));
    const fields = {
      priority,
      ...(partitionKey && { partitionKey }),
      ...(delay && { delayMs: Math.round(Number(delay) * 1000) }),
    };
    const body = `{"message":${isJson(message) ? message : JSON.stringify(message)},${JSON.stringify(fields).slice(1)}`;
    if (form.dataset.body !== body) Object.assign(form.dataset, { body, once: key() });
    const answer = await refusable(() =>
      ask(topicPath(this.topic, "messages"), {
        method: "POST",
        body,
        headers: { "Idempotency-Key": form.dataset.once },
      }),
    );
    this.published = answer.refused
      ? { text: answer.refused, isRefused: true }
      : { text: "It is on the disks of a majority, with the id", id: answer.id };
    if (answer.refused) return;
    delete form.dataset.body;
    await this.show("newest");
  }
}

// crypto.randomUUID is missing over plain HTTP.
const key = () =>
  [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// The answer, or { refused }: why there is none.
async function refusable(job) {
  try {
    return await job();
  } catch (error) {
    if (error instanceof Silence) return { refused: "The node did not answer in time; trying again is safe." };
    if (error instanceof Problem)
      return { refused: error.status === 403 ? `The token does not allow this: ${error.message}.` : error.message };
    throw error;
  }
}
