// The tab that follows a topic's stream. That needs no consumer, so it takes no message from anybody.
//
// The next long poll is sent only when the tab is drawn, and so the polls end by themselves when the user leaves.

import { NoResponse, Problem, explain, request, search, topicPath } from "./api.js";
import { make, redraw } from "./dom.js";
import { messageList } from "./messages.js";
import { card, empty, muted } from "./widgets.js";

const MESSAGES_SHOWN = 50;
const CHARS_SHOWN = 2_000_000;
const WAIT_MS = 5000;
const PAUSE_MS = 250; // A busy topic is drawn at most four times a second.

let drawn = null;

class Tail {
  messages = []; // The newest comes first.
  offset = "now";
  isPaused = false;
  isReading = false;
  hasGap = false;

  constructor(topic) {
    this.topic = topic;
  }

  // The first read only learns where the stream ends. A tail that can't keep up goes there again.
  async read() {
    const parameters = this.offset === "now" ? {} : { live: "long-poll", waitMs: WAIT_MS };
    const path = topicPath(this.topic, "stream") + search({ offset: this.offset, envelope: true, max: MESSAGES_SHOWN, ...parameters });
    const page = await request(path, { raw: { 2: ["message"] } });
    if (this.isPaused) return;
    this.hasGap ||= !page.isUpToDate;
    this.offset = page.isUpToDate ? page.streamOffset : "now";
    let size = 0;
    const earlier = this.messages.filter(({ id }) => !page.some((each) => each.id === id)); // A changed message comes again.
    this.messages = [...page.toReversed(), ...earlier].slice(0, MESSAGES_SHOWN).filter(({ message }, index) => (size += message.length) <= CHARS_SHOWN || !index);
  }

  // After an error, the next read waits for the page's next poll.
  async proceed() {
    if (this.isReading || this.isPaused) return;
    this.isReading = true;
    try {
      await this.read();
      this.error = "";
    } catch (error) {
      if (!(error instanceof Problem || error instanceof NoResponse)) throw error;
      if (error.status === 410) Object.assign(this, { offset: error.details.resumeOffset, hasGap: true });
      else this.error = explain(error);
    }
    await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    this.isReading = false;
    if (!this.error && !document.hidden) redraw();
  }
}

export const tailTab = {
  title: "Live",
  role: "consume",
  load: ({ info: { topic } }, _query, known) => known ?? { tail: new Tail(topic) },
  view({ tail }) {
    (drawn = tail).proceed();
    const none = tail.offset === "now" && !tail.hasGap ? "Connecting …" : "Waiting for the next message.";
    return card(
      "Live messages",
      [muted("The newest first. Watching takes no message from any consumer."), make("button", { type: "button", "data-do": "toggleTail" }, tail.isPaused ? "Continue" : "Stop")],
      tail.error && make("p", { class: "bar error", "data-key": "error" }, tail.error),
      tail.hasGap && make("p", { class: "bar", "data-key": "gap" }, muted("Some messages are left out, because they arrived too fast or were removed before they were read.")),
      make("div", { "data-key": "rows" }, tail.messages.length ? messageList(tail.topic, tail.messages) : empty(none)),
    );
  },
};

export function toggleTail() {
  drawn.isPaused = !drawn.isPaused;
  redraw();
}
