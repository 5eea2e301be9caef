// Shows how full a topic is, what waits for room in it, what it has lost, and whether nobody reads it.

import { track } from "./charts.js";
import { make } from "./dom.js";
import { count, duration } from "./format.js";
import { href } from "./route.js";
import { store } from "./store.js";
import { badge, link, muted, userText } from "./widgets.js";

const ATTENTION = {
  lost_messages: ["Lost messages", "bad"],
  waiting_for_room: ["Work waits for room", "bad"],
  full: ["Full", "bad"],
  no_workers: ["No workers", "bad"],
  nearly_full: ["Nearly full", "warn"],
};

const reasonsOf = (row) => row?.attention ?? [];
const percent = (fill) => `${Math.floor(fill * 100 + 1e-6)}%`;

export const roomBadges = (row) => reasonsOf(row).filter((reason) => reason in ATTENTION).map((reason) => badge(...ATTENTION[reason]));

export function fillMeter(row) {
  if (typeof row?.fill !== "number") return muted("–");
  const tone = reasonsOf(row).includes("full") ? "bad" : reasonsOf(row).includes("nearly_full") ? "warn" : "published";
  return make("div", { class: "meter", title: "The used share of its tightest limit" }, track([tone, Math.min(row.fill, 1)]), percent(row.fill));
}

const settingsLink = (topic, text) => (store.may("manage", topic) ? link(href("topics", topic, "settings"), text) : text);

// `subject` says what waits, such as "Its forwards have". The node's refusal names the limit and the remedy.
export function waitText(subject, wait) {
  const target = wait.topic ? link(href("topics", wait.topic), wait.topic) : "a topic that this token can't see";
  const waited = duration(Math.max(Date.now() - Date.parse(wait.since), 1000));
  const why = wait.detail ? ["The last refusal was: ", userText(wait.detail)] : ["The limit is ", make("code", {}, wait.limit)];
  return [`${subject} waited ${waited} for room in `, target, ". No job fails meanwhile. ", why, "."];
}

export function roomNotice(topic, row) {
  const has = (reason) => reasonsOf(row).includes(reason);
  const advice = ["Let its workers finish jobs, retry or delete its dead letters, or ", settingsLink(topic, "raise its limit"), "."];
  const lines = [
    has("lost_messages") && [
      `Retention has dropped ${count(row.newLostMessages, "message")} that somebody still needed, in the last 15 minutes. To keep the next ones, `,
      settingsLink(topic, "set its overflow to reject"),
      ".",
    ],
    has("full") && ["The topic is full, so it refuses new messages. ", advice],
    has("no_workers") && ["No worker has asked for the jobs of this work queue. Start one, or check whether a publisher has mistyped the topic's name."],
    has("nearly_full") && [`The topic is ${percent(row.fill)} full, and refuses new messages at its limit. `, advice],
    row?.waitingForRoom && waitText("Accepted work has", row.waitingForRoom),
  ].filter(Boolean);
  return lines.length > 0 && make("div", { class: "notice warn", "data-key": "room" }, lines.map((line) => make("p", {}, line)));
}
