// The view of one topic: its consumers, its messages, where one of them is, and its dead letters.

import { levelRates, levels } from "./charts.js";
import { deed } from "./actions.js";
import { bytes, duration, make, number } from "./dom.js";
import { CONSUMER_COLUMNS, consumerRow, heading, table, tile } from "./overview.js";

const BODY_MAX = 160;

export function topicView(store, page) {
  const { topic } = page;
  const home = make("a", { href: "#/" }, "All topics");
  if (store.only !== topic) return [make("p", {}, home), make("p", { class: "muted" }, `Asking for ${topic} …`)];
  if (!page.info)
    return [make("p", {}, home), make("p", { class: "empty" }, `There is no topic ${topic}, or the token may not see it.`)];
  const known = store.details.get(topic);
  return [
    make(
      "div",
      { class: "title" },
      make("p", {}, home),
      make("h1", {}, topic),
      facts(page.info),
      make(
        "span",
        { class: "actions" },
        deed("purge", "Remove all messages", { topic }),
        deed("drop", "Delete", { topic }),
      ),
    ),
    totals(page.info, known),
    consumers(page.info, known),
    where(page),
    workers(page),
    deadLetters(page),
    messages(page),
    publish(page.info, page),
  ];
}

function facts(info) {
  const kept = info.retention.ms ? `keeps ${duration(info.retention.ms)}` : "keeps everything";
  return [
    `${info.partitions} partition${info.partitions > 1 ? "s" : ""}`,
    kept,
    `leases of ${duration(info.leaseMs)}`,
    info.maxDeliveries ? `${info.maxDeliveries} deliveries at most` : "any number of deliveries",
  ].map((text) => make("span", { class: "fact" }, text));
}

function totals(info, known) {
  return make(
    "section",
    { class: "tiles four", "aria-label": "Totals" },
    make(
      "div",
      { class: "tile" },
      make("span", { class: "name" }, "Published per second"),
      levelRates(known.rates, info.levels),
    ),
    tile("Kept", number(info.stored.messages), bytes(info.stored.bytes)),
    make(
      "div",
      { class: "tile" },
      make("span", { class: "name" }, "Kept, by priority"),
      levels(known.depth, info.levels),
    ),
    tile(
      "Dead letters",
      number(info.deadLetters),
      info.deadLetters ? "to look at" : "none",
      null,
      info.deadLetters ? "bad" : "",
    ),
  );
}

function consumers(info, known) {
  const rows = (known?.consumers ?? []).map((consumer) => {
    const row = consumerRow(info, consumer, known.lags.get(consumer.consumer), { isOfTopic: true });
    const on = { topic: info.topic, consumer: consumer.consumer };
    row.cells.push(
      make(
        "span",
        { class: "actions" },
        consumer.paused ? deed("resume", "Resume", on) : deed("pause", "Pause", on),
        deed("seek", "Rewind or skip", on),
        deed("forget", "Delete", on),
      ),
    );
    return row;
  });
  return make(
    "section",
    { "aria-label": "Consumers" },
    heading("Consumers", known.moreConsumers ? make("span", { class: "fact" }, `the first ${rows.length}`) : null),
    table(
      "Consumers",
      [...CONSUMER_COLUMNS, ["", "n"]],
      rows,
      known.consumers === null
        ? "The token has no role that shows consumers."
        : "Nobody has consumed this topic yet.",
    ),
  );
}

function workers({ held }) {
  const rows = held.list.map((each) => ({
    key: `${each.consumer} ${each.holder}`,
    cells: [
      [each.stream ? "a worker's stream " : "a worker's pull ", make("small", {}, "id ", make("code", {}, each.holder))],
      each.consumer,
      number(each.messages),
      number(each.redelivered),
      `${each.partitionID} / ${number(each.offset)}`,
      `in ${duration(Math.max(0, Date.parse(each.expiresAt) - Date.now()))}`,
    ],
  }));
  const numbers = ["messages", "redelivered", "from partition / offset", "lease ends"].map((name) => [name, "n"]);
  return make(
    "section",
    { "aria-label": "Workers" },
    heading(
      "Workers and their leases",
      make("span", { class: "fact" }, "Workers have no names: each row is a request whose messages are not acknowledged yet."),
      held.isComplete ? null : make("span", { class: "fact" }, "There are more."),
    ),
    table("Leases", [["held by"], ["consumer"], ...numbers], rows, held.refused || "No worker holds a message."),
  );
}

// A body as it was published, short; all of it when it is opened.
function body(message) {
  const text = JSON.stringify(message);
  if (text.length <= BODY_MAX) return make("code", {}, text);
  return make(
    "details",
    {},
    make("summary", {}, make("code", {}, `${text.slice(0, BODY_MAX)} …`)),
    make("pre", {}, JSON.stringify(message, null, 2)),
  );
}

const ago = (time) =>
  make("time", { datetime: time, title: time }, `${duration(Math.max(0, Date.now() - Date.parse(time)))} ago`);
const find = (id) =>
  make(
    "button",
    { type: "button", class: "link", "data-do": "explain", "data-id": id, "aria-label": `Where is message ${id}?` },
    id,
  );

function deadLetters({ topic, info, letters }) {
  if (info.holdsDeadLetters || (!info.deadLetters && !letters?.list.length)) return null;
  const rows = (letters?.list ?? []).map((letter) => ({
    key: letter.id,
    cells: [
      make("span", {}, letter.reason ?? "published here"),
      letter.consumer ?? "–",
      letter.deliveryCount ?? "–",
      letter.priority,
      ago(letter.diedAt),
      body(letter.message),
    ],
  }));
  return make(
    "section",
    { "aria-label": "Dead letters" },
    heading(
      "Dead letters",
      make(
        "span",
        { class: "fact" },
        "in ",
        make("a", { href: `#/topics/${encodeURIComponent(info.deadLetterTopic)}` }, info.deadLetterTopic),
      ),
      deed("redrive", "Move them back to the topic", { topic }),
    ),
    letters?.refused
      ? make("p", { class: "empty" }, letters.refused)
      : table(
          "Dead letters",
          [["reason"], ["consumer"], ["deliveries", "n"], ["priority"], ["died", "n"], ["message"]],
          rows,
          "No dead letters.",
        ),
    letters?.next ? make("p", {}, make("button", { type: "button", "data-do": "more-letters" }, "Show more")) : null,
  );
}

function messages({ read }) {
  const rows = (read.list ?? []).map((message) => ({
    key: message.id,
    cells: [
      find(message.id),
      message.priority,
      `${message.partitionID} / ${number(message.offset)}`,
      ago(message.timestamp),
      message.partitionKey ?? "–",
      body(message.message),
    ],
  }));
  const order = make(
    "form",
    { class: "inline", "data-do": "read", "data-keep": true, "data-key": "read" },
    make(
      "select",
      { name: "order", "aria-label": "Which messages" },
      [
        ["newest", "the newest"],
        ["oldest", "the oldest"],
        ["time", "from this time on"],
        ["delivery", "as a new consumer gets them"],
      ].map(([value, text]) => make("option", { value }, text)),
    ),
    make("input", { name: "at", type: "datetime-local", step: 1, "aria-label": "Published at or after, in your time" }),
    make("button", {}, "Show"),
  );
  return make(
    "section",
    { "aria-label": "Messages" },
    heading("Messages", order, make("span", { class: "fact" }, "looking changes nothing")),
    read.refused
      ? make("p", { class: "empty" }, read.refused)
      : table(
          "Messages",
          [["id"], ["priority"], ["partition / offset", "n"], ["published", "n"], ["key"], ["message"]],
          rows,
          read.list ? "The topic keeps no such messages." : "…",
        ),
  );
}

function where({ found }) {
  return make(
    "section",
    { "aria-label": "Where is a message" },
    heading(
      "Why is my message not delivered yet?",
      make(
        "form",
        { class: "inline", "data-do": "explain", "data-keep": true, "data-key": "explain" },
        make("input", {
          name: "id",
          placeholder: "its id, such as 52.0",
          required: true,
          "aria-label": "Id of the message",
          autocomplete: "off",
        }),
        make("button", {}, "Find it"),
      ),
    ),
    make(
      "div",
      { id: "found", "aria-live": "polite" },
      found
        ? [
            found.refused ? make("p", { class: "empty" }, found.refused) : null,
            found.answers
              ? make(
                  "ul",
                  { class: "answers" },
                  make("li", { class: "muted" }, `Message ${found.id}, priority ${found.priority}`),
                  found.answers.map(([who, state, text]) =>
                    make(
                      "li",
                      {},
                      make("b", {}, who),
                      " ",
                      make("span", { class: `badge ${state}` }, state),
                      " ",
                      text,
                    ),
                  ),
                )
              : null,
          ]
        : make("p", { class: "muted" }, "Every publish answers with the message's id; each id below leads here too."),
    ),
  );
}

// (consumer, its state, why) for one message; a sentence for each consumer.
export function reasons(message, { consumers, info } = {}) {
  const all = message.consumers.length
    ? message.consumers
    : [{ ...message, consumer: "any consumer", leaseExpiresAt: null }];
  return all.map((each) => [
    each.consumer,
    each.state === "ready" ? "waiting" : each.state, // The API's "ready" reads as if all were well.
    reason(
      each,
      consumers?.find((known) => known.consumer === each.consumer),
      message,
      info,
    ),
  ]);
}

function reason(each, consumer, message, info) {
  const until = (time) =>
    `${new Date(time).toLocaleString("en-GB")}, in ${duration(Math.max(0, Date.parse(time) - Date.now()))}`;
  switch (each.state) {
    case "delayed":
      return each.dueAt ? `It waits until ${until(each.dueAt)}.` : "It waits for its time.";
    case "leased":
      return `A worker has it. If it is not acknowledged, the lease ends ${until(each.leaseExpiresAt)}.`;
    case "acked":
      return "It is settled: there is nothing left to deliver.";
    case "dead":
      return "It is a dead letter; see its reason below.";
    default:
  }
  if (!consumer) return "Nobody has consumed the topic yet.";
  if (consumer.paused) return "The consumer is paused.";
  const isFull = consumer.inFlight >= (consumer.maxInFlight ?? info.maxInFlight);
  if (isFull) return `The workers hold ${number(consumer.inFlight)}, which is all that maxInFlight allows.`;
  const ahead =
    each.ahead === null
      ? "Many messages go"
      : each.ahead
        ? `${number(each.ahead)} message${each.ahead > 1 ? "s go" : " goes"}`
        : "";
  const late = message.expiresAt ? ` It expires ${until(message.expiresAt)}.` : "";
  return (
    (ahead
      ? `${ahead} first, since they are older or more urgent.`
      : "It is the next one: no worker has asked for it.") + late
  );
}

function publish(info, { published }) {
  if (info.holdsDeadLetters) return null;
  const options = [...info.levels]
    .reverse()
    .map((level) => make("option", { value: level, selected: level === info.levels[0] }, level));
  return make(
    "section",
    { "aria-label": "Publish" },
    heading("Publish a message"),
    make(
      "form",
      { class: "publish", "data-do": "publish", "data-keep": true, "data-key": `publish ${info.levels.join()}` },
      make(
        "label",
        { class: "whole" },
        "Message, as JSON or text",
        make("textarea", { name: "message", rows: 3, required: true, spellcheck: "false" }),
      ),
      make("label", {}, "Priority", make("select", { name: "priority" }, options)),
      make(
        "label",
        {},
        "Key",
        make("input", { name: "partitionKey", maxlength: 256, placeholder: "none", autocomplete: "off" }),
      ),
      make(
        "label",
        {},
        "Delay in seconds",
        make("input", { name: "delay", type: "number", min: 0, placeholder: "none" }),
      ),
      make("button", { class: "main" }, "Publish"),
    ),
    make(
      "p",
      { role: "status", class: published?.isRefused ? "refused" : "published" },
      published?.text ?? "",
      " ",
      published?.id ? find(published.id) : null,
    ),
  );
}
