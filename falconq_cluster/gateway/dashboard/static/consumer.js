// The page of one consumer: its rates, backlog, settings, workers and leases, and a tab for each state of its jobs.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { activityCharts } from "./charts.js";
import { make } from "./dom.js";
import { count, dateTime, duration, fromNow, number, rate } from "./format.js";
import { pauseText } from "./job_status.js";
import { JOB_LISTS, jobsCard, readJobs } from "./jobs.js";
import { catchUp, lastPull, statusBadges } from "./lists.js";
import { waitText } from "./room.js";
import { consumerHref, href, jobHref } from "./route.js";
import { priorityTable } from "./topic.js";
import { badge, card, columns, dimZero, empty, facts, link, muted, pageTitle, table, tile, tiles, userText, workerName } from "./widgets.js";

const ERROR_FILTER_CHARS = 100;
const LEASES_SHOWN = 25;
const WORKERS_SHOWN = 25;
const KEYS_SHOWN = 10;
const PAUSES_SHOWN = 5;
const COUNTED_MAX = 25;
const DEFAULT_EXPIRY_MS = 7 * 864e5;
const WAITS_FOR = { turn: "Its turn", key_limit: "Its limit in flight", key_order: "An earlier message", key_rate: "Its rate", pause: "Its pause", retry: "Its retry" };
const ADVICE = {
  failing: "Most of its recent deliveries have failed. While you fix the cause, you can pause it, so that its messages don't use up their deliveries.",
  no_workers: "No worker has pulled from this consumer in the last minute, on any node. Start one, or delete the consumer.",
  stalled: "Workers are connected, but they have acknowledged nothing for a minute.",
  falling_behind: "Messages arrive at least as fast as the workers acknowledge them.",
  paused: "The consumer is paused, so its workers receive nothing.",
  rate_limited: "Messages arrive faster than its delivery rates and the pauses of its keys allow, so more workers would not help.",
};

const limit = ({ messages, perMs, burst }) => `${number(messages)} in ${duration(perMs)}${burst ? `, ${number(burst)} at once` : ""}`;

// In a work queue, the default expiry does not apply, and no other one while jobs are unfinished.
function expiry({ workQueue }, { expireAfterMs }) {
  if (!expireAfterMs || (workQueue && expireAfterMs === DEFAULT_EXPIRY_MS)) return "never";
  return workQueue ? `${duration(expireAfterMs)}, once its jobs are finished` : duration(expireAfterMs);
}

const listOf = (path) => (Object.hasOwn(JOB_LISTS, path[4]) ? path[4] : null);

// Returns the counts that the node keeps anyway. Succeeded jobs have none, and dead ones only that of the whole topic.
// The returned jobs are retrying, postponed or released, so a list that fits on one page has the last word.
function tabCounts(info, state, consumerCount, [retrying, delayed]) {
  const listed = (page, otherwise) => (page?.jobs && !page.next ? page.jobs.length : otherwise);
  const counted = (total, tone, prefix = "") => total > 0 && badge(prefix + number(total), tone);
  return {
    running: counted(state.inFlight, "info"),
    retrying: counted(listed(retrying, state.returned), "warn"),
    waiting: counted(Object.values(state.lag).reduce((sum, lag) => sum + lag, 0)),
    delayed: counted(listed(delayed, info.stored.delayed)),
    dead: counted(info.deadLetters, "bad", consumerCount === 1 ? "" : "up to "),
  };
}

export const consumerPage = {
  load({ path, query }, previous) {
    const [, topic, , consumer] = path;
    const own = (part, parameters) => get(topicPath(topic, "consumers", consumer, ...part), parameters);
    const readOverview = () =>
      Promise.all([own(["leases"]), own(["keys"], { max: KEYS_SHOWN }), own(["workers"]), get("v1/cluster/activity", { topic, consumer })]);
    const state = own([]);
    const readReturned = ({ returned }) => Promise.all((returned ? ["retrying", "delayed"] : []).map((status) => own(["jobs"], { status, max: COUNTED_MAX })));
    return Promise.all([
      get(topicPath(topic)),
      state,
      get("v1/cluster/consumers", { topic, consumer }),
      listOf(path) ? (previous?.[3].renew() ?? readJobs({ topic, consumer }, listOf(path), query)) : readOverview(),
      get("v1/cluster/consumers", { topic, max: 1 }),
      state.then(readReturned),
    ]);
  },

  view([info, state, rows, data, all, returned], { path, query }) {
    const [, topic, , consumer] = path;
    const [owner, current] = [{ topic, consumer }, listOf(path)];
    const trail = [["Topics", href("topics")], [topic, href("topics", topic)]];
    const failed = [info, state, rows].find((response) => response.error);
    if (failed) return [pageTitle(consumer, { trail }), empty(failed.error)];
    const [row] = rows.consumers;
    // Above a list of jobs, "Delete consumer" would stand beside the actions on the selection.
    const actions = [state.paused || state.pause ? "resume" : "pause", ...(current ? [] : ["editRates", "seek", "deleteConsumer"])].map((name) => actionButton(name, owner));
    const filter = { key: query.key, error: query.error };
    const counts = filter.key || filter.error ? {} : tabCounts(info, state, all.total, returned);
    const tabs = [
      link(consumerHref(owner), "Overview", { "aria-current": !current && "page" }),
      Object.entries(JOB_LISTS).map(([status, { title }]) => link(consumerHref(owner, status, filter), [title, counts[status]], { "aria-current": status === current && "page" })),
    ];
    return [
      pageTitle(consumer, { trail, notes: row && statusBadges(row), actions }),
      make("nav", { class: "tabs", "aria-label": "Jobs of the consumer" }, tabs),
      current ? jobsCard(data, info, owner, current, query) : overview(owner, info, state, row, data),
    ];
  },
};

function advice(owner, row) {
  const texts = {
    dead_letters: () => [`It has made ${count(row.newDeadLetters, "dead letter")} in the last 15 minutes. `, link(consumerHref(owner, "dead"), "Show the dead jobs")],
    long_job: () => [`A job has been running for ${duration(row.oldestJob?.runningMs)}, which is unusually long. `, link(consumerHref(owner, "running"), "Show the running jobs")],
    failing: () => [ADVICE.failing, " ", link(consumerHref(owner, "retrying"), "Show the jobs that wait for a retry")],
    behind: () => row.status !== "failing" && ADVICE[row.status],
    held_back: () => "Its backlog grows, but waits for the limits or the order of its keys, so more workers would not help.",
  };
  const wait = row.waitingForRoom && waitText("Its forwards have", row.waitingForRoom);
  const lines = [wait, ...row.attention.map((reason) => texts[reason]?.())].filter(Boolean);
  return lines.length > 0 && make("div", { class: "notice warn" }, lines.map((line) => make("p", {}, line)));
}

function pausesNotice(pauses) {
  const line = ({ partitionKey: key, until, reason }) => {
    const subject = key === null ? "The consumer" : ["The key ", make("strong", {}, userText(key))];
    return make("p", {}, subject, ` is paused, and resumes ${fromNow(until)}`, reason ? [": ", userText(reason)] : ".");
  };
  const more = pauses.length > PAUSES_SHOWN && make("p", {}, "More keys are paused. See the list of keys below.");
  return pauses.length > 0 && make("div", { class: "notice", role: "note", "aria-label": "Pauses" }, pauses.slice(0, PAUSES_SHOWN).map(line), more);
}

function overview(owner, info, state, row, [leases, keys, workers, activity]) {
  const oldest = { title: "Oldest", class: "n", cell: (level) => duration(state.oldestAgeMs[level]) };
  const lost = { title: "Lost to retention", class: "n", cell: (level) => dimZero(state.lost[level]) };
  const maxInFlight = state.maxInFlight ?? info.maxInFlight;
  const isWaitingOut = row?.status === "keeping_up" && row.backlog > row.deliverable;
  const pauses = [state.pause, ...(keys.pauses ?? [])].filter(Boolean);
  const waitsForPause = row?.backlog > 0 && !state.paused && (state.pause || (pauses.length > 0 && row.status === "rate_limited"));
  const settings = [
    ["Lease", duration(state.leaseMs ?? info.leaseMs)],
    ["Maximum in flight", number(maxInFlight)],
    ["Ordering", state.messagesPerKey > 1 ? `${state.ordering}, ${number(state.messagesPerKey)} messages in a pull` : state.ordering],
    ["Rate", state.rate ? limit(state.rate) : "no limit"],
    ["Rate of each key", state.ratePerKey ? limit(state.ratePerKey) : "no limit"],
    ["Deleted when idle for", expiry(info, state)],
    ["Created", dateTime(state.createdAt)],
  ];
  return [
    pausesNotice(pauses),
    row && advice(owner, row),
    row &&
      tiles(
        tile("Backlog", number(row.backlog), `${row.deliverable ? "up to " : ""}${number(row.deliverable)} can be taken now`, { address: consumerHref(owner, 2 * state.returned > row.backlog ? "retrying" : "waiting") }),
        tile("In flight", number(row.inFlight), `of at most ${number(maxInFlight)}`, { address: consumerHref(owner, "running") }),
        tile("Returned", number(state.returned), "retrying or postponed", { address: consumerHref(owner, "retrying") }),
        tile("Failures", `${rate(row.failureRate)}/s`, state.failed ? `over 30 s; ${number(state.failed)} in all` : "over the last 30 s", { tone: row.status === "failing" ? "bad" : "" }),
        tile("Last pull", lastPull(row), "on any node"),
        waitsForPause && row.catchUpMs === null
          ? tile("Caught up", "not yet", "while a pause lasts")
          : tile("Caught up", catchUp(row, "never"), isWaitingOut ? `${number(row.backlog - row.deliverable)} can't be taken yet` : "at the rates of the last 30 s"),
      ),
    state.lastErrors?.length ? errorsCard(owner, state.lastErrors) : null,
    activity.error ? empty(activity.error) : activityCharts(activity),
    workersCard(owner, workers),
    columns(
      card("Undelivered by priority", muted("Most urgent first"), priorityTable(info.levels, "Messages", (level) => state.lag[level] ?? 0, "backlog", oldest, lost)),
      card("Settings", null, facts(settings)),
    ),
    keys.byKey ? keysCard(owner, keys, state.ordering) : null,
    leasesCard(owner, leases),
  ];
}

const jobCell = (owner, id) => (id ? link(jobHref(owner, id), id) : muted("–"));

function errorsCard(owner, errors) {
  const similar = ({ error }) => {
    const filter = { error: [...error].slice(0, ERROR_FILTER_CHARS).join("") };
    return [link(consumerHref(owner, "retrying", filter), "retrying"), muted(" · "), link(consumerHref(owner, "dead", filter), "dead")];
  };
  const shown = [
    { title: "Error", class: "text", cell: (row) => userText(row.error) },
    { title: "Last reported", class: "n", cell: (row) => dateTime(row.at) },
    { title: "Last job", class: "n", cell: (row) => jobCell(owner, row.jobId) },
    { title: "Jobs with it", class: "n links", cell: similar },
  ];
  return card("Last errors", muted("The last five, newest first."), table(shown, errors, { key: (row) => row.error }));
}

function workersCard(owner, { workers, total, error }) {
  const shown = [
    { title: "Worker", class: "text", cell: workerName },
    { title: "Node", cell: (row) => row.node },
    { title: "Last seen", class: "n", cell: (row) => (row.lastSeenMs < 5000 ? "just now" : `${duration(row.lastSeenMs, 1)} ago`) },
    { title: "Running", class: "n", cell: (row) => dimZero(row.running) },
    { title: "Oldest job", class: "n", cell: (row) => jobCell(owner, row.oldestJob?.id) },
    { title: "Running for", class: "n", cell: (row) => duration(row.oldestJob?.runningMs) },
  ];
  const none = "No worker that names itself is connected. The Python and TypeScript workers do.";
  const note = total > WORKERS_SHOWN && muted(`${WORKERS_SHOWN} of ${number(total)}, those with the oldest jobs first`);
  return card("Workers", note, error ? empty(error) : table(shown, workers.slice(0, WORKERS_SHOWN), { key: (row) => row.id, none }));
}

function keysCard(owner, { keys: waiting, pauses = [], unsorted, exact: isExact }, ordering) {
  const idle = pauses.filter((pause) => !waiting.some((row) => row.partitionKey === pause.partitionKey));
  const keys = [...waiting, ...idle.map((pause) => ({ partitionKey: pause.partitionKey, waiting: 0, retrying: 0, inFlight: null, pause }))];
  const keyLink = ({ partitionKey: key, waiting, retrying }) =>
    key === null ? muted("No key") : link(consumerHref(owner, retrying > waiting ? "retrying" : "waiting", { key }), userText(key), { class: "name", title: key });
  const name = (row) => (ordering === "partition" ? `Partition ${row.partitionID}` : keyLink(row));
  const shown = [
    { title: "Key", class: "first", cell: name },
    { title: "Waiting", class: "n", cell: (row) => dimZero(row.waiting) },
    { title: "Retrying", class: "n", cell: (row) => dimZero(row.retrying) },
    ...(keys.some((row) => row.postponed) ? [{ title: "Postponed", class: "n", cell: (row) => dimZero(row.postponed ?? 0) }] : []),
    ...(keys.some((row) => row.inFlight !== null) ? [{ title: "In flight", class: "n", cell: (row) => dimZero(row.inFlight ?? 0) }] : []),
    { title: "Oldest published", class: "n", cell: (row) => (row.oldestAt ? dateTime(row.oldestAt) : muted("–")) },
    { title: "Waits for", class: "text", cell: (row) => (row.pause ? pauseText(row.pause) : WAITS_FOR[row.waitsFor]) },
    { title: "Actions", class: "n", cell: ({ partitionKey: key, pause }) => key !== null && actionButton(pause ? "resumeKey" : "pauseKey", { ...owner, key }) },
  ];
  const note = unsorted ? `${number(unsorted)} not sorted by key yet` : isExact ? "Largest first" : "A sample of many similar keys";
  const key = (row) => JSON.stringify([row.partitionKey, row.partitionID]);
  return card("Keys with the largest backlog", muted(note), table(shown, keys, { key, none: "No key has a backlog." }));
}

function leasesCard(owner, { holders, complete, error }) {
  if (error) return card("Leases", null, empty(error));
  const shown = [
    { title: "Held by", class: "text", cell: (row) => (row.worker ? workerName(row.worker) : [row.stream ? "Stream " : "Pull ", make("code", {}, row.holder)]) },
    { title: "Messages", class: "n", cell: (row) => number(row.messages) },
    { title: "Redelivered", class: "n", cell: (row) => dimZero(row.redelivered) },
    { title: "Oldest job", class: "n", cell: (row) => jobCell(owner, row.jobId) },
    { title: "Running for", class: "n", cell: (row) => duration(row.runningMs) },
    { title: "Expires", class: "n", cell: (row) => fromNow(row.expiresAt) },
  ];
  const note = complete && holders.length <= LEASES_SHOWN ? "One row for each pull or stream" : `The first ${LEASES_SHOWN} of many`;
  return card("Leases", muted(note), table(shown, holders.slice(0, LEASES_SHOWN), { key: (row) => row.holder, none: "No worker holds a message." }));
}
