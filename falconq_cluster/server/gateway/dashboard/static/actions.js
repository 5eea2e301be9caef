// Everything that the dashboard can change. An action says in a dialog what it will do, and its button is shown only to
// tokens with its role. If the node refuses, the dialog stays open and shows why.

import { explain, request, topicPath } from "./api.js";
import { make, toast } from "./dom.js";
import { count, exact, fromNow } from "./format.js";
import { NAME, checkbox, field, fieldRow, input, post, randomKey, readDuration, remove, textOf } from "./forms.js";
import { JOB_ACTIONS } from "./job_actions.js";
import { LIMIT_ACTIONS } from "./limit_actions.js";
import { errorText, outcomeOf, unlessNone } from "./outcome.js";
import { href, nameOf } from "./route.js";
import { SCHEDULE_ACTIONS } from "./schedule_actions.js";
import { loadSchema, newTopic, onTopicConflict, plan, settingsFields, tryTopic } from "./settings.js";
import { store } from "./store.js";
import { select, userKey } from "./widgets.js";

const UNEDITED = { unchanged: "every field has its old value" };
const BASIC_SETTINGS = ["partitions", "levels", "defaultPriority", "workQueue"];
const PARTITIONS_NAMED = 8;

const consumerPath = ({ topic, consumer }, ...more) => topicPath(topic, "consumers", consumer, ...more);
const nameIn = (consumer, { sole }) => nameOf({ ...consumer, sole });

const withWarning = (done, warnings) => (warnings?.length ? `${done}, with a warning` : done);

const SAVE_SETTINGS = {
  send: ({ topic, version, body }) => request(topicPath(topic), { method: "PATCH", body, headers: { "If-Match": `"${version}"` } }).catch(onTopicConflict({ topic, version })),
  done: ({ topic, warnings }) => withWarning(`Saved the settings of ${topic}`, warnings),
  notes: ({ warnings }) => warnings,
};

const movedOf = ({ moves }) => moves.filter(({ before, after }) => before !== after);
const moveText = ({ partitionID, before, after }) => `partition ${partitionID} from offset ${exact(before)} to ${exact(after)}`;

// The old position is shown in a report, so that the user can note it and return there.
const SEEK = {
  send: (target) => post(consumerPath(target, "seek"), { to: target.position }),
  done: (consumer, names) => withWarning(`Moved ${nameIn(consumer, names)}`, consumer.missing),
  notes: (consumer) => [
    ...movedOf(consumer).map((move) => `It has moved in ${moveText(move)}.`),
    !movedOf(consumer).length && "Its oldest unfinished messages are the same as before, and its leases have ended.",
    ...(consumer.missing ?? []).map(({ partitionID, wholeFrom }) => `Partition ${partitionID} no longer has all messages below offset ${wholeFrom}.`),
  ],
};

// A token that only manages the topic can't read the position.
async function presentPosition(target) {
  if (!store.may("consume", target.topic)) return {};
  return { partitions: (await request(consumerPath(target, "position"))).partitions };
}

function positionText(partitions) {
  const shown = partitions.slice(0, PARTITIONS_NAMED).map(({ partitionID, offset }) => `offset ${exact(offset)} in partition ${partitionID}`);
  return `It is now at ${shown.join(", ")}${partitions.length > shown.length ? ", and so on" : ""}.`;
}

// Resolves to the number of unfinished jobs that the consumer would pass, and to whether its topic then deletes them.
async function trySeek(target, position) {
  const [{ wouldSkip }, info] = await Promise.all([post(`${consumerPath(target, "seek")}?dryRun=true`, { to: position }), request(topicPath(target.topic))]);
  return { skippedCount: wouldSkip, deletesFinished: Boolean(info.retention.acked), hasOthers: info.stored.consumers > 1 };
}

function fateOfSkipped({ deletesFinished, hasOthers }) {
  if (!deletesFinished) return "They count as finished for it, so the topic's limits may remove them.";
  return `The queue deletes them${hasOthers ? " once its other consumers have finished them" : ""}. It can't be undone.`;
}

async function readStored({ topic }) {
  const { stored, deadLetters, deadLetterTopic } = await request(topicPath(topic));
  return { stored, deadLetters, deadLetterTopic };
}

// `prepare(target)` adds to the target before the dialog opens. `send(target, values, form)` returns the node's response,
// which `done` and `notes` put into words (outcome.js), or else { next } with the target of an action that asks again.
// `needsName` makes the user type the topic. An action with `isEditor` sends nothing if no field has changed.
const ACTIONS = {
  ...JOB_ACTIONS,
  ...LIMIT_ACTIONS,
  ...SCHEDULE_ACTIONS,
  createTopic: {
    label: "Create topic",
    role: "manage",
    tone: "primary",
    isWide: true,
    title: () => "Create a topic",
    async fields() {
      const { schema, error } = await loadSchema();
      if (error) throw new Error(error);
      const defaults = await tryTopic(newTopic(), {});
      const part = (isBasic) => settingsFields(schema, defaults, { isShown: (name) => BASIC_SETTINGS.includes(name) === isBasic });
      return [input("topic", "Name", NAME), part(true), make("details", {}, make("summary", {}, "More settings"), part(false))];
    },
    async send(_target, { topic }, form) {
      const options = { method: "PUT", body: (await plan(form, { topic })).body, headers: { "If-None-Match": "*" } };
      const created = await request(topicPath(topic), options).catch(onTopicConflict({ topic }));
      location.hash = href("topics", topic);
      return created;
    },
    done: ({ topic, warnings }) => withWarning(`Created topic ${topic}`, warnings),
    notes: ({ warnings }) => warnings,
  },
  saveSettings: {
    ...SAVE_SETTINGS,
    async send({ topic, version }, _values, form) {
      const { body, result } = await plan(form, { topic, version });
      if (!Object.keys(body).length) return UNEDITED;
      const planned = { topic, version, body, removal: result.wouldRemove };
      return planned.removal.messages ? { next: { ...planned, action: "removeMessages" } } : SAVE_SETTINGS.send(planned);
    },
  },
  removeMessages: {
    confirmation: "Save and remove",
    tone: "danger",
    needsName: ({ removal }) => removal.unfinished > 0,
    title: ({ topic, removal }) => `Remove up to ${count(removal.messages, "message")} from ${topic}?`,
    text: ({ removal: { unfinished } }) =>
      `The new settings remove them at once. ${unfinished ? `Up to ${exact(unfinished)} of them are unfinished, and would be lost.` : "Every consumer has finished them."} It can't be undone.`,
    ...SAVE_SETTINGS,
  },
  publish: {
    label: "Publish",
    role: "publish",
    tone: "primary",
    title: ({ topic }) => `Publish to ${topic}`,
    async fields({ topic }) {
      const { levels, defaultPriority } = await request(topicPath(topic));
      return [
        field("Message, as JSON or text", make("textarea", { name: "message", rows: 5, required: true, spellcheck: "false" })),
        field("Priority", select({ name: "priority" }, levels.toReversed().map((level) => [level, level]), defaultPriority || levels[0])),
        input("partitionKey", "Key (optional)", { maxlength: 256 }),
        input("delay", "Delay in seconds (optional)", { type: "number", min: 0, step: "any" }),
      ];
    },
    send({ topic }, { message, priority, partitionKey, delay }, form) {
      const options = { priority, partitionKey: partitionKey || undefined, delayMs: delay ? Math.round(delay * 1000) : undefined };
      const body = `{"message":${asJson(message)},${JSON.stringify(options).slice(1)}`;
      // Submitting the same form again reuses the key, so a retry after a timeout publishes only once.
      if (form.sent?.body !== body) form.sent = { body, key: randomKey() };
      return post(topicPath(topic, "messages"), body, { "Idempotency-Key": form.sent.key });
    },
    done: ({ id }) => `Published message ${id}`,
  },
  purge: {
    label: "Purge",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Purge ${topic}?`,
    prepare: readStored,
    text: ({ stored }) => `This deletes ${count(stored.messages, "stored message")}, for every consumer. The topic, its settings, its consumers and the outcomes of its jobs stay.`,
    fields: ({ stored }) => checkbox("delayed", `Also delete ${count(stored.delayed, "delayed message")}`),
    send: ({ topic }, { delayed }) => post(topicPath(topic, "purge") + (delayed ? "?delayed=true" : "")).then(unlessNone("the topic had no such messages")),
    done: (purged) => `Purged ${count(purged.count, "message")} from ${purged.topic}`,
  },
  deleteOutcomes: {
    label: "Delete outcomes",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Delete the outcomes of ${topic}?`,
    text: "This deletes all results, also of jobs that another consumer has not finished. Jobs whose messages are gone become unknown. Messages and dead letters stay. It can't be undone.",
    send: ({ topic }) => remove(topicPath(topic, "outcomes")),
    done: ({ topic }) => `Deleting the outcomes of ${topic}`,
  },
  deleteTopic: {
    label: "Delete topic",
    role: "manage",
    tone: "danger",
    needsName: true,
    title: ({ topic }) => `Delete ${topic}?`,
    prepare: readStored,
    text: ({ stored, deadLetters, deadLetterTopic }) =>
      `This deletes the topic with ${count(stored.messages + stored.delayed, "message")}, its settings, its consumers and its schedules. It can't be undone.` +
      (deadLetters ? ` Dead jobs stay in the topic ${deadLetterTopic} unless you delete them too, and a new topic of this name does not get them.` : ""),
    fields: ({ deadLetters, deadLetterTopic }) => (deadLetters ? checkbox("withLetters", `Also delete ${deadLetterTopic} with all its dead jobs`) : []),
    async send({ topic }, { withLetters }) {
      const deleted = await remove(topicPath(topic) + (withLetters ? "?deadLetters=true" : ""));
      location.hash = href("topics");
      return deleted;
    },
    done: ({ topic, kept }) => `Deleted topic ${topic}${kept.deadLetters ? `. The topic ${kept.deadLetterTopic} keeps ${count(kept.deadLetters, "dead job")}` : ""}`,
  },
  pause: {
    label: "Pause",
    role: "manage",
    title: (target) => `Pause ${nameOf(target)}?`,
    text: ({ isNew }) =>
      "Its workers receive no messages until you resume it, or until the time is over. " +
      (isNew ? 'This creates the consumer "default", which workers use if they name none.' : "They can still acknowledge what they hold."),
    fields: () => [input("forMs", "Length, if it should end by itself", { placeholder: "1h" })],
    send: (target, { forMs }) => post(consumerPath(target, "pause"), forMs ? { forMs: readDuration(forMs, "The length") } : undefined),
    done: (consumer, names) => `Paused ${nameIn(consumer, names)}${consumer.paused || !consumer.pause ? "" : `. It resumes ${fromNow(consumer.pause.until)}`}`,
  },
  pauseKey: {
    label: "Pause",
    role: "manage",
    title: ({ key }) => ["Pause the key ", userKey(key), "?"],
    text: "The workers receive no messages of this key until the pause ends. Other keys go on.",
    fields: () => [input("forMs", "Length", { value: "1h", required: true }), input("reason", "Reason", { maxlength: 200 })],
    send: (target, { forMs, reason }) => post(consumerPath(target, "pause"), { partitionKey: target.key, forMs: readDuration(forMs, "The length"), reason }),
    done: () => "Paused the key",
  },
  resumeKey: {
    label: "Resume",
    role: "manage",
    title: ({ key }) => ["Resume the key ", userKey(key), "?"],
    text: "The workers receive its messages again. Postponed jobs keep their own delays.",
    send: (target) => post(consumerPath(target, "resume"), { partitionKey: target.key }),
    done: ({ paused, pause }) => `Resumed the key${paused || pause ? ", but all deliveries are still paused" : ""}`,
  },
  resume: {
    label: "Resume",
    role: "manage",
    title: (target) => `Resume ${nameOf(target)}?`,
    text: "Its workers receive messages again.",
    send: (target) => post(consumerPath(target, "resume")),
    done: (consumer, names) => `Resumed ${nameIn(consumer, names)}`,
  },
  seek: {
    label: "Seek",
    role: "manage",
    title: (target) => `Seek ${nameOf(target)}`,
    text: "All its leases end. It then receives everything from the new position on, even what it has acknowledged.",
    prepare: presentPosition,
    fields: ({ partitions }) => [
      partitions && make("p", {}, positionText(partitions)),
      field("Position", select({ name: "to" }, [["earliest", "Earliest message"], ["latest", "Latest: only new messages"], ["time", "A time"], ["offset", "An offset"]], "")),
      make("div", { class: "for-time" }, input("time", "Time, in your time zone", { type: "datetime-local", step: 1 })),
      make(
        "div",
        { class: "for-offset" },
        fieldRow(input("offset", "Offset", { type: "number", min: 0 }), input("partition", "Only in partition", { type: "number", min: 0, placeholder: "All" })),
      ),
    ],
    ...SEEK,
    async send(target, { to, time, offset, partition }) {
      if ({ time, offset }[to] === "") throw new Error(`Enter the ${to}`);
      const offsets = partition ? { offsets: { [Number(partition)]: Number(offset) } } : { offset: Number(offset) };
      const position = { time: { time: new Date(time).toJSON() }, offset: offsets }[to] ?? to;
      const planned = { ...target, position, ...(await trySeek(target, position)) };
      return planned.skippedCount ? { next: { ...planned, action: "skipJobs" } } : SEEK.send(planned);
    },
  },
  skipJobs: {
    confirmation: "Skip the jobs",
    tone: "danger",
    needsName: true,
    title: ({ position, skippedCount }) => `Skip ${position === "latest" ? "" : "up to "}${count(skippedCount, "unfinished job")}?`,
    text: (target) => `The workers of ${nameOf(target)} will not receive them. ${fateOfSkipped(target)}`,
    ...SEEK,
  },
  deleteConsumer: {
    label: "Delete consumer",
    role: "manage",
    tone: "danger",
    title: ({ topic, consumer, sole }) => (sole ? `Delete the consumer of ${topic}?` : `Delete ${consumer}?`),
    prepare: (target) => trySeek(target, "latest"),
    needsName: ({ skippedCount, hasOthers }) => skippedCount > 0 && hasOthers,
    text(target) {
      const fate = target.hasOthers ? fateOfSkipped(target) : "They stay in the topic for its next consumer.";
      const jobs = `It has ${count(target.skippedCount, "unfinished job")}.${target.skippedCount ? ` ${fate}` : ""}`;
      return `${jobs} Its position, its settings and its leases are lost. A worker that pulls again may create it anew.`;
    },
    async send(target) {
      const deleted = await remove(consumerPath(target));
      location.hash = href("topics", target.topic);
      return deleted;
    },
    done: ({ consumer }) => `Deleted the consumer ${consumer}`,
  },
  transferLeadership: {
    label: "Transfer leadership",
    role: "admin",
    title: ({ node }) => `Transfer leadership to ${node}?`,
    text: "Writes pause for some milliseconds. No message is lost.",
    send: ({ node }) => post("v1/cluster/leader", { to: node }),
    done: ({ leader }) => `${leader} is now the leader`,
  },
  revokeToken: {
    label: "Revoke",
    role: "admin",
    tone: "danger",
    title: ({ token }) => `Revoke the token ${token}?`,
    text: "Programs that use it lose their access at once. It can't be undone.",
    send: ({ token }) => remove(`v1/tokens/${encodeURIComponent(token)}`),
    done: ({ name, lateShards }) => `Revoked token ${name}${lateShards ? `. It is still accepted by ${lateShards.join(", ")} until shard-0 is heard there` : ""}`,
  },
};

function asJson(text) {
  try {
    JSON.parse(text);
    return text;
  } catch {
    return JSON.stringify(text);
  }
}

// An attribute that is merely present would read as an empty text, which counts as false.
const dataAttributes = (values) => Object.fromEntries(Object.entries(values).map(([key, value]) => [`data-${key}`, value === true ? "yes" : value]));

export function mayRun(action, topic) {
  const [{ role, anyRole }, may] = [ACTIONS[action], (each) => store.may(each, topic)];
  return anyRole ? anyRole.some(may) : [role].flat().every(may);
}

// Returns the button that opens the action's dialog, or null if the token lacks a role.
export function actionButton(action, target = {}, moreAttributes = {}) {
  if (!mayRun(action, target.topic)) return null;
  const [label, subject] = [labelOf(action, target), target.id ?? target.schedule ?? target.node ?? target.token];
  const attributes = { type: "button", class: ACTIONS[action].tone, "aria-haspopup": "dialog", "aria-label": subject && `${label}: ${subject}` };
  return make("button", { ...attributes, ...moreAttributes, ...dataAttributes({ ...target, action, do: "openDialog" }) }, label);
}

const labelOf = (action, target) => textOf(ACTIONS[action].label, target);

const dialog = document.getElementById("dialog");
// The fields of a closed dialog would keep ids that the settings page uses too.
dialog.addEventListener("close", () => dialog.open || dialog.replaceChildren());

const targets = new WeakMap(); // The form of a dialog -> what it acts on.
const heading = (text) => make("h2", { id: "dialog-title" }, text);
const closeButton = (text) => make("button", { type: "button", "data-do": "closeDialog" }, text);

function show(content, { isWide } = {}) {
  dialog.close(); // Opening it anew moves the focus into the new content.
  dialog.className = isWide ? "wide" : "";
  dialog.replaceChildren(content);
  dialog.showModal();
}

const valuesOf = (form) => Object.fromEntries(new FormData(form));

// A trait of an action is a value, or a function of its target.
function has(trait, target) {
  const value = ACTIONS[target.action][trait];
  return typeof value === "function" ? value(target) : value;
}

export const openDialog = (button) => ask({ ...button.dataset });

async function ask(target) {
  const { title, text, prepare, fields, tone, isWide, confirmation, dismissal = "Cancel" } = ACTIONS[target.action];
  let controls;
  try {
    Object.assign(target, await prepare?.(target));
    controls = await fields?.(target);
  } catch (error) {
    return toast(explain(error));
  }
  const form = make(
    "form",
    { "data-do": "submit" },
    heading(title(target)),
    text && make("p", {}, textOf(text, target)),
    controls,
    Boolean(has("needsName", target)) && input("confirmation", `Type ${target.topic} to confirm`, { required: true }),
    make("p", { class: "error", role: "alert" }),
    make(
      "div",
      { class: "buttons" },
      closeButton(dismissal),
      make("button", { class: tone === "danger" ? "primary danger" : "primary" }, confirmation ?? labelOf(target.action, target)),
    ),
  );
  targets.set(form, { ...target, initial: valuesOf(form) });
  show(form, { isWide });
}

export const closeDialog = () => dialog.close();
export const hasOpenForm = () => dialog.open && Boolean(dialog.querySelector("form"));

// Runs the form's action, and returns whether it has been carried out.
export async function submit(form) {
  const target = targets.get(form) ?? form.dataset;
  const action = ACTIONS[target.action];
  const values = valuesOf(form);
  const [message, button] = [form.querySelector(".error"), form.querySelector("button.primary")];
  button.disabled = true;
  message.textContent = "";
  try {
    if (has("needsName", target) && values.confirmation !== target.topic) throw new Error("The name does not match, so nothing was changed");
    const isUnedited = has("isEditor", target) && JSON.stringify(values) === JSON.stringify(target.initial);
    const response = isUnedited ? UNEDITED : await action.send(target, values, form);
    if (response.next?.action) {
      await ask(response.next);
      return false;
    }
    const outcome = outcomeOf(action, response, target);
    if (typeof outcome !== "string") show(make("div", {}, heading(outcome.title), outcome.content, make("div", { class: "buttons" }, closeButton("Close"))));
    else {
      toast(outcome);
      if (dialog.contains(form)) dialog.close();
    }
    return true;
  } catch (error) {
    message.textContent = errorText(error);
    return false;
  } finally {
    button.disabled = false;
  }
}
