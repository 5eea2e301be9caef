// The steps of a job: the jobs that it has forwarded, and those that they have forwarded.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { retryFlowButton } from "./flows.js";
import { ago, duration, exact, fromNow } from "./format.js";
import { answerErrorIn } from "./job_actions.js";
import { actionsFor, isDeleted, shownStatus, statusBadge, statusName } from "./job_status.js";
import { PROGRESS, TRIES, failure, keyText } from "./jobs.js";
import { stageRow } from "./progress.js";
import { hrefWith, jobHref } from "./route.js";
import { PAGE_SIZE, badge, card, empty, filters, link, muted, offsetPager, refreshButton, select, table, time, userText } from "./widgets.js";

const RAW = { raw: { 3: ["result", "progress"], 4: ["answer"] } };
const QUESTIONS_SHOWN = 3;
const RESULT_CHARS = 200;
const STEPS_PER_READ = 500;
// The steps are read again after a pause that grows with their cost, which is 5 s for 500 steps or 500 KB of results.
const PAUSE_MS_PER_STEP = 10;
const RESULT_CHARS_PER_PAUSE_MS = 100;

// Returns the counts of all steps, and a page of those that follow `query.from`. Pages without `query.status` are skipped.
export async function readFlow({ topic, id }, { consumer, from, status }, previous) {
  const path = topicPath(topic, "messages", id, "steps");
  const readSteps = async () => {
    let found = { next: from };
    let pauseMs = 0;
    do {
      found = { after: found.next, ...(await get(path, { consumer, max: STEPS_PER_READ, after: found.next }, RAW)) };
      pauseMs += (found.steps ?? []).reduce((sum, { result = "" }) => sum + PAUSE_MS_PER_STEP + result.length / RESULT_CHARS_PER_PAUSE_MS, 0);
    } while (status && found.next && !found.steps.some((step) => shownStatus(step) === status));
    return { ...found, from, wanted: status, staleAt: Date.now() + pauseMs };
  };
  // A refusal for lack of a role would only be repeated.
  const progress = previous?.progress.isForbidden ? previous.progress : await get(`${path}/progress`, { consumer }, { raw: { 1: ["result"] } });
  if (progress.isForbidden || previous?.listed.isForbidden) return { progress, listed: { isForbidden: true } };
  const isCurrent = previous?.listed.staleAt > Date.now() && previous.listed.from === from && previous.listed.wanted === status && previous.listed.status === progress.status;
  return { progress, listed: isCurrent ? previous.listed : await readSteps() };
}

// The topic is empty if the token has no role for it.
export const stepLink = ({ topic, id }) => (topic ? link(jobHref({ topic }, id), `${id} in ${topic}`) : muted(`${id} in another topic`));

export function questionLinks(questions) {
  const named = ({ topic, id, name }) => (topic ? link(jobHref({ topic }, id), name ? userText(name) : `Question ${id}`) : muted("A question in another topic"));
  const moreCount = questions.length - QUESTIONS_SHOWN;
  return [questions.slice(0, QUESTIONS_SHOWN).map((each, index) => [index > 0 && ", ", named(each)]), moreCount > 0 && muted(` and ${exact(moreCount)} more`)];
}

export const causeText = (cause) =>
  cause.leaseExpired ? muted("Its worker let the lease expire") : (cause.error || cause.reason) && make("span", { class: "error" }, failure(cause));

const shortened = (result) => make("code", { class: "clamped text" }, result.slice(0, RESULT_CHARS), result.length > RESULT_CHARS && "…");

const wholeResult = (result) => make("details", { class: "result" }, make("summary", {}, "Show the whole result"), make("pre", { tabindex: "0" }, result));

function waitText({ question, publishedAt, nextTryAt }) {
  if (question === null) return muted("Forwarded ", time(publishedAt, ago));
  return [question && [userText(question), " "], muted("Asked ", time(publishedAt, ago), ", times out ", time(nextTryAt, fromNow))];
}

function outcome(step, progress) {
  const { name, answer } = step.asked ?? {};
  const answered = answer !== undefined && make("div", {}, name && [userText(name), " "], muted("Answer"), shortened(answer));
  return [answered, answered && "result" in step && muted("Result"), ownOutcome(step, progress)];
}

function ownOutcome(step, progress) {
  const answerError = step.awaits === "answer" && answerErrorIn(progress, step);
  if (answerError) return [waitText(step), make("br"), make("span", { class: "error" }, failure({ reason: "Asked again", error: answerError }))];
  if (step.awaits) return waitText(step);
  if (step.error || step.status === "dead") return make("span", { class: "error" }, failure(step));
  return "result" in step ? shortened(step.result) : muted(step.resultError ?? "–");
}

function buttons(step) {
  const { topic, consumer, id, status } = step;
  const actions = actionsFor(step).filter((action) => (consumer ? action !== "giveUpJobs" : action === "answerQuestion"));
  return actions.map((action) => [actionButton(action, { topic, consumer, id, status, sole: true }), " "]);
}

// The step's buttons are repeated here only if its row may be on another page.
function causeRow(cause, listed, isRetryable) {
  const step = [listed.cause, ...(listed.steps ?? [])].find((each) => each?.topic === cause.topic && each?.id === cause.id);
  const deleted = step && isDeleted(step, step.topic) && badge("Deleted");
  return make("p", { class: "bar cause" }, make("b", {}, "Cause"), statusBadge(cause), deleted, stepLink(cause), causeText(cause), isRetryable && step && listed.next && buttons(step));
}

export function flowCard({ progress, listed }, job) {
  if (progress.error) return null;
  // A failed flow is kept for a retry, and a blocked final job for a start by hand. Only the total counts such a job.
  const hasBlockedJob = progress.ended && progress.total > progress.succeeded + progress.failed + progress.unknown;
  const isOpen = !progress.ended || progress.flowStatus === "failed" || hasBlockedJob;
  const mayCancel = isOpen && !progress.cancellation && !job.forwardedBy;
  // The counts include dead steps that were deleted, which only a complete list of the steps can tell.
  const isComplete = listed.steps && !listed.after && !listed.next;
  const dead = progress.dead - (isComplete ? listed.steps.filter((step) => isDeleted(step, step.topic)).length : 0);
  return card(
    "Flow",
    [`${exact(progress.succeeded)} of ${exact(progress.total)} steps have succeeded`, retryFlowButton({ ...progress, dead }, job), mayCancel && actionButton("cancelFlow", { topic: job.topic, id: job.id })],
    progress.cause && causeRow(progress.cause, listed, !progress.cancellation),
    progress.openQuestions.length > 0 && make("p", { class: "bar" }, make("b", {}, "Waits for"), make("span", {}, questionLinks(progress.openQuestions))),
    make("ol", { class: "stages" }, progress.stages.map((stage) => stageRow(stage, progress.cancellation))),
    "result" in progress && make("p", { class: "bar" }, make("b", {}, "Result"), shortened(progress.result)),
    progress.result?.length > RESULT_CHARS && wholeResult(progress.result),
    progress.resultError && make("p", { class: "bar" }, make("b", {}, "No result"), muted(userText(progress.resultError))),
  );
}

export function stepsCard({ progress, listed: { steps, after, next, error, isForbidden } }, query) {
  if (isForbidden) return card("Steps", null, empty("The steps are shown only to tokens with the role track or consume for the topic of every step."));
  if (error) return card("Steps", null, empty(error));
  const isPart = Boolean(after || next);
  const counts = new Map([query.status, progress.dead > 0 && "dead"].filter(Boolean).map((status) => [status, 0]));
  for (const status of steps.map(shownStatus)) counts.set(status, (counts.get(status) ?? 0) + 1);
  const choice = ([status, total]) => [status, isPart ? statusName(status) : `${statusName(status)}: ${exact(total)}`];
  const choices = [["", isPart ? "Any status" : `All ${exact(steps.length)} steps`], ...[...counts].map(choice)];
  const matching = steps.filter((step) => !query.status || shownStatus(step) === query.status);
  const offset = Number(query.offset ?? 0);
  const shown = matching.slice(offset, offset + PAGE_SIZE);
  const columns = [
    { title: "Step", class: "text step", cell: (step) => [stepLink(step), step.final && [" ", badge("Final job")]] },
    { title: "Forwarded by", class: "minor", cell: ({ parent }) => (parent === null ? muted("–") : steps[parent].id) },
    steps.some((step) => step.partitionKey) && { title: "Key", class: "minor", cell: keyText },
    { title: "Status", cell: (step) => [statusBadge(step), isDeleted(step, step.topic) && [" ", badge("Deleted")]] },
    PROGRESS,
    { ...TRIES, class: "n minor" },
    { title: "Duration", class: "n minor", cell: (step) => duration(step.runningMs ?? step.durationMs) },
    { title: "Result or error", class: "text outcome", cell: (step) => outcome(step, progress) },
    { title: "Actions", class: "n", cell: buttons },
  ];
  return card(
    "Steps",
    [filters(select({ name: "status", "aria-label": "Status" }, choices)), refreshButton()],
    make("div", { class: "steps" }, table(columns, shown, { key: ({ topic, id }) => `${topic}/${id}`, none: "No step has this status." })),
    (matching.length > PAGE_SIZE || offset > 0) && offsetPager(shown.length, matching.length),
    (next || query.from) &&
      make(
        "p",
        { class: "bar links" },
        muted(`The steps are listed ${STEPS_PER_READ} at a time.`),
        query.from && link(hrefWith({ from: "", offset: "" }), "First steps"),
        next && link(hrefWith({ from: next, offset: "" }), "Further steps"),
      ),
  );
}
