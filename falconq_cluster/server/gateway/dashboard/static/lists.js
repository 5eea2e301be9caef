// The table of topics and consumers, and the page that lists all topics.

import { actionButton } from "./actions.js";
import { get } from "./api.js";
import { make } from "./dom.js";
import { bytes, count, duration, number, rate } from "./format.js";
import { fillMeter, roomBadges } from "./room.js";
import { tabHref } from "./route.js";
import { store } from "./store.js";
import { PAGE_SIZE, badge, card, dimZero, empty, filters, link, muted, offsetPager, pageTitle, searchBox, select, table } from "./widgets.js";

const CONSUMERS_OF_TOPIC = 3;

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
const ATTENTION = { dead_letters: ["New dead jobs", "bad"], long_job: ["Long job", "warn"], held_back: ["Held back", "warn"] };

// A consumer without workers is no problem while nothing waits for it.
export function statusBadges({ status, backlog, attention, waitingForRoom }) {
  const [text, tone] = STATUSES[status];
  const more = attention.filter((reason) => reason in ATTENTION).map((reason) => badge(...ATTENTION[reason]));
  const alsoWaits = Boolean(waitingForRoom) && status !== "waiting_for_room" && badge(...STATUSES.waiting_for_room);
  const isOverruled = status === "keeping_up" && attention.includes("held_back");
  return [!isOverruled && badge(text, backlog || status !== "no_workers" ? tone : ""), alsoWaits, more];
}

// An estimate of a minute or more is rounded to the nearest minute.
const roughly = (ms) => (ms < 6e4 ? Math.max(ms, 1000) : Math.round(ms / 6e4) * 6e4);

export function catchUp({ status, backlog, deliverable, catchUpMs }, never = "not at this rate") {
  if (catchUpMs !== null) return `in ${duration(roughly(catchUpMs))}`;
  if (status === "catching_up") return "not known yet"; // No job has ended since the backlog began.
  if (backlog && status !== "keeping_up") return never;
  return backlog > deliverable ? "not yet" : "now"; // Workers keep up also while retries, rates or keys hold the rest back.
}

// A line of the table has `owner`, and shows a topic (`ofTopic`), a consumer (`ofConsumer`), or a queue, which is both.
export const consumerLine = (row) => ({ owner: { topic: row.topic, consumer: row.consumer }, ofConsumer: row });

function topicLines(row) {
  const { topic, totals, worstConsumers } = row;
  if (totals.consumers === 1) return [{ owner: { topic }, ofTopic: row, ofConsumer: worstConsumers[0] }];
  return [{ owner: { topic }, ofTopic: row }, ...worstConsumers.map(consumerLine)];
}

function topicBadges(row) {
  const { consumers, skippingSchedules } = row.totals;
  const isRead = consumers > 0 || row.holdsDeadLetters || !store.may("consume", row.topic);
  return [
    consumers > 1 && badge(count(consumers, "consumer"), row.isWorkQueue ? "warn" : ""),
    !isRead && !row.attention?.includes("no_workers") && badge("No workers"),
    row.holdsDeadLetters && badge("Dead-letter topic"),
    roomBadges(row),
    skippingSchedules > 0 && badge("Schedule skips", "warn"),
  ];
}

// A phone shows the status only of lines that are not quiet.
function isQuiet({ ofTopic, ofConsumer }) {
  if (ofTopic?.totals.unhealthyTopics || (ofTopic?.isWorkQueue && ofTopic.totals.consumers > 1)) return false;
  return !ofConsumer || (!ofConsumer.needsAttention && ["keeping_up", "catching_up", "no_workers"].includes(ofConsumer.status));
}

// `countOf(line)` returns undefined where the line has no such count.
const stateColumn = (title, tab, sort, countOf, tone = "") => ({
  title,
  sort,
  class: `n state ${tab}`,
  cell(line) {
    const total = countOf(line);
    if (total === undefined) return null;
    const mayList = store.may("consume", line.owner.topic);
    const label = `${number(total)} ${tab} in ${[line.owner.topic, line.owner.consumer].filter(Boolean).join(" / ")}`;
    const lostCount = tab === "dead" && line.ofTopic.lostDeadLetters;
    return [
      mayList ? link(tabHref(line.owner, tab), number(total), { class: total ? tone : "muted", "aria-label": label }) : dimZero(total),
      lostCount > 0 && make("small", {}, `${number(lostCount)} lost`),
    ];
  },
});

// Until its first worker comes, all that a topic stores is waiting.
function waitingCount({ ofTopic, ofConsumer }) {
  if (ofConsumer) return ofConsumer.backlog - ofConsumer.returned;
  return ofTopic.totals.consumers || ofTopic.holdsDeadLetters || !store.may("consume", ofTopic.topic) ? undefined : ofTopic.totals.stored;
}

const figure = (title, sort, cell, kind = "") => ({ title, sort, class: `n figure ${kind}`, cell });

export function linesTable(lines, { none, isSortable = false }) {
  const hasTopics = lines.some((line) => line.ofTopic);
  const name = ({ owner }) => {
    const text = owner.consumer ?? owner.topic;
    return link(tabHref(owner), text, { class: hasTopics && owner.consumer ? "name nested" : "name", title: text });
  };
  const status = (line) =>
    make("span", { class: isQuiet(line) ? "badges quiet" : "badges" }, line.ofConsumer && statusBadges(line.ofConsumer), line.ofTopic && topicBadges(line.ofTopic));
  const columns = [
    { title: hasTopics ? "Topic" : "Consumer", sort: "name", class: "first", cell: name },
    { title: "Status", sort: "worst", class: "status", cell: status },
    stateColumn("Waiting", "waiting", "backlog", waitingCount),
    stateColumn("Running", "running", "inFlight", (line) => line.ofConsumer?.inFlight),
    stateColumn("Retrying", "retrying", null, (line) => line.ofConsumer?.returned),
    hasTopics && stateColumn("Delayed", "delayed", "delayed", (line) => line.ofTopic?.totals.delayed),
    hasTopics && stateColumn("Dead", "dead", "deadLetters", (line) => line.ofTopic?.totals.deadLetters, "bad"),
    hasTopics && figure("Published/s", "publishRate", ({ ofTopic }) => ofTopic && dimZero(ofTopic.totals.publishRate, rate), "minor"),
    figure("Acked/s", "ackRate", ({ owner, ofTopic, ofConsumer }) => store.may("consume", owner.topic) && dimZero((ofConsumer ?? ofTopic.totals).ackRate, rate)),
    figure("Oldest", null, ({ ofConsumer }) => ofConsumer && (ofConsumer.oldestAgeMs === null ? muted("–") : duration(ofConsumer.oldestAgeMs, 1)), "minor"),
    figure("Caught up", null, ({ ofConsumer }) => ofConsumer && catchUp(ofConsumer)),
    hasTopics && isSortable && figure("Size", "storedBytes", ({ ofTopic }) => ofTopic && dimZero(ofTopic.totals.storedBytes, bytes)),
    lines.some((line) => typeof line.ofTopic?.fill === "number") && figure("Fill level", "fill", ({ ofTopic }) => ofTopic && fillMeter(ofTopic)),
  ];
  const key = ({ owner }) => [owner.topic, owner.consumer].filter(Boolean).join(" ");
  return make("div", { class: "lines" }, table(columns, lines, { key, none, isSortable }));
}

export const readTopics = (parameters) => get("v1/cluster/topics", { consumers: CONSUMERS_OF_TOPIC, hide: "dead_letter_topics", ...parameters });
export const topicTable = ({ topics, error }, options) => (error ? empty(error) : linesTable(topics.flatMap(topicLines), options));

export const NO_TOPICS = "There are no topics yet. Publishing a message creates its topic.";

export const listQuery = ({ filter, sort, order, offset }) => ({ filter, sort, order, offset, max: PAGE_SIZE });

export const topicsPage = {
  load({ query }) {
    const status = query.status === "needs_attention" ? "unhealthy" : query.status;
    // Links to the list of consumers lead here, and may have an order that topics lack.
    const sort = ["failureRate", "lastPullAt"].includes(query.sort) ? "worst" : query.sort;
    return readTopics({ ...listQuery(query), sort, ...(status === "all" ? { hide: "nothing" } : { status }) });
  },
  view(page, { query }) {
    const statuses = Object.entries(STATUSES).map(([value, [text]]) => [value, text]);
    const choices = [["", "Any status"], ["needs_attention", "Needs attention"], ...statuses, ["all", "With dead-letter topics"]];
    return [
      pageTitle("Topics", { actions: actionButton("createTopic") }),
      card(
        page.error ? "Topics" : count(page.total, "topic"),
        filters(searchBox("Filter by name"), select({ name: "status", "aria-label": "Status" }, choices)),
        topicTable(page, { none: query.filter || query.status || query.offset ? "No topic matches." : NO_TOPICS, isSortable: true }),
        offsetPager(page.topics?.length, page.total),
      ),
    ];
  },
};
