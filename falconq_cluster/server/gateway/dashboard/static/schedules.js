// The tab of a topic's schedules, and the page with those of all topics.

import { actionButton } from "./actions.js";
import { IN_LIST, get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { ago, count, duration, fromNow, number } from "./format.js";
import { listQuery } from "./lists.js";
import { preview } from "./messages.js";
import { href, jobHref } from "./route.js";
import { PAGE_SIZE, badge, card, cursorOf, cursorPager, dimZero, empty, filters, link, muted, offsetPager, pageTitle, searchBox, select, table, time } from "./widgets.js";

const OUTCOMES = { missed: ["Missed", "warn"], skipped: ["Skipped", "warn"], refused: ["Refused", "bad"] };

const UNFINISHED = { paused: "waits for a paused consumer", no_consumer: "has no consumer", steps: "has unfinished steps", unknown: "is unfinished" };

function blocker(topic, { jobId, consumer, reason }) {
  return make("small", {}, jobId ? link(jobHref({ topic, consumer }, jobId), `Job ${jobId}`) : "Its job", ` ${UNFINISHED[reason] ?? `is ${reason}`}`);
}

function lastRun({ topic, lastRun: run, skippedInARow, waitsFor }) {
  if (!run) return muted("never");
  if (run.id) return link(jobHref({ topic }, run.id), time(run.at, ago));
  const [text, tone] = OUTCOMES[run.outcome];
  const note = run.error ? `${text}: ${run.error}` : skippedInARow > 1 ? `${text} ${number(skippedInARow)} times in a row` : text;
  return [time(run.at, ago), make("div", {}, badge(note, tone)), waitsFor && blocker(topic, waitsFor)];
}

function actions({ topic, schedule, paused }) {
  const names = ["editSchedule", "runSchedule", paused ? "resumeSchedule" : "pauseSchedule", "deleteSchedule"];
  return names.map((name) => [actionButton(name, { topic, schedule }), " "]);
}

function leftOut({ runs }) {
  const outcomes = Object.keys(OUTCOMES).filter((outcome) => runs[outcome]);
  return outcomes.length ? outcomes.map((outcome) => make("div", {}, `${number(runs[outcome])} ${outcome}`)) : muted("0");
}

export function scheduleTable(schedules, { none, showsTopic = false }) {
  const name = ({ topic, schedule }) => [
    make("span", { class: "name", title: schedule }, schedule),
    showsTopic && make("small", {}, link(href("topics", topic, "schedules"), topic, { class: "name", title: topic })),
  ];
  const columns = [
    { title: "Schedule", class: "brief", cell: name },
    { title: "Runs", class: "timing", cell: (row) => (row.cron ? [make("code", {}, row.cron), " ", muted(row.timeZone)] : `Every ${duration(row.everyMs, 4)}`) },
    { title: "Next run", cell: (row) => (row.paused ? badge("Paused", "warn") : row.nextRunAt ? time(row.nextRunAt, fromNow) : muted("never")) },
    { title: "Last run", class: "status", cell: lastRun },
    { title: "Published", class: "n", cell: (row) => dimZero(row.runs.published) },
    { title: "Left out", class: "n", cell: leftOut },
    { title: "Message", class: "brief", cell: preview },
    { title: "Actions", class: "n", cell: actions },
  ];
  return table(columns, schedules, { key: (row) => `${row.topic}/${row.schedule}`, none });
}

export const schedulesTab = {
  title: "Schedules",
  role: "consume",
  load: ({ info: { topic } }, query) => get(topicPath(topic, "schedules"), { max: PAGE_SIZE, after: cursorOf(query) }, IN_LIST),
  view: ({ schedules, next }, { info: { topic } }) =>
    card("Schedules", actionButton("createSchedule", { topic }), scheduleTable(schedules, { none: "This topic has no schedules." }), cursorPager(next)),
};

export const schedulesPage = {
  load: ({ query }) => get("v1/cluster/schedules", { ...listQuery(query), status: query.status }, IN_LIST),
  view(page, { query }) {
    const none = query.filter || query.status || query.offset ? "No schedule matches." : "There are no schedules yet.";
    return [
      pageTitle("Schedules", { actions: actionButton("createSchedule", {}, { class: "primary" }) }),
      card(
        count(page.total ?? 0, "schedule"),
        filters(searchBox("Filter by topic or name"), select({ name: "status", "aria-label": "Status" }, [["", "Any status"], ["needs_attention", "Needs attention"]])),
        page.error ? empty(page.error) : scheduleTable(page.schedules, { none, showsTopic: true }),
        offsetPager(page.schedules?.length, page.total),
      ),
    ];
  },
};
