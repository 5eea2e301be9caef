// Starts the page: follows the node, shows what it says, and moves on when the node is gone.

import { lives, token } from "./api.js";
import { closeDialog, openDeed, runDeed } from "./actions.js";
import { clock, make, morph, say } from "./dom.js";
import { nodeView } from "./node.js";
import { overview, pageAddress, troubles } from "./overview.js";
import { raftView } from "./raft.js";
import { Store } from "./store.js";
import { topicView } from "./topic.js";
import { TopicPage } from "./topic_page.js";

const MOVE_MS = 3000; // A node that restarts is back sooner, or another one takes over the page.

const store = new Store();
const view = document.getElementById("view");
const others = new Map(); // Address of a member -> whether it lives, while this node does not answer.
const from = new URLSearchParams(location.hash.split("?")[1]).get("from");
const moved = from ? `${from} stopped answering, so this page comes from another node now.` : "";
if (from) history.replaceState(null, "", location.hash.split("?")[0]);
let page = null; // The topic that is looked at; null for all.
let route = { kind: "", name: "" };
let hasHistory = false;
let said = "";

// Shows what the address names; after a click, keyboards and screen readers go on there.
function go(event) {
  if (event && location.hash === "#view") return; // The link that skips the header.
  const [, kind = "", name = ""] = /^#\/(raft|topics(?=\/.)|nodes(?=\/.))\/?([^?/]*)/.exec(location.hash) ?? [];
  route = { kind, name: decodeURIComponent(name) };
  page = kind === "topics" ? new TopicPage(route.name, store) : null;
  hasHistory = false;
  if (event) {
    scrollTo(0, 0);
    view.focus();
  }
  refresh();
}

// A new stream begins with a fresh answer.
function refresh() {
  store.watch(page?.topic ?? "", changed);
}

async function changed() {
  show();
  if (store.needsToken) return;
  if (store.silentSince) await moveOn();
  else {
    const jobs = [page?.refresh(), hasHistory ? null : store.readHistory()].filter(Boolean);
    hasHistory = true;
    if (!jobs.length) return;
    await Promise.all(jobs);
  }
  show();
}

function show() {
  morph(document.getElementById("top"), make("header", {}, header()));
  morph(view, make("main", {}, alerts(), content()));
  if (store.needsToken && document.activeElement === document.body) view.querySelector("input").focus();
  document.body.dataset.ready = store.cluster || store.needsToken ? "yes" : "";
  document.title = `${health().word} – FalconQ Cluster`;
  const news = moved || (store.events.find((event) => !event.topic)?.text ?? "");
  if (news !== said) say((said = news));
}

function content() {
  if (store.needsToken) return askForToken();
  if (!store.cluster) return make("p", { class: "muted" }, "Asking the node …");
  const views = {
    "": () => overview(store),
    topics: () => topicView(store, page),
    nodes: () => nodeView(store, route.name),
    raft: () => raftView(store),
  };
  return make("div", { "data-key": `view ${route.kind} ${route.name}` }, views[route.kind]());
}

function health() {
  if (store.silentSince) return { kind: "bad", word: "No answer" };
  if (store.needsToken) return { kind: "", word: "Locked" };
  if (!store.cluster) return { kind: "", word: "Connecting" };
  if (!store.cluster.leader) return { kind: "bad", word: "No leader" };
  return troubles(store).length ? { kind: "warn", word: "Degraded" } : { kind: "good", word: "Healthy" };
}

function header() {
  const { kind, word } = health();
  return [
    make(
      "a",
      { class: "brand", href: "#/" },
      make("span", { class: "logo", "aria-hidden": "true" }, "F"),
      "FalconQ Cluster",
    ),
    make("span", { class: `pill ${kind}` }, word),
    make(
      "nav",
      { "aria-label": "Pages" },
      make("a", { href: "#/", "aria-current": route.kind === "" && "page" }, "Overview"),
      make("a", { href: "#/raft", "aria-current": route.kind === "raft" && "page" }, "Raft"),
      make("a", { href: "v1/docs" }, "API"),
    ),
    store.cluster ? make("span", { class: "source" }, "as seen by ", make("b", {}, store.cluster.node)) : null,
    token.value ? make("button", { type: "button", "data-do": "forget-token" }, "Forget the token") : null,
  ];
}

function alerts() {
  const texts = store.silentSince ? [silence()] : troubles(store);
  return [
    texts.length
      ? make(
          "div",
          { class: "alerts", role: "alert" },
          texts.map((text) => make("p", {}, text)),
        )
      : null,
    moved ? make("p", { class: "moved" }, moved) : null,
  ];
}

// Says that the node is gone, and where else to look: the first member that lives, or else all of them.
function silence() {
  const members = (store.cluster?.nodes ?? []).filter((each) => pageAddress(each) && each.id !== store.cluster.node);
  const alive = members.filter((each) => others.get(pageAddress(each)));
  const links = (alive.length ? alive : members).map((each) => [
    " ",
    make("a", { href: dashboardOf(pageAddress(each)) }, each.id),
  ]);
  return [
    `${store.cluster?.node ?? "The node"} has not answered since ${clock(store.silentSince)}. `,
    links.length
      ? [alive.length ? "These members answer:" : "Looking for another member. The others are:", links]
      : null,
    links.length && token.value
      ? ". A browser keeps the token for one address alone: the other page asks for it again."
      : null,
  ];
}

function askForToken() {
  return make(
    "form",
    { class: "token", "data-do": "use-token" },
    make("h2", {}, "This cluster asks for a token"),
    make("p", {}, "The page shows what the token may see. It is kept in this tab alone, until you close it."),
    make(
      "p",
      { class: "refused", id: "refused" },
      token.value ? "The node does not know this token, or it has expired." : "",
    ),
    make(
      "label",
      {},
      "Token",
      make("input", {
        "aria-describedby": "refused",
        name: "token",
        type: "password",
        autocomplete: "off",
        required: true,
        autofocus: true,
      }),
    ),
    make("button", { class: "main" }, "Show the cluster"),
  );
}

const dashboardOf = (address) => `${location.protocol}//${address}/dashboard${location.hash.split("?")[0] || "#/"}`;

// The browser lets no page read another node's answers, but a page may follow a link to another node's page.
async function moveOn() {
  if (!store.silentSince || Date.now() - store.silentSince < MOVE_MS || !store.cluster) return;
  for (const member of store.cluster.nodes) {
    if (member.id === store.cluster.node || !pageAddress(member)) continue;
    others.set(pageAddress(member), await lives(pageAddress(member)));
    if (!others.get(pageAddress(member)) || token.value || !store.silentSince) continue;
    location.replace(`${dashboardOf(pageAddress(member))}?from=${encodeURIComponent(store.cluster.node)}`);
    return;
  }
}

const ACTIONS = {
  "use-token": (form) => {
    token.value = form.elements.token.value.trim();
    store.forget();
    return refresh();
  },
  "forget-token": () => {
    token.value = "";
    store.forget();
    return refresh();
  },
  "open-deed": openDeed,
  "run-deed": async (form) => {
    if (await runDeed(form)) refresh();
  },
  "close-dialog": closeDialog,
  read: (form) => page.show(form.elements.order.value, form.elements.at.value).then(show),
  explain: (from) =>
    page.explain(from.dataset.id ?? from.elements.id.value).then(() => {
      show();
      document.getElementById("found").scrollIntoView({ block: "nearest" });
    }),
  publish: (form) => page.publish(form).then(show),
  "more-letters": () => page.readLetters({ isMore: true }).then(show),
  "next-page": () => {
    store.after = store.next;
    return refresh();
  },
  "first-page": () => {
    store.after = "";
    return refresh();
  },
};

document.addEventListener("click", (event) => {
  const button = event.target.closest("button[data-do]");
  if (button) ACTIONS[button.dataset.do](button);
});
document.addEventListener("submit", (event) => {
  event.preventDefault();
  ACTIONS[event.target.dataset.do](event.target);
});
addEventListener("hashchange", go);
document.addEventListener("visibilitychange", refresh);

go();
