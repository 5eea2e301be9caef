// The tab of a topic's dead letters.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { make } from "./dom.js";
import { ago, count } from "./format.js";
import { Listing } from "./listing.js";
import { jobLink, messageList } from "./messages.js";
import { href, hrefWith } from "./route.js";
import { listingView } from "./selection.js";
import { card, cursorOf, filters, link, muted, nameLink, refreshButton, searchBox, select, time, userText } from "./widgets.js";

const ACTIONS = ["redriveLetters", "deleteLetters"];

const describe = (topic) => (letter) => ({
  when: time(letter.diedAt, ago),
  note: letter.reason === "maxDeliveries" ? (letter.error ?? `Failed ${count(letter.deliveryCount, "time")}`) : letter.reason,
  moreFacts: [
    letter.origin?.id && ["Job ID", letter.jobId],
    ["Reason", userText(letter.reason ?? "It was published to the dead-letter topic.")],
    letter.error && ["Last error", userText(letter.error)],
    letter.consumer && ["Consumer", letter.consumer],
    letter.deliveryCount && ["Tries", letter.deliveryCount],
    letter.origin && ["Origin", letter.origin.id ? `${letter.origin.id} in ${letter.origin.topic}` : letter.origin.topic],
    ["Failed", time(letter.diedAt)],
  ],
  actions: [
    letter.origin?.id && jobLink({ topic: letter.origin.topic, consumer: letter.consumer }, letter.jobId, letter.origin.id),
    letter.partitionKey !== null && link(hrefWith({ key: letter.partitionKey, pages: "" }), "All with this key", { class: "button" }),
    ACTIONS.map((action) => actionButton(action, { topic, id: letter.id })),
  ],
});

export const deadLettersTab = {
  title: "Dead letters",
  role: "consume",
  isStatic: true,
  load({ topic }, query) {
    const parameters = { consumer: query.consumer, key: query.key, error: query.error };
    const source = { path: topicPath(topic, "dead-letters"), parameters, field: "deadLetters" };
    return Promise.all([Listing.read(source, cursorOf(query)), get(topicPath(topic, "consumers"))]);
  },
  view([listing, { consumers = [] }], { topic, deadLetterTopic, stored: { lostDeadLetters } }, query) {
    const { rows: letters, response } = listing.page;
    const isFiltered = Boolean(query.consumer || query.key || query.error);
    const names = new Set([...consumers, ...letters, query].map((each) => each.consumer).filter(Boolean));
    const controls = [
      filters(
        searchBox("Key", "key"),
        searchBox("Error contains", "error"),
        select({ name: "consumer", "aria-label": "Consumer" }, [["", "Any consumer"], ...[...names].sort().map((name) => [name, name])]),
      ),
      refreshButton(),
    ];
    const holders = [...new Set(letters.map((letter) => letter.storedIn ?? deadLetterTopic))];
    const others = [...new Set(letters.map((letter) => letter.origin?.topic ?? topic))].filter((name) => name !== topic);
    // "All" ignores the filter, so it is offered only without one.
    const onAll = !isFiltered && ["redriveAll", "deleteAllLetters"].map((action) => actionButton(action, { topic }));
    const footer = make("div", { class: "bar" }, muted("Stored in"), holders.map((name) => nameLink(name, "topics", name)), make("div", { class: "actions" }, onAll));
    const list = listingView(listing, {
      actions: ACTIONS,
      target: { topic },
      none: isFiltered ? "No dead letter matches." : "There are no dead letters.",
      rows: (rows, checkbox) => messageList(rows, "Failed", describe(topic), checkbox),
    });
    return [
      response?.redriveFailure && make("p", { class: "notice warn", "data-key": "failure" }, `The last redrive stopped: ${response.redriveFailure}.`),
      lostDeadLetters > 0 &&
        make(
          "p",
          { class: "notice warn", "data-key": "lost" },
          `Retention has dropped ${count(lostDeadLetters, "dead letter")}, which can't be retried any more. To keep the next ones, change the settings of `,
          link(href("topics", deadLetterTopic, "settings"), deadLetterTopic),
          ".",
        ),
      others.length > 0 && make("p", { class: "notice", "data-key": "others" }, `This list includes dead letters of ${others.join(", ")}, which are stored in the same place.`),
      card("Dead letters", controls, list, letters.length > 0 && footer),
    ];
  },
};
