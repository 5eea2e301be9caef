// The tab of dead jobs. It reads the topic's dead letters, which outlast their consumers, but names each by its job's id.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { ago, count, duration, exact } from "./format.js";
import { ERROR, TRIES, jobRows, when } from "./jobs.js";
import { Listing } from "./listing.js";
import { href, jobHref } from "./route.js";
import { listingView } from "./selection.js";
import { store } from "./store.js";
import { card, cursorOf, filters, link, muted, refreshButton, searchBox, select } from "./widgets.js";

const nameColumn = (title, nameIn) => ({ title, cell: (letter) => make("span", { class: "name", title: nameIn(letter) }, nameIn(letter) ?? muted("–")) });
const distinct = (names) => [...new Set(names)].filter(Boolean).sort();

// A message that was published straight to a dead-letter topic has no job elsewhere.
const addressOf = ({ id, jobId, consumer, origin, storedIn }, sole) =>
  origin?.id ? jobHref({ topic: origin.topic, consumer, sole }, jobId, origin.id) : jobHref({ topic: storedIn }, id);

function redriveNotice(topic, { left, rate }) {
  const pace = rate ? `, at most ${exact(rate)} a second. That takes at least ${duration(Math.max((1000 * left) / rate, 1000))}. ` : ". ";
  return [`Retrying ${count(left, "more dead job")}${pace}`, actionButton("stopRetryAll", { topic })];
}

function notices({ topic, deadLetterTopic, stored: { lostDeadLetters } }, { redrive, redriveFailure } = {}, otherTopics) {
  const notice = (key, tone, ...text) => make("p", { class: `notice ${tone}`, "data-key": key }, text);
  const settings = store.may("manage", deadLetterTopic) ? link(href("topics", deadLetterTopic, "settings"), deadLetterTopic) : deadLetterTopic;
  return [
    redrive && notice("redrive", "", redriveNotice(topic, redrive)),
    redriveFailure && notice("failure", "warn", `The last retry of all dead jobs stopped: ${redriveFailure}.`),
    lostDeadLetters > 0 &&
      notice("lost", "warn", `Retention has dropped ${count(lostDeadLetters, "dead job")}, which can't be retried any more. To keep the next ones, change the settings of `, settings, "."),
    otherTopics.length > 0 && notice("others", "", `This list includes dead jobs of ${otherTopics.join(", ")}, which are stored in the same place.`),
  ];
}

export const deadTab = {
  title: "Dead",
  role: "consume",
  listsJobs: true,
  load({ owner, hasSeveral }, query, known) {
    const parameters = { consumer: (!owner.sole && owner.consumer) || query.consumer, partitionKey: query.key, error: query.error };
    const source = { path: topicPath(owner.topic, "dead-letters"), parameters, field: "deadLetters" };
    const consumers = hasSeveral && !owner.consumer ? (known?.[1] ?? get(topicPath(owner.topic, "consumers"))) : {};
    return Promise.all([known?.[0].renew() ?? Listing.read(source, cursorOf(query)), consumers]);
  },
  view([listing, { consumers = [] }], { info, owner }, query) {
    const [{ topic }, { rows: letters, response }, { parameters }] = [owner, listing.page, listing.source];
    const isFiltered = Object.values(parameters).some(Boolean);
    // A queue names consumers only if it has dead jobs of one that was deleted.
    const names = distinct([...consumers, ...letters, parameters].map((each) => each.consumer));
    const sole = owner.sole && names.every((name) => name === owner.consumer);
    const showsConsumers = !sole && (owner.sole || !owner.consumer) && names.length > 0;
    const otherTopics = distinct(letters.map((letter) => letter.origin?.topic)).filter((name) => name !== topic);
    const columns = [
      otherTopics.length > 0 && nameColumn("Topic", (letter) => letter.origin?.topic),
      showsConsumers && nameColumn("Consumer", (letter) => letter.consumer),
      { ...TRIES, cell: (letter) => TRIES.cell({ tries: letter.deliveryCount }) },
      when("Failed", "diedAt", ago),
      ERROR,
    ];
    // These two actions ignore the filter and the selection, so they are offered only without those.
    const onAll = (action) => !isFiltered && letters.length > 0 && actionButton(action, { topic, sole, total: info.deadLetters }, { disabled: listing.selected.size > 0 });
    const controls = [
      filters(
        searchBox("Key", "key"),
        searchBox("Error contains", "error"),
        showsConsumers && select({ name: "consumer", "aria-label": "Consumer" }, [["", "Any consumer"], ...names.map((name) => [name, name])]),
      ),
      refreshButton(),
      onAll("deleteAllDead"),
      onAll("retryAllDead"),
    ];
    const list = listingView(listing, {
      actions: ["retryDead", "deleteDead"],
      target: { topic, sole },
      none: isFiltered ? "No dead job matches. A key must match exactly, and the other tabs keep the filter." : "No job is dead.",
      rows: jobRows(columns, (letter) => addressOf(letter, sole)),
    });
    return [notices(info, response, otherTopics), card("Dead jobs", controls, list)];
  },
};
