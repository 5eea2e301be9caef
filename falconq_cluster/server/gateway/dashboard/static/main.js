// Runs the dashboard: it polls the node for the page that the address names, and handles clicks and forms.
//
// A page is { load(route, previous), view(data, route) }. `previous` is what it loaded last for the same address, and is
// missing after a change. An element names its handler in `data-do`.

import { closeDialog, hasOpenForm, openDialog, submit } from "./actions.js";
import { ROOT, isAlive, shard, token } from "./api.js";
import { clusterPage, dashboardAddress, nodePage, problems } from "./cluster.js";
import { make, morph } from "./dom.js";
import { clock } from "./format.js";
import { jobPage } from "./job.js";
import { LISTING_HANDLERS } from "./listing.js";
import { topicsPage } from "./lists.js";
import { overviewPage } from "./overview.js";
import { currentRoute, href, hrefWith } from "./route.js";
import { schedulesPage } from "./schedules.js";
import { showPlan, showUnits } from "./settings.js";
import { areAllServing, shardsPage } from "./shards.js";
import { store } from "./store.js";
import { toggleTail } from "./tail.js";
import { signInForm, tokensPage } from "./tokens.js";
import { topicPage } from "./topic.js";
import { badge, link, muted } from "./widgets.js";

const POLL_MS = 2000;
const HIDDEN_POLL_MS = 15000;
const TYPING_MS = 150;
const FAILOVER_MS = 3000; // A node that only restarts is back sooner.
const NOTICE_MS = 10_000; // The other nodes may take some seconds to see that a node has failed.

const main = document.getElementById("view");
const alive = new Set(); // Addresses of the members that respond while this node does not.
let failedNode = currentRoute().query.failed;
let hasLostDialog = Boolean(currentRoute().query.dialog);
if (failedNode) history.replaceState(null, "", hrefWith({ failed: "", dialog: "" }));

let shown = null; // { page, route, data, address }
let timer;
let turn = 0;

// Returns [page, section of the menu].
function pageOf([section, name, part, item]) {
  if (section === "topics") return [item && part === "messages" ? jobPage : name ? topicPage : topicsPage, "topics"];
  if (section === "schedules") return [schedulesPage, section];
  if (section === "shards") return [shardsPage, section];
  if (section === "tokens") return [tokensPage, section];
  if (section === "nodes" && name) return [nodePage, "cluster"];
  return ["cluster", "raft"].includes(section) ? [clusterPage, "cluster"] : [overviewPage, ""];
}

// Loads and shows the current page. A later call supersedes one that is still waiting.
async function refresh({ isChanged = false } = {}) {
  const [own, route, address] = [(turn += 1), currentRoute(), location.hash];
  const [page] = pageOf(route.path);
  clearTimeout(timer);
  if (isChanged && shown) shown.address = null;
  try {
    if (await store.read(route)) {
      const data = await page.load?.(route, shown?.address === address ? shown.data : undefined);
      if (own === turn) shown = { page, route, data, address };
    }
    if (own === turn) render();
    if (store.silentSince) await failOver();
  } finally {
    // Every refused request is a line in the node's log, so nothing is polled without a token.
    if (own === turn && !store.needsToken) timer = setTimeout(refresh, document.hidden ? HIDDEN_POLL_MS : POLL_MS);
  }
}

function render() {
  if (store.needsToken) closeDialog();
  morph(document.getElementById("top"), make("header", {}, header()));
  morph(main, make("main", {}, alerts(), content()));
  if (store.needsToken && document.activeElement === document.body) main.querySelector("input").focus();
  document.body.dataset.ready = "yes";
  document.title = `${main.querySelector("h1").textContent} · ${health()[0]} · FalconQ Cluster`;
}

function content() {
  if (store.needsToken) return signInForm();
  if (!shown || !store.cluster) return make("h1", {}, "The dashboard can't read the cluster");
  return make("div", { class: "page", "data-key": href(...shown.route.path) }, shown.page.view(shown.data, shown.route));
}

function health() {
  if (store.silentSince) return ["No response", "bad"];
  if (store.needsToken) return ["Signed out", ""];
  if (!store.cluster) return ["Refused", "bad"];
  if (!store.cluster.leader) return ["No leader", "bad"];
  if (shown?.page === shardsPage && !areAllServing(shown.data)) return ["Degraded", "warn"];
  return problems().length ? ["Degraded", "warn"] : ["Nodes healthy", "good"];
}

function header() {
  const [, current] = pageOf(currentRoute().path);
  const shardName = shard.wanted ?? shard.shown;
  const sections = [["", "Overview"], ["topics", "Topics"], store.may("consume") && ["schedules", "Schedules"], ["cluster", "Cluster"], shardName && ["shards", "Shards"], store.may("admin") && ["tokens", "Tokens"]];
  const menu = sections.filter(Boolean).map(([section, text]) => link(href(section), text, { "aria-current": section === current && "page" }));
  return [
    link("#/", [make("span", { class: "logo", "aria-hidden": "true" }, "F"), make("span", {}, "FalconQ Cluster")], { class: "brand" }),
    make("nav", { "aria-label": "Main" }, menu, link("v1/docs", "API")),
    make(
      "div",
      { class: "session" },
      shardName
        ? current !== "shards" && muted("Showing ", make("b", {}, shardName))
        : store.cluster && muted("Connected to ", make("b", {}, store.cluster.node)),
      make("span", { class: "health", role: "status" }, badge(...health())),
      token.value && make("button", { type: "button", "data-do": "signOut" }, "Sign out"),
    ),
  ];
}

function alerts() {
  if (store.cluster?.nodes.some((member) => member.id === failedNode && member.connected) && performance.now() > NOTICE_MS) failedNode = undefined;
  const texts = store.silentSince ? [silence()] : problems();
  return [
    texts.length > 0 && make("div", { class: "notice bad", role: "alert", "data-key": "alerts" }, texts.map((text) => make("p", {}, text))),
    failedNode && make("p", { class: "notice", "data-key": "failover" }, `${failedNode} stopped responding, so this page now comes from another node.`),
    hasLostDialog && make("p", { class: "notice warn", "data-key": "dialog" }, "The move to this node has closed your dialog. If you had confirmed it, check whether the change was made. Otherwise open it again."),
  ];
}

// Behind a proxy the members' own addresses are of no use, and the proxy finds another node by itself.
function otherMembers() {
  const members = (store.cluster?.nodes ?? []).filter(dashboardAddress);
  const own = members.find((member) => member.id === store.cluster.node);
  const isDirect = ROOT.pathname === "/" && own && dashboardAddress(own).endsWith(`:${location.port}`);
  return isDirect ? members.filter((member) => member !== own) : [];
}

const dashboardOf = (member, changes = {}) => `${location.protocol}//${dashboardAddress(member)}/dashboard${hrefWith(changes)}`;

function silence() {
  const links = otherMembers().filter((member) => alive.has(member.id)).map((member) => [" ", link(dashboardOf(member), member.id)]);
  return [
    `${store.cluster?.node ?? "The node"} has not responded since ${clock(store.silentSince)}, so this page is out of date.`,
    links.length > 0 && [" Continue on another node, and sign in again there:", links],
  ];
}

// A page can't read the responses of another node, but it can go to that node's dashboard. A token would stay behind.
async function failOver() {
  if (Date.now() - store.silentSince < FAILOVER_MS) return;
  for (const member of otherMembers()) {
    (await isAlive(dashboardAddress(member))) ? alive.add(member.id) : alive.delete(member.id);
    if (alive.has(member.id) && !token.value && store.silentSince) return location.replace(dashboardOf(member, { failed: store.cluster.node, dialog: hasOpenForm() ? "closed" : "" }));
  }
}

function useToken(text) {
  token.value = text;
  store.forget();
  shown = null;
  refresh();
}

const HANDLERS = {
  ...LISTING_HANDLERS,
  openDialog(button) {
    hasLostDialog = false;
    openDialog(button);
  },
  closeDialog,
  toggleTail,
  submit: async (form) => (await submit(form)) && refresh({ isChanged: true }),
  reload: () => refresh({ isChanged: true }),
  signIn: (form) => useToken(form.elements.token.value.trim()),
  signOut: () => useToken(""),
  find: (form) => (location.hash = href("topics", form.dataset.topic, "messages", form.elements.id.value.trim())),
  filter(form) {
    history.replaceState(null, "", hrefWith({ ...Object.fromEntries(new FormData(form)), offset: "", keysOffset: "", pages: "" }));
    clearTimeout(timer);
    timer = setTimeout(refresh, TYPING_MS);
    turn += 1;
  },
};

document.addEventListener("click", (event) => {
  const button = event.target.closest("button[data-do], input[data-do]");
  if (button) HANDLERS[button.dataset.do](button);
  if (event.target.matches(".skip")) {
    event.preventDefault(); // Following this link would replace the route.
    main.focus();
  }
});
document.addEventListener("submit", (event) => {
  event.preventDefault();
  HANDLERS[event.target.dataset.do](event.target);
});
document.addEventListener("input", ({ target }) => {
  if (target.form?.dataset.do === "filter") HANDLERS.filter(target.form);
  if (target.dataset.kind) showUnits(target);
});
document.addEventListener("change", ({ target: { form } }) => form?.querySelector("[data-kind]") && showPlan(form));
addEventListener("redraw", render);
addEventListener("hashchange", async () => {
  const before = shown && href(...shown.route.path);
  closeDialog(); // It would act on something that the new page does not show.
  await refresh();
  for (const form of main.querySelectorAll("form[data-do=filter]")) if (!form.contains(document.activeElement)) form.reset();
  if (before === href(...currentRoute().path)) return;
  scrollTo(0, 0);
  if (!main.contains(document.activeElement)) main.focus({ preventScroll: true });
});
document.addEventListener("visibilitychange", () => document.hidden || store.needsToken || refresh());

main.replaceChildren(make("p", { class: "muted" }, "Loading …"));
refresh();
