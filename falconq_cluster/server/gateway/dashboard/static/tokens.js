// The page that lists access tokens, and the form that asks for one.

import { actionButton } from "./actions.js";
import { get, token } from "./api.js";
import { make } from "./dom.js";
import { count, number } from "./format.js";
import { badge, card, empty, muted, pageTitle, table, time } from "./widgets.js";

const quotas = (row) =>
  Object.entries(row.quotas ?? {})
    .filter(([, value]) => value)
    .map(([name, value]) => `${name} ${number(value)}`)
    .join(", ");

const COLUMNS = [
  { title: "Name", cell: (row) => make("span", { class: "name", title: row.name }, row.name) },
  { title: "Roles", class: "text", cell: (row) => row.roles.map((role) => [badge(role), " "]) },
  { title: "Quotas", class: "text", cell: (row) => quotas(row) || muted("Defaults") },
  { title: "Created", class: "n", cell: (row) => time(row.createdAt) },
  { title: "Expires", class: "n", cell: (row) => (row.expiresAt ? time(row.expiresAt) : muted("Never")) },
  { title: "Actions", class: "n", cell: (row) => actionButton("revokeToken", { token: row.name }) },
];

export const tokensPage = {
  // Every refused request is a line in the node's log, so a refusal is not repeated.
  load: (_route, previous) => (previous?.isForbidden ? previous : get("v1/tokens")),
  view({ tokens, error }) {
    const none = token.value ? "There are no tokens yet. Create one with falconq token create." : "Access control is off, so everybody may do everything.";
    const note = muted("Admin tokens from the nodes' configuration and web tokens are not listed.");
    return [pageTitle("Tokens"), error ? empty(error) : card(count(tokens.length, "token"), note, table(COLUMNS, tokens, { key: (row) => row.name, none }))];
  },
};

export const signInForm = () =>
  make(
    "form",
    { class: "card sign-in", "data-do": "signIn" },
    make("h1", {}, "Sign in"),
    make("p", {}, "This cluster requires a token. The dashboard shows what the token may see, and forgets it when you close the tab."),
    make("label", { class: "field" }, "Token", make("input", { name: "token", type: "password", autocomplete: "off", required: true, "aria-describedby": "refused" })),
    make("p", { class: "error", id: "refused" }, token.value ? "The token is unknown, or it has expired." : ""),
    make("button", { class: "primary" }, "Sign in"),
  );
