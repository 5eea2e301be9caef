// The overview of a queue, or of one consumer among several: its rates, backlog, durations, settings, workers and leases.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { activityCharts, timingCharts } from "./charts.js";
import { make } from "./dom.js";
import { ago, count, dateTime, duration, fromNow, limitText, number, rate } from "./format.js";
import { pauseText } from "./job_status.js";
import { OWN_LIMITS, limitsCard, readLimits } from "./key_limits.js";
import { catchUp } from "./lists.js";
import { positionCard, priorityTable } from "./partitions.js";
import { waitText } from "./room.js";
import { jobHref, tabHref } from "./route.js";
import { card, columns, dimZero, empty, facts, link, muted, table, tile, tiles, time, userKey, userText, workerName } from "./widgets.js";

const ERROR_FILTER_CHARS = 100;
const LEASES_SHOWN = 25;
const WORKERS_SHOWN = 25;
const KEYS_SHOWN = 10;
const PAUSES_SHOWN = 5;
const WAITS_FOR = { turn: "Its turn", key_limit: "Its limit of running jobs", key_order: "An earlier message", key_rate: "Its rate", pause: "Its pause", retry: "Its retry" };
const ADVICE = {
  failing: "Most of its recent deliveries have failed. While you fix the cause, you can pause it, so that its messages don't use up their deliveries.",
  no_workers: "No worker has asked for its jobs lately, on any node. Start one.",
  stalled: "Workers are connected, but they have finished no job for unusually long.",
  falling_behind: "Its backlog keeps reaching new peaks, so messages arrive faster than the workers acknowledge them.",
  paused: "It is paused, so its workers receive nothing.",
  rate_limited: "Messages arrive faster than its delivery rates and the pauses of its keys allow, so more workers would not help.",
};

// In a work queue, the default expiry does not apply, and no other one while jobs are unfinished.
function expiry({ workQueue }, { expireAfterMs }) {
  if (!expireAfterMs) return "never";
  return workQueue ? `${duration(expireAfterMs)}, once its jobs are finished` : duration(expireAfterMs);
}

export const consumerTab = {
  title: "Overview",
  load({ info, owner: { topic, consumer } }, query) {
    const own = (part, parameters) => get(topicPath(topic, "consumers", consumer, part), parameters);
    return Promise.all([own("leases"), own("keys", { max: KEYS_SHOWN }), own("workers"), get("v1/cluster/activity", { topic, consumer }), readLimits(info, query), own("position")]);
  },
  view: overview,
};

function advice(owner, row) {
  const texts = {
    dead_letters: () => [`${count(row.newDeadLetters, "job")} died in the last 15 minutes. `, link(tabHref(owner, "dead"), "Show the dead jobs")],
    long_job: () => [`A job has been running for ${duration(row.oldestJob?.runningMs)}, which is unusually long. `, link(tabHref(owner, "running"), "Show the running jobs")],
    failing: () => [ADVICE.failing, " ", link(tabHref(owner, "retrying"), "Show the jobs that wait for a retry")],
    behind: () => row.status !== "failing" && ADVICE[row.status],
    held_back: () => "Its backlog grows, but waits for the limits or the order of its keys, so more workers would not help.",
  };
  const wait = row.waitingForRoom && waitText("Its forwards have", row.waitingForRoom);
  const lines = [wait, ...row.attention.map((reason) => texts[reason]?.())].filter(Boolean);
  return lines.length > 0 && make("div", { class: "notice warn" }, lines.map((line) => make("p", {}, line)));
}

function pausesNotice(owner, pauses) {
  const line = ({ partitionKey: key, until, reason }) => {
    const subject = key === null ? (owner.sole ? "The queue" : "The consumer") : ["The key ", make("strong", {}, userKey(key))];
    return make("p", {}, subject, ` is paused, and resumes ${fromNow(until)}`, reason ? [": ", userText(reason)] : ".");
  };
  const more = pauses.length > PAUSES_SHOWN && make("p", {}, "More keys are paused. See the list of keys below.");
  return pauses.length > 0 && make("div", { class: "notice", role: "note", "aria-label": "Pauses" }, pauses.slice(0, PAUSES_SHOWN).map(line), more);
}

function overview([leases, keys, workers, activity, ownLimits, position], { owner, info, state, row }) {
  const oldest = { title: "Oldest", class: "n", cell: (level) => duration(state.oldestAgeMs[level]) };
  const lost = { title: "Lost to retention", class: "n", cell: (level) => dimZero(state.lost[level]) };
  const maxInFlight = state.maxInFlight ?? info.maxInFlight;
  const isWaitingOut = row?.status === "keeping_up" && row.backlog > row.deliverable;
  const pauses = [state.pause, ...(keys.pauses ?? [])].filter(Boolean);
  const waitsForPause = row?.backlog > 0 && !state.paused && (state.pause || (pauses.length > 0 && row.status === "rate_limited"));
  const unlessOwn = info.stored.keyLimits ? ", unless it has its own" : "";
  const settings = [
    ["Lease", duration(state.leaseMs ?? info.leaseMs)],
    ["Maximum in flight", number(maxInFlight)],
    ["Ordering", state.messagesPerKey > 1 ? `${state.ordering}, ${number(state.messagesPerKey)} messages in a pull` : state.ordering],
    ["Batches", state.batchSize > 1 ? `up to ${number(state.batchSize)} jobs of one key, which count once toward its limits and the rates` : "none"],
    ["Rate", state.rate ? limitText(state.rate) : "no limit"],
    ["Rate of each key", (state.ratePerKey ? limitText(state.ratePerKey) : "no limit") + unlessOwn],
    ["Running jobs of each key", (info.maxInFlightPerKey ? number(info.maxInFlightPerKey) : "no limit") + unlessOwn],
    ["Deleted when idle for", expiry(info, state)],
    ["Created", dateTime(state.createdAt)],
  ];
  return [
    pausesNotice(owner, pauses),
    row && advice(owner, row),
    row &&
      tiles(
        tile("Backlog", number(row.backlog), `${row.deliverable ? "up to " : ""}${number(row.deliverable)} can be taken now`, { address: tabHref(owner, 2 * state.returned > row.backlog ? "retrying" : "waiting") }),
        tile("Running", number(row.inFlight), `of at most ${number(maxInFlight)}`, { address: tabHref(owner, "running") }),
        tile("Retrying", number(state.returned), "failed or postponed", { address: tabHref(owner, "retrying") }),
        tile("Failures", `${rate(row.failureRate)}/s`, state.failed ? `over 30 s; ${number(state.failed)} in all` : "over the last 30 s", { tone: row.status === "failing" ? "bad" : "" }),
        tile("Last pull", row.lastPullAt ? time(row.lastPullAt, ago) : "never", "on any node"),
        waitsForPause && row.catchUpMs === null
          ? tile("Caught up", "not yet", "while a pause lasts")
          : tile("Caught up", catchUp(row, "never"), isWaitingOut ? `${number(row.backlog - row.deliverable)} can't be taken yet` : "at the current rates"),
      ),
    state.lastErrors?.length ? errorsCard(owner, state.lastErrors) : null,
    activity.error ? empty(activity.error) : [activityCharts(activity), timingCharts(activity)],
    workersCard(owner, workers),
    columns(
      card("Undelivered by priority", muted("Most urgent first"), priorityTable(info.levels, "Messages", (level) => state.lag[level] ?? 0, "backlog", oldest, lost)),
      card("Delivery", ["editRates", "limitAnyKey", "seek", "deleteConsumer"].map((name) => actionButton(name, owner)), facts(settings)),
    ),
    keys.byKey ? keysCard(owner, keys, state.ordering) : null,
    info.stored.keyLimits > 0 ? limitsCard(owner, ownLimits, info.stored.keyLimits) : null,
    leasesCard(owner, leases),
    positionCard(position),
  ];
}

const jobCell = (owner, id) => (id ? link(jobHref(owner, id), id) : muted("–"));

function errorsCard(owner, errors) {
  const similar = ({ error }) => {
    const filter = { error: [...error].slice(0, ERROR_FILTER_CHARS).join("") };
    return [link(tabHref(owner, "retrying", filter), "retrying"), muted(" · "), link(tabHref(owner, "dead", filter), "dead")];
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
    key === null ? muted("No key") : link(tabHref(owner, retrying > waiting ? "retrying" : "waiting", { key }), userKey(key), { class: "name", title: key });
  const name = (row) => (ordering === "partition" ? `Partition ${row.partitionID}` : keyLink(row));
  const shown = [
    { title: "Key", class: "first", cell: name },
    { title: "Waiting", class: "n", cell: (row) => dimZero(row.waiting) },
    { title: "Retrying", class: "n", cell: (row) => dimZero(row.retrying) },
    ...(keys.some((row) => row.postponed) ? [{ title: "Postponed", class: "n", cell: (row) => dimZero(row.postponed ?? 0) }] : []),
    ...(keys.some((row) => row.inFlight !== null) ? [{ title: ordering === "none" ? "Running" : "Unsettled", class: "n", cell: (row) => dimZero(row.inFlight ?? 0) }] : []),
    ...(keys.some((row) => row.maxInFlight || row.rate) ? OWN_LIMITS : []),
    { title: "Oldest published", class: "n", cell: (row) => (row.oldestAt ? dateTime(row.oldestAt) : muted("–")) },
    { title: "Waits for", class: "text", cell: (row) => (row.pause ? pauseText(row.pause) : WAITS_FOR[row.waitsFor]) },
    { title: "Actions", class: "n", cell: ({ partitionKey: key, pause }) => key !== null && ["limitKey", pause ? "resumeKey" : "pauseKey"].map((action) => [actionButton(action, { ...owner, key }), " "]) },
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
