// The controls that choose a session's role and database, and ask for its password.

import { setPassword } from "../endpoints/list.js";
import { get, messageOf, path } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { field, input } from "../ui/dialog.js";
import { button, empty, notice, prose, report, select } from "../ui/widgets.js";
import { logins } from "./catalog.js";
import { lookBackBanner, lookBackButton } from "./look-back.js";

/** @import { SqlSession } from "./session.js" */

/** SQLSTATE classes that no password fixes: connection failures, limits, shutdowns, and system or internal errors. */
const UNAVAILABLE = /^(08|53|57|58|XX)/;

export const notAllowed = () =>
  empty("lock", "Not allowed", "Queries need the role admin or tenant-admin, on a connection that allows changes.");

/**
 * `apply` gives the session what was typed, with any spaces.
 * @param {SqlSession} session
 */
export function loginFields(session) {
  const role = input("role", { value: session.refusal?.role ?? session.role, placeholder: "The admin role" });
  const database = input("database", { value: session.database, required: true });
  const password = input("password", { type: "password" });
  return {
    fields: [
      h("div", { class: "pair" }, field("Role", role), field("Database", database)),
      field("Password", password, "If Postgres asks for one. It is remembered until you reload or sign out."),
    ],
    apply: () => session.choose({ role: role.value, database: database.value }, password.value),
  };
}

/**
 * @param {SqlSession} session
 * @param {Api.QueryOutcome} refusal
 */
function loginForm(session, refusal) {
  const { fields, apply } = loginFields(session);
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    apply();
  };
  const { endpoint } = session.branch;
  const generate =
    endpoint &&
    button("Set a new password", async () => setPassword(await get(path`/endpoints/${endpoint}`), refusal.role));
  return h(
    "form",
    { class: "card fields login", "aria-label": "Log in to Postgres", onsubmit },
    h("h2", {}, "Log in to Postgres"),
    refusal.error && notice("warn", prose(refusal.error.message)),
    fields,
    h("div", { class: "tools" }, h("button", { type: "submit", class: "button primary" }, "Log in"), generate),
  );
}

/**
 * @param {SqlSession} session
 * @param {Api.QueryOutcome} refusal
 */
function refusalView(session, refusal) {
  const { error } = refusal;
  if (!error || !UNAVAILABLE.test(error.code)) return loginForm(session, refusal);
  /** @type {HTMLElement} */
  const view = h(
    "section",
    { class: "card fields login", "aria-label": "Cannot connect" },
    h("h2", {}, "Cannot connect"),
    notice(
      "bad",
      report(error.message),
      [error.detail, error.hint].map((text) => text && h("p", {}, prose(text))),
    ),
    h(
      "div",
      { class: "tools" },
      button("Try again", () => session.choose({}), { kind: "primary" }),
      // A connection limit may be that of one role or database.
      button("Change role or database", () => view.replaceWith(loginForm(session, refusal))),
    ),
  );
  return view;
}

/**
 * Shows a login form, or the error, in place of `content` while Postgres refuses the session.
 * @param {SqlSession} session
 * @param {Child[]} content
 */
export function behindLogin(session, ...content) {
  const [form, rest] = [h("div", { class: "live" }), h("div", { class: "live" }, content)];
  session.on("status", () => {
    rest.hidden = Boolean(session.refusal);
    if (!session.refusal) form.replaceChildren();
    else if (!form.hasChildNodes()) form.append(refusalView(session, session.refusal));
  });
  return [form, rest];
}

/**
 * `content` below the choice of database, role and time.
 * @param {SqlSession} session
 * @param {Child[]} content
 */
export function workspace(session, ...content) {
  const known = session.watch((signal) => logins(session, { signal }));
  const pickers = h("div", { class: "tools" });
  /** @type {(label: string, key: "role" | "database", chosen: string, names?: string[]) => HTMLElement} */
  const picker = (label, key, chosen, names = []) => {
    /** @type {[string, string][]} */
    const choices = [...new Set([...names, chosen])].map((name) => [name, name || "admin role"]);
    return h(
      "label",
      { class: "picker" },
      label,
      select(label, choices, chosen, (name) => session.choose({ [key]: name })),
    );
  };
  known.subscribe(() =>
    pickers.replaceChildren(
      picker("Database", "database", session.database, known.data?.databases),
      picker("Role", "role", session.role || (known.data?.current ?? ""), known.data?.roles),
    ),
  );
  // The editor runs nothing else that would show that a moment cannot be read.
  const failure = h("div", { class: "live" });
  known.subscribe(() =>
    patch(failure, session.at && known.error ? notice("bad", report(messageOf(known.error))) : null),
  );
  const bar = h("div", { class: "spread" }, pickers, session.looksBack && lookBackButton(session));
  return [lookBackBanner(session), behindLogin(session, bar, failure, content)];
}
