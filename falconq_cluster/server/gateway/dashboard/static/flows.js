// The tab of the jobs that have succeeded. A job that has forwarded steps stands for its flow, which may still be running,
// or have failed. So in a queue that has such jobs, the tab is called "Flows", and shows the status of each.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make, redraw } from "./dom.js";
import { ago, duration, exact } from "./format.js";
import { statusBadge } from "./job_status.js";
import { TRIES, WORKER, jobRows, when } from "./jobs.js";
import { Listing } from "./listing.js";
import { FLOW_STATUSES, flowBadges, stepsBar } from "./progress.js";
import { jobHref, tabHref } from "./route.js";
import { listingView } from "./selection.js";
import { causeText, questionLinks, stepLink } from "./steps.js";
import { card, cursorOf, filters, link, muted, refreshButton, searchBox, select, userKey } from "./widgets.js";

const jobsPath = ({ topic, consumer }) => topicPath(topic, "consumers", consumer, "jobs");
const PARAMETERS = { status: "acked", flows: true };
const hasFlowsByTopic = new Map();

// The newest job decides, until a list shows a flow. Counting its steps may take a while, so no page waits for that.
function hasFlows({ info, owner }) {
  if (!hasFlowsByTopic.has(owner.topic) && info.stored.outcomeBytes > 0) {
    hasFlowsByTopic.set(owner.topic, false);
    get(jobsPath(owner), { ...PARAMETERS, max: 1 }).then(({ jobs }) => {
      if (!jobs?.length) hasFlowsByTopic.delete(owner.topic);
      else noteFlows(owner.topic, jobs);
    });
  }
  return hasFlowsByTopic.get(owner.topic);
}

function noteFlows(topic, jobs) {
  if (hasFlowsByTopic.get(topic) || !jobs.some((job) => job.flow)) return;
  hasFlowsByTopic.set(topic, true);
  queueMicrotask(redraw);
}

export const retryFlowButton = ({ dead, cancellation }, { topic, id }) => dead > 0 && !cancellation && actionButton("retryFlow", { topic, id });

const JOB_COLUMNS = [TRIES, when("Ended", "endedAt", ago), { title: "Duration", class: "n", cell: (job) => duration(job.durationMs) }, WORKER];

const stepsCell = ({ flow }) =>
  flow ? make("span", { class: "meter" }, stepsBar(flow, flow.cancellation), `${exact(flow.succeeded)} of ${exact(flow.total)}`) : muted("No steps are known");

function whyCell({ flow }) {
  if (flow?.cause) return [stepLink(flow.cause), " ", causeText(flow.cause)];
  return flow?.openQuestions.length ? questionLinks(flow.openQuestions) : muted("–");
}

const UNIQUE_KEY = { title: "Unique key", cell: ({ uniqueKey: key }) => (key ? make("span", { class: "name whole" }, userKey(key)) : muted("–")) };

const flowColumns = (topic, jobs) => [
  jobs.some((job) => job.uniqueKey) && UNIQUE_KEY,
  when("Published", "publishedAt", ago),
  { title: "Status", class: "text", cell: (job) => make("span", { class: "badges" }, job.flow ? flowBadges(job.flow) : statusBadge(job), job.flow?.openQuestions.length > 0 && statusBadge({ awaits: "answer" })) },
  jobs.some(({ flow }) => flow?.cause || flow?.openQuestions.length) && { title: "Cause or question", class: "text", cell: whyCell },
  { title: "Succeeded steps", class: "text steps-bar", cell: stepsCell },
  { title: "Actions", class: "n", cell: (job) => job.flow && retryFlowButton(job.flow, { topic, id: job.jobId }) },
];

const CHOICES = [["", "Any status"], ...Object.entries(FLOW_STATUSES).map(([value, [text]]) => [value, text]), ["answer", "Waits for answer"], ["dead", "With dead steps"]];
const matches = ({ flow }, choice) => (choice === "dead" ? flow?.dead > 0 : (flow?.flowStatus ?? "succeeded") === choice);

// The list of jobs has their messages, but only the list of flows can be searched by a unique key or for questions.
function sourceOf(owner, { key, unique, flow: choice }) {
  const awaits = choice === "answer" ? choice : undefined;
  const isWanted = choice && !awaits && ((job) => matches(job, choice));
  if (!unique && !awaits) return { path: jobsPath(owner), parameters: { ...PARAMETERS, partitionKey: key }, field: "jobs", isWanted };
  const rowOf = (flow) => ({ ...flow, flow, jobId: flow.id, hasMessage: false });
  return { path: topicPath(owner.topic, "flows"), parameters: { partitionKey: key, uniqueKey: unique, awaits }, field: "flows", rowOf, isWanted };
}

export const succeededTab = {
  title: (subject) => (hasFlows(subject) ? "Flows" : "Succeeded"),
  role: "consume",
  listsJobs: true,
  load: ({ owner }, query, known) => known?.renew() ?? Listing.read(sourceOf(owner, query), cursorOf(query)),
  view(listing, subject, query) {
    const { owner } = subject;
    noteFlows(owner.topic, listing.page.rows);
    const showsFlows = hasFlows(subject) || Boolean(query.flow || query.unique);
    const controls = [
      muted("Only jobs with keepOutcomeMs, the last published first"),
      filters(showsFlows && searchBox("Unique key", "unique"), searchBox(showsFlows ? "Partition key" : "Key", "key"), showsFlows && select({ name: "flow", "aria-label": "Status" }, CHOICES)),
      refreshButton(),
    ];
    const none = query.key || query.unique || query.flow ? "Nothing matches. A key must match exactly, and the other tabs keep it." : "No job with a kept outcome has succeeded.";
    const rows = jobRows(showsFlows ? flowColumns(owner.topic, listing.page.rows) : JOB_COLUMNS, (job) => jobHref(owner, job.jobId, job.id));
    const deadJobs = link(tabHref(owner, "dead", { key: query.key }), "dead jobs");
    const note = showsFlows && subject.info.deadLetters > 0 && make("p", { class: "bar" }, muted("A flow whose first job has died is among the ", deadJobs, "."));
    return card(showsFlows ? "Flows" : "Succeeded jobs", controls, note, listingView(listing, { actions: [], target: owner, none, rows }));
  },
};
