// What the page can change. Each deed says what it will do, and the role that it needs, before it does it.
//
// The node decides whether the token has the role; its refusal is shown in the dialog, and nothing has changed then.

import { Silence, ask, topicPath } from "./api.js";
import { make, say } from "./dom.js";

const field = (name, label, attributes = {}, hint = "") =>
  make(
    "label",
    {},
    label,
    make("input", { name, autocomplete: "off", ...attributes }),
    hint ? make("small", {}, hint) : null,
  );

const POSITIONS = {
  earliest: "the oldest message",
  latest: "the end: only new messages",
  time: "a time",
  offset: "an offset",
};

const DEEDS = {
  pause: {
    title: (on) => `Pause ${on.consumer}?`,
    text: "Its workers receive no messages until you resume it. They can still settle what they have.",
    button: "Pause",
    role: "manage",
    run: (on) => ask(topicPath(on.topic, "consumers", on.consumer, "pause"), { method: "POST" }),
    done: (on) => `${on.consumer} is paused`,
  },
  resume: {
    title: (on) => `Resume ${on.consumer}?`,
    text: "Its workers receive messages again.",
    button: "Resume",
    role: "manage",
    run: (on) => ask(topicPath(on.topic, "consumers", on.consumer, "resume"), { method: "POST" }),
    done: (on) => `${on.consumer} is active again`,
  },
  seek: {
    title: (on) => `Move ${on.consumer} to another position?`,
    text: "All its leases end. Everything from the new position on is delivered, also what was delivered before; earlier messages are not.",
    fields: () => [
      make(
        "label",
        {},
        "Go to",
        make(
          "select",
          { name: "to" },
          Object.entries(POSITIONS).map(([value, text]) => make("option", { value }, text)),
        ),
      ),
      field(
        "place",
        "Time or offset",
        { placeholder: "2026-01-31T12:00:00Z, or 1200" },
        "Only for a time or an offset. An offset counts in every partition.",
      ),
    ],
    button: "Move",
    role: "manage",
    isDangerous: true,
    run: (on, { to, place }) => {
      if (to === "offset" && !/^\d+$/.test(place.trim())) throw new Error("Write the offset as a whole number.");
      if (place && to !== "time" && to !== "offset") throw new Error("Choose a time or an offset, or empty that field.");
      const position = to === "time" ? { time: place } : to === "offset" ? { offset: Number(place) } : to;
      return ask(topicPath(on.topic, "consumers", on.consumer, "seek"), { method: "POST", body: { to: position } });
    },
    done: (on) => `${on.consumer} was moved`,
  },
  forget: {
    title: (on) => `Delete the consumer ${on.consumer}?`,
    text: "Its position and its leases are lost. A worker that pulls again may create it anew, from the topic's default position on.",
    button: "Delete the consumer",
    role: "manage",
    isDangerous: true,
    run: (on) => ask(topicPath(on.topic, "consumers", on.consumer), { method: "DELETE" }),
    done: (on) => `${on.consumer} is deleted`,
  },
  redrive: {
    title: (on) => `Move dead letters back to ${on.topic}?`,
    text: "All consumers of the topic receive them again, not only the one that failed. The most urgent go first, then the oldest.",
    fields: () => [
      field("max", "How many", { type: "number", min: 1, placeholder: "all" }),
      field("rate", "At most per second", { type: "number", min: 1, max: 10000, placeholder: "no limit" }),
    ],
    button: "Move them back",
    role: "manage",
    isDangerous: true,
    run: (on, { max, rate }) => {
      const body = { ...(max && { max: Number(max) }), ...(rate && { rate: Number(rate) }) };
      return ask(topicPath(on.topic, "dead-letters:redrive"), { method: "POST", body });
    },
    done: (on, answer) => `${answer.count} dead letters move back to ${on.topic}`,
  },
  purge: {
    title: (on) => `Remove all messages of ${on.topic}?`,
    text: "They are gone for every consumer, delivered or not. The topic, its settings and its consumers stay.",
    button: "Remove all messages",
    role: "manage",
    isDangerous: true,
    isTyped: true,
    run: (on) => ask(topicPath(on.topic, "purge"), { method: "POST" }),
    done: (on, answer) => `${answer.count} messages were removed from ${on.topic}`,
  },
  drop: {
    title: (on) => `Delete the topic ${on.topic}?`,
    text: "Its messages, its settings and its consumers are gone for good.",
    button: "Delete the topic",
    role: "manage",
    isDangerous: true,
    isTyped: true,
    run: (on) => ask(topicPath(on.topic), { method: "DELETE" }),
    done: (on) => {
      location.hash = "#/";
      return `${on.topic} is deleted`;
    },
  },
  lead: {
    title: (on) => `Make ${on.node} the leader?`,
    text: "Writes pause for some milliseconds while the leadership moves. No message is lost.",
    button: "Make it the leader",
    role: "admin",
    run: (on) => ask("v1/cluster/leader", { method: "POST", body: { to: on.node } }),
    done: (on) => `${on.node} is the leader`,
  },
};

// A button that opens the deed's dialog. `on` names what it is done to: topic, consumer or node.
export function deed(name, text, on, kind = "") {
  const data = Object.fromEntries(Object.entries(on).map(([key, value]) => [`data-${key}`, value]));
  return make(
    "button",
    {
      type: "button",
      class: kind,
      "data-do": "open-deed",
      "data-deed": name,
      "aria-haspopup": "dialog",
      ...data,
      "aria-label": `${text} ${on.consumer ?? on.node ?? on.topic}`,
    },
    text,
  );
}

const dialog = document.getElementById("dialog");

export function openDeed({ dataset: on }) {
  const { title, text, fields, button, role, isDangerous, isTyped } = DEEDS[on.deed];
  dialog.replaceChildren(
    make(
      "form",
      {
        "data-do": "run-deed",
        "data-deed": on.deed,
        ...Object.fromEntries(
          ["topic", "consumer", "node"].filter((key) => on[key]).map((key) => [`data-${key}`, on[key]]),
        ),
      },
      make("h2", { id: "dialog-title" }, title(on)),
      make("p", {}, text),
      fields?.(),
      isTyped ? field("typed", `Type ${on.topic} to confirm`, { required: true }) : null,
      make("p", { class: "muted" }, `With access control on, this needs the role ${role}.`),
      make("p", { class: "refused", role: "alert" }),
      make(
        "div",
        { class: "buttons" },
        make("button", { type: "button", "data-do": "close-dialog" }, "Cancel"),
        make("button", { class: isDangerous ? "danger" : "main" }, button),
      ),
    ),
  );
  dialog.showModal();
}

export async function runDeed(form) {
  const on = form.dataset;
  const { run, done, isTyped } = DEEDS[on.deed];
  const typed = Object.fromEntries(new FormData(form));
  const refused = form.querySelector(".refused");
  if (isTyped && typed.typed !== on.topic) {
    refused.textContent = `This is not ${on.topic}. Nothing was done.`;
    return false;
  }
  const button = form.querySelector("button:not([type])");
  button.disabled = true;
  try {
    const answer = await run(on, typed);
    dialog.close();
    say(done(on, answer));
    return true;
  } catch (error) {
    refused.textContent =
      error instanceof Silence
        ? "The node did not answer in time: look whether it has happened before you try again."
        : `Refused: ${error.message}`;
    return false;
  } finally {
    button.disabled = false;
  }
}

export const closeDialog = () => dialog.close();
