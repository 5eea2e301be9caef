// The tables of topics and consumers, and the pages that list all of them.

import { actionButton } from "./actions.js";
import { get } from "./api.js";
import { make } from "./dom.js";
import { ago, bytes, count, duration, number, rate } from "./format.js";
import { fillMeter, roomBadges } from "./room.js";
import { store } from "./store.js";
import { PAGE_SIZE, badge, card, dimZero, empty, filters, muted, nameLink, offsetPager, pageTitle, searchBox, select, table, time } from "./widgets.js";

const STATUSES = {
  failing: ["Failing", "bad"],
  no_workers: ["No workers", "bad"],
  stalled: ["Stalled", "bad"],
  falling_behind: ["Falling behind", "warn"],
  paused: ["Paused", "warn"],
  waiting_for_room: ["Waiting for room", "warn"],
  rate_limited: ["Rate limit or pause", "info"], // A node reports a backlog that waits for paused keys in this way too.
  catching_up: ["Catching up", "info"],
  keeping_up: ["Keeping up", "good"],
};
const ATTENTION = { dead_letters: ["New dead letters", "bad"], long_job: ["Long job", "warn"], held_back: ["Held back", "warn"] };

// A consumer without workers is no problem while nothing waits for it.
export function statusBadges({ status, backlog, attention, waitingForRoom }) {
  const [text, tone] = STATUSES[status];
  const more = attention.filter((reason) => reason in ATTENTION).map((reason) => badge(...ATTENTION[reason]));
  const alsoWaits = Boolean(waitingForRoom) && status !== "waiting_for_room" && badge(...STATUSES.waiting_for_room);
  return make("span", { class: "badges" }, badge(text, backlog || status !== "no_workers" ? tone : ""), alsoWaits, more);
}

export function catchUp({ status, backlog, deliverable, catchUpMs }, never = "not at this rate") {
  if (catchUpMs !== null) return `in ${duration(Math.max(catchUpMs, 1000), catchUpMs < 36e5 ? 1 : 2)}`;
  if (backlog && status !== "keeping_up") return never;
  return backlog > deliverable ? "not yet" : "now"; // Workers keep up also while retries, rates or keys hold the rest back.
}

function trend({ status, backlog, backlogRate }) {
  if (!backlog || Math.abs(backlogRate) < 0.1 || status === "keeping_up") return muted("–");
  return make("span", { class: backlogRate > 0 ? "rising" : "falling" }, `${backlogRate > 0 ? "+" : "−"}${rate(Math.abs(backlogRate))}/s`);
}

export const lastPull = ({ lastPullAt }) => (lastPullAt ? time(lastPullAt, ago) : "never");

const numeric = (title, sort, value, format) => ({ title, sort, class: "n", cell: (row) => dimZero(value(row), format) });

export function consumerTable({ consumers, error }, { none, isSortable, showsTopic = true }) {
  if (error) return empty(error);
  const name = ({ topic, consumer }) =>
    make(
      "div",
      { class: "pair" },
      showsTopic ? [nameLink(topic, "topics", topic), muted("/")] : null,
      nameLink(consumer, "topics", topic, "consumers", consumer),
    );
  const columns = [
    { title: showsTopic ? "Topic / consumer" : "Consumer", sort: "name", class: "first", cell: name },
    { title: "Status", sort: "worst", class: "status", cell: statusBadges },
    numeric("Backlog", "backlog", (row) => row.backlog),
    { title: "Trend", class: "n", cell: trend },
    { title: "Oldest", class: "n", cell: (row) => (row.oldestAgeMs === null ? muted("–") : duration(row.oldestAgeMs)) },
    numeric("In flight", "inFlight", (row) => row.inFlight),
    numeric("Delivered/s", "deliveryRate", (row) => row.deliveryRate, rate),
    numeric("Acked/s", "ackRate", (row) => row.ackRate, rate),
    numeric("Failed/s", "failureRate", (row) => row.failureRate, (value) => make("b", { class: "bad" }, rate(value))),
    { title: "Last pull", sort: "lastPullAt", class: "n", cell: lastPull },
    { title: "Caught up", class: "n", cell: catchUp },
  ];
  const text = store.may("consume") ? none : "Consumers are shown only to tokens with the role consume.";
  return table(columns, consumers, { key: (row) => `${row.topic} ${row.consumer}`, none: text, isSortable });
}

export function topicTable({ topics, error }, { none, isShort = false }) {
  if (error) return empty(error);
  const kind = (row) => (row.holdsDeadLetters ? badge("Dead letters") : row.isSqsQueue ? badge("SQS", "info") : row.isWorkQueue && badge("Work queue", "info"));
  const name = (row) => [
    make("div", { class: "pair" }, nameLink(row.topic, "topics", row.topic), kind(row)),
    row.attention?.length > 0 && make("span", { class: "badges" }, roomBadges(row)),
  ];
  const deadLetters = ({ totals, lostDeadLetters }) => [
    dimZero(totals.deadLetters, (value) => make("b", { class: "bad" }, number(value))),
    lostDeadLetters > 0 && make("small", {}, `${number(lostDeadLetters)} lost`),
  ];
  const consumers = ({ totals }) =>
    totals.needingAttention ? badge(`${number(totals.needingAttention)} of ${number(totals.consumers)} need attention`, "warn") : dimZero(totals.consumers);
  const total = (title, field, format) => numeric(title, field, (row) => row.totals[field], format);
  const columns = [
    { title: "Topic", sort: "name", class: "first", cell: name },
    !isShort && { title: "Consumers", sort: "worst", class: "n", cell: consumers },
    total("Published/s", "publishRate", rate),
    !isShort && total("Acked/s", "ackRate", rate),
    total("Backlog", "backlog"),
    !isShort && total("Delayed", "delayed"),
    { title: "Dead letters", sort: "deadLetters", class: "n", cell: deadLetters },
    total("Stored", "stored"),
    !isShort && total("Size", "storedBytes", bytes),
    !isShort && topics.some((row) => typeof row.fill === "number") && { title: "Fill level", sort: "fill", class: "n", cell: fillMeter },
  ];
  return table(columns, topics, { key: (row) => row.topic, none, isSortable: !isShort });
}

export const NO_TOPICS = "There are no topics yet. Publishing a message creates its topic.";
export const NO_CONSUMERS = "There are no consumers yet. A worker's first pull creates its consumer.";

export const listQuery = ({ filter, sort, order, offset }) => ({ filter, sort, order, offset, max: PAGE_SIZE });

export const topicsPage = {
  load: ({ query }) => get("v1/cluster/topics", { ...listQuery(query), status: query.status }),
  view: (page, { query }) => [
    pageTitle("Topics", { actions: actionButton("createTopic") }),
    card(
      count(page.total ?? 0, "topic"),
      filters(searchBox("Filter by name"), select({ name: "status", "aria-label": "Status" }, [["", "Any status"], ["needs_attention", "Needs attention"]])),
      topicTable(page, { none: query.filter || query.status || query.offset ? "No topic matches." : NO_TOPICS }),
      offsetPager(page.topics?.length, page.total),
    ),
  ],
};

export const consumersPage = {
  load: ({ query }) => get("v1/cluster/consumers", { ...listQuery(query), status: query.status }),
  view: (page, { query }) => {
    const statuses = Object.entries(STATUSES).map(([value, [text]]) => [value, text]);
    const choices = [["", "Any status"], ["needs_attention", "Needs attention"], ...statuses];
    const none = query.filter || query.status || query.offset ? "No consumer matches." : NO_CONSUMERS;
    return [
      pageTitle("Consumers"),
      card(
        count(page.total ?? 0, "consumer"),
        filters(searchBox("Filter by topic or name"), select({ name: "status", "aria-label": "Status" }, choices)),
        consumerTable(page, { none, isSortable: true }),
        offsetPager(page.consumers?.length, page.total),
      ),
    ];
  },
};
