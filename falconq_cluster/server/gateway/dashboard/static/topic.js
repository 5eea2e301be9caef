// The page of one topic, or of one of its consumers. A topic with a single consumer is a queue, whose page has the tabs
// of both. Each tab loads and shows its own data below a common title.
//
// A tab gets the page's subject: { info, topicRow, hasSeveral, owner, state, row }. `state` and `row` describe
// `owner.consumer`, and are missing on the page of a topic that has several consumers, or none.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { activityCharts } from "./charts.js";
import { consumerTab } from "./consumer.js";
import { deadTab } from "./dead_jobs.js";
import { make } from "./dom.js";
import { succeededTab } from "./flows.js";
import { bytes, count, duration, number } from "./format.js";
import { textOf } from "./forms.js";
import { JOB_TABS, delayedMessagesTab } from "./jobs.js";
import { limitsCard, readLimits } from "./key_limits.js";
import { consumerLine, linesTable, listQuery, statusBadges } from "./lists.js";
import { messagesTab } from "./messages.js";
import { totalTiles } from "./overview.js";
import { positionsCard, readPositions, sum } from "./partitions.js";
import { fillMeter, roomBadges, roomNotice } from "./room.js";
import { href, nameOf, tabHref } from "./route.js";
import { schedulesTab } from "./schedules.js";
import { loadSchema, settingsFields } from "./settings.js";
import { store } from "./store.js";
import { tailTab } from "./tail.js";
import { badge, card, empty, facts, filters, link, muted, offsetPager, pageTitle, searchBox } from "./widgets.js";

const COUNTED_MAX = 25;
const NO_WORKERS = "No worker has asked for this topic's jobs yet.";

// A token that may only limit keys has nothing else to do on this page, so it gets their card even while that is empty.
const limitsOnly = (topic) => store.may("limit", topic) && !store.may("consume", topic);
const showsLimits = ({ topic, stored }) => limitsOnly(topic) || (stored.keyLimits > 0 && ["consume", "manage"].some((role) => store.may(role, topic)));

const overviewTab = {
  title: "Overview",
  load({ info }, query) {
    const { topic } = info;
    const listed = get("v1/cluster/consumers", { ...listQuery(query), topic });
    const positions = listed.then(({ consumers = [] }) => readPositions(topic, consumers));
    return Promise.all([get("v1/cluster/activity", { topic }), listed, positions, showsLimits(info) ? readLimits(info, query) : {}]);
  },
  view([activity, { consumers = [], total, error }, positions, ownLimits], { info, owner }, query) {
    const [{ totals }, mayList] = [activity, store.may("consume", owner.topic)];
    const links = mayList ? { delayed: tabHref(owner, "delayed"), deadLetters: tabHref(owner, "dead"), stored: tabHref(owner, "messages") } : {};
    const none = error ?? (!mayList ? "The token lacks the role consume for this topic." : query.filter ? "No consumer matches." : NO_WORKERS);
    return [
      totals && totalTiles(totals, totals.consumers ? [totals.needingAttention, count(totals.consumers, "consumer")] : [totals.unhealthyTopics, "1 topic"], links, owner.topic),
      card("Consumers", filters(searchBox("Filter by name")), linesTable(consumers.map(consumerLine), { none, isSortable: true }), offsetPager(consumers.length, total)),
      positions.length > 0 && positionsCard(positions),
      ownLimits.limits && limitsCard(owner, ownLimits, info.stored.keyLimits, actionButton("limitAnyKey", owner)),
      activity.error ? empty(activity.error) : activityCharts(activity, owner.topic),
    ];
  },
};

// The form keeps the version that it was filled from, so that it can't overwrite somebody else's change.
const settingsTab = {
  title: "Settings",
  isStatic: true,
  load: async ({ info }) => ({ ...(await loadSchema()), info, queue: info.sqsQueue && (await get(topicPath(info.topic, "sqs-queue"))) }),
  view({ schema, info, queue }) {
    const mayEdit = store.may("manage", info.topic);
    const form = make(
      "form",
      { class: "settings", "data-do": "submit", "data-action": "saveSettings", "data-topic": info.topic, "data-version": info.version, "data-keep": true, "data-key": `${info.version} ${mayEdit}` },
      settingsFields(schema, info, { mayEdit }),
      make("div", { class: "buttons" }, make("p", { class: "error", role: "alert" }), mayEdit && make("button", { class: "primary" }, "Save changes")),
    );
    const note = muted("SQS clients follow these instead of leaseMs, retry, maxDeliveries and deadLetterTopic");
    return [
      queue && card("SQS attributes", note, queue.error ? empty(queue.error) : facts(Object.entries(queue.attributes))),
      card("Settings", mayEdit ? null : muted("Changing them needs the role manage."), form),
    ];
  },
};

const STORAGE_TABS = { messages: messagesTab, live: tailTab, schedules: schedulesTab, settings: settingsTab };
// A topic's waiting jobs are its messages until a worker comes.
const OTHER_NAMES = { waiting: "messages" };

function tabsOf({ info, owner }) {
  const ofJobs = owner.consumer ? { "": consumerTab, ...JOB_TABS, dead: deadTab, acked: succeededTab } : { "": overviewTab, delayed: delayedMessagesTab, dead: deadTab };
  const all = Object.entries({ ...ofJobs, ...(owner.consumer && !owner.sole ? {} : STORAGE_TABS) });
  return new Map(all.filter(([, tab]) => !(info.holdsDeadLetters && [deadTab, schedulesTab].includes(tab))));
}

// Resolves to the page's subject, or to { error }. `named` is the consumer in the address, if there is one.
async function readSubject(topic, named) {
  const [info, { topics }, { consumers = [], next }] = await Promise.all([
    get(topicPath(topic)),
    get("v1/cluster/topics", { topic, consumers: 1 }),
    store.may("consume", topic) ? get(topicPath(topic, "consumers"), { max: 1 }) : {},
  ]);
  if (info.error) return info;
  const [topicRow, only] = [topics?.[0], next ? undefined : consumers[0]];
  const consumer = named ?? only?.consumer;
  const subject = { info, topicRow, hasSeveral: Boolean(next), owner: { topic, consumer, sole: Boolean(only) } };
  if (!consumer) return subject;
  if (consumer === only?.consumer) return { ...subject, state: only, row: topicRow?.worstConsumers.find((each) => each.consumer === consumer) };
  const [state, rows] = await Promise.all([get(topicPath(topic, "consumers", consumer)), get("v1/cluster/consumers", { topic, consumer })]);
  return state.error ? state : { ...subject, state, row: rows.consumers?.[0] };
}

// Returns the counts that the node keeps anyway. Succeeded jobs have none, and dead ones only that of the whole topic.
// The returned jobs are retrying, postponed or released, so a list that fits on one page has the last word.
async function readCounts({ info, owner, state }) {
  const listed = async (status, otherwise) => {
    const page = state?.returned ? await get(topicPath(owner.topic, "consumers", owner.consumer, "jobs"), { status, max: COUNTED_MAX }) : {};
    return page.jobs && !page.next ? page.jobs.length : otherwise;
  };
  const [retrying, delayed] = await Promise.all([listed("retrying", state?.returned), listed("delayed", info.stored.delayed)]);
  return { waiting: state && sum(Object.values(state.lag)), running: state?.inFlight, retrying, delayed, dead: info.deadLetters };
}

const COUNT_TONES = { running: "info", retrying: "warn", dead: "bad" };

function tabLinks({ subject, tab: current, counts }, query) {
  const { owner } = subject;
  const filter = { key: query.key, error: query.error };
  const tabLink = ([name, tab]) => {
    const prefix = name === "dead" && owner.consumer && !owner.sole ? "up to " : "";
    const total = !filter.key && !filter.error && counts[name] > 0 && badge(prefix + number(counts[name]), COUNT_TONES[name]);
    return link(tabHref(owner, name, tab.listsJobs ? filter : {}), [textOf(tab.title, subject), total], { "aria-current": tab === current && "page" });
  };
  return [...tabsOf(subject)].filter(([, tab]) => !tab.role || store.may(tab.role, owner.topic)).map(tabLink);
}

function summary(info) {
  const { sqsQueue: queue, retention, stored } = info;
  const parts = [
    count(info.partitions, "partition"),
    `${info.levels.length} ${info.levels.length === 1 ? "priority" : "priorities"}`,
    retention.ms ? `retention ${duration(retention.ms)}` : "no age limit",
    retention.bytes && `at most ${bytes(retention.bytes)}`,
    retention.messages && `at most ${count(retention.messages, "message")}`,
    queue ? `visibility timeout ${duration(queue.visibilityTimeoutMs)}` : `lease ${duration(info.leaseMs)}`,
    queue?.deadLetterQueue && `to ${queue.deadLetterQueue} after ${count(queue.maxReceiveCount, "receive")}`,
    stored.outcomeBytes && `outcomes ${bytes(stored.outcomeBytes)}`,
  ];
  return make("span", { class: "muted summary" }, parts.filter(Boolean).join(" · "));
}

function topicNotes({ info, topicRow }) {
  const [queue, lostCount] = [info.sqsQueue, info.stored.lostDeadLetters];
  return [
    queue && badge(queue.fifo ? "SQS FIFO queue" : "SQS queue", "info"),
    queue?.isDeadLetterQueue && badge("Dead-letter queue"),
    info.workQueue && badge("Work queue", "info"),
    info.holdsDeadLetters && badge("Dead-letter topic"),
    roomBadges(topicRow),
    lostCount > 0 && badge(`${count(lostCount, "dead job")} lost`, "bad"),
    typeof topicRow?.fill === "number" && fillMeter(topicRow),
    summary(info),
  ];
}

// A topic without consumers can be paused too. The node then creates the consumer of the workers that name none.
function pauseButton({ info, owner, state }) {
  if (state) return actionButton(state.paused || state.pause ? "resume" : "pause", owner);
  const isNew = info.stored.consumers === 0 && !info.holdsDeadLetters;
  return isNew && actionButton("pause", { topic: owner.topic, consumer: "default", sole: true, isNew });
}

function title(subject, tab) {
  const { info, owner, row } = subject;
  const [{ topic }, isTopic] = [owner, !owner.consumer || owner.sole];
  // Above a list of jobs, "Purge" and "Delete topic" would seem to mean those jobs.
  const onTopic = tab === settingsTab ? ["purge", info.stored.outcomeBytes > 0 && "deleteOutcomes", "deleteTopic"] : [!info.holdsDeadLetters && "publish"];
  return pageTitle(nameOf(owner), {
    trail: [["Topics", href("topics")], ...(isTopic ? [] : [[topic, href("topics", topic)]])],
    notes: [row && statusBadges(row), isTopic && topicNotes(subject)],
    actions: [pauseButton(subject), isTopic && onTopic.map((name) => name && actionButton(name, { topic }))],
  });
}

const SEVERAL_CONSUMERS =
  "This work queue has several consumers. Each of them runs every job, and a job stays until all have finished it. " +
  "If that is a mistake, give all workers the same consumer, and delete the others.";

// The role consume for a topic is enough to see its dead jobs, though not for the topic that stores them.
function deadJobsLink(name) {
  const topic = name.endsWith(".dead") && name.slice(0, -".dead".length);
  return topic && store.may("consume", topic) && ["This token sees these messages as ", link(tabHref({ topic }, "dead"), `the dead jobs of ${topic}`), "."];
}

export const topicPage = {
  async load({ path: [, topic, ...rest], query }, previous) {
    const [named, name] = rest[0] === "consumers" ? rest.slice(1) : [undefined, rest[0]];
    const subject = await readSubject(topic, named);
    if (subject.error) return { ...previous, error: subject.error, isForbidden: subject.isForbidden };
    const tabs = tabsOf(subject);
    const tab = tabs.get(name) ?? tabs.get(OTHER_NAMES[name]) ?? tabs.get("");
    const known = previous?.tab === tab && previous.subject.owner.consumer === subject.owner.consumer && !previous.data.error ? previous.data : undefined;
    const [data, counts] = await Promise.all([tab.isStatic && known ? known : tab.load(subject, query, known), readCounts(subject)]);
    return { subject, tab, data, counts };
  },

  view(loaded, { path: [, topic], query }) {
    const { subject, tab, data, error } = loaded;
    if (error) return [pageTitle(topic, { trail: [["Topics", href("topics")]] }), empty((loaded.isForbidden && deadJobsLink(topic)) || error)];
    return [
      title(subject, tab),
      make("nav", { class: "tabs", "aria-label": "Tabs" }, tabLinks(loaded, query)),
      subject.info.workQueue && subject.hasSeveral && make("p", { class: "notice warn", "data-key": "consumers" }, SEVERAL_CONSUMERS),
      roomNotice(topic, subject.topicRow),
      data.error ? empty(data.error) : tab.view(data, subject, query),
    ];
  },
};
