// Branches that follow an outside Postgres server: the list, and one follower.

import { change, get, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, duration, UNKNOWN } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { isAdmin } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { checkbox, field, input, nameInput, openDialog, openForm } from "../ui/dialog.js";
import { live, mirror } from "../ui/live.js";
import { button, card, empty, facts, notice, pageHeader, prose, status, table, when } from "../ui/widgets.js";

/** @type {Record<string, import("../ui/widgets.js").Tone>} */
const TONES = { following: "good", promoted: "neutral", error: "bad", warning: "warn" };

/** @param {Api.Follower} follower */
const phaseOf = ({ phase, problems }) => status(phase, TONES[problems[0]?.severity ?? phase] ?? "info");

/** @param {Api.FollowerFinding} found */
const finding = ({ severity, message, fix }) =>
  notice(TONES[severity] ?? "info", prose(message), fix && h("pre", { class: "text" }, fix));

/** @param {Api.Follower} it */
function progress(it) {
  const isCopying = it.phase === "copying" || it.phase === "refreshing";
  if (isCopying) return `${bytes(it.copied_bytes)} of ${bytes(it.total_bytes)} copied`;
  return it.lag_bytes === null ? UNKNOWN : `${bytes(it.lag_bytes)} behind`;
}

/** @param {Visit} visit */
export function followersPage({ signal }) {
  /** @type {Watch<Api.Page<Api.Follower>>} */
  const followers = new Watch(signal, 2000, () => get("/followers", signal));
  const tools = isAdmin() && button("New follower", create, { icon: "plus", kind: "primary" });
  const hint = "Branches whose only writer is an existing Postgres server or another region.";
  return [pageHeader("Followers", { tools }), card("Sources", { hint }, live(followers, followerTable))];
}

/** @param {Api.Page<Api.Follower>} page */
function followerTable({ items }) {
  if (items.length === 0) return empty("arrow", "No followers", "A follower gives an existing database branches.");
  const problems = (/** @type {Api.Follower} */ it) =>
    it.problems.map(({ message }) => h("p", { class: "hint" }, prose(message)));
  return table(
    [
      {
        title: "Branch",
        cell: (it) => h("a", { href: path`#/followers/${it.tenant}/${it.branch}` }, `${it.tenant}/${it.branch}`),
      },
      { title: "Source", class: "wrap optional", cell: (it) => it.source },
      { title: "Phase", class: "wrap", cell: (it) => [phaseOf(it), problems(it)] },
      { title: "Progress", class: "number", cell: progress },
    ],
    items,
  );
}

function create() {
  const password = input("password", { type: "password" });
  const submit = async (/** @type {Record<string, string>} */ { tenant, url, logical, unlimited }) => {
    // The form's own value is trimmed.
    const source = { url, password: password.value || undefined };
    const body = { tenant, source, logical: Boolean(logical), allow_unlimited_retention: Boolean(unlimited) };
    /** @type {Api.FollowerResult} */
    const { findings } = await change("POST", "/followers", { body });
    if (findings.length > 0)
      openDialog(`Copying into ${tenant}`, h("div", { class: "fields" }, findings.map(finding)), "wide");
  };
  openForm(
    { title: "New follower", verb: "Check and copy", submit },
    field("New tenant", nameInput("tenant", { required: true })),
    field(
      "Source URL",
      input("url", { required: true, placeholder: "postgresql://keeper@db1,db2/" }),
      "As the agents reach it.",
    ),
    field("Password", password),
    checkbox("logical", "Use logical replication, for a managed service"),
    checkbox("unlimited", "Let the slot retain unlimited WAL on the source"),
  );
}

/** @param {Visit} visit */
export function followerPage({ params: { tenant = "", branch = "" }, signal }) {
  const route = path`/tenants/${tenant}/branches/${branch}/follower`;
  /** @type {Watch<Api.Follower>} */
  const follower = new Watch(signal, 1500, () => get(route, signal));
  const tools = mirror(follower, (it) => isAdmin() && controls(it, route));
  return [
    pageHeader(`${tenant}/${branch}`, {
      trail: [["Followers", "#/followers"]],
      beside: mirror(follower, phaseOf),
      tools,
    }),
    live(follower, (it) => [
      [...it.problems, ...otherFindings(it)].map(finding),
      card("Follower", { hint: prose("`lakebed follow promote` makes it the primary.") }, summary(it)),
    ]),
  ];
}

/** @param {Api.Follower} it */
const otherFindings = ({ findings, problems }) =>
  findings.filter((found) => found.severity !== "error" && problems.every((it) => it.message !== found.message));

/** @param {Api.Follower} it */
function summary(it) {
  const link = (/** @type {string} */ name) => h("a", { href: branchLink({ tenant: it.tenant, name }) }, name);
  const limit = it.retention_limit_bytes === null ? "" : ` of at most ${bytes(it.retention_limit_bytes)}`;
  const rows = facts([
    ["Branch", link(it.branch)],
    ["Source", it.source],
    ["Replication", it.logical ? "logical" : "physical"],
    ["Progress", progress(it)],
    ["Current as of", it.current_as_of && when(it.current_as_of)],
    ["Waiting for", it.waiting_for],
    ["Last contact", it.contact_age_ms !== null && `${duration(it.contact_age_ms / 1000)} ago`],
    ["WAL retained on the source", bytes(it.retained_bytes) + limit],
    ["Slot", it.slot],
    ["Copied", when(it.copied)],
    ["Previous state", it.backup && link(it.backup)],
    ["Demoted at", it.demoted_lsn],
    ["Promoted at", it.promoted_lsn],
    ["Agent", it.agent],
  ]);
  return h("div", { class: "body" }, rows);
}

/**
 * @param {Api.Follower} follower
 * @param {string} route
 */
function controls({ phase }, route) {
  const refresh = () =>
    openForm(
      { title: "Take a new copy", verb: "Copy", submit: () => change("POST", `${route}/refresh`) },
      h("p", {}, "The branch gets no changes until the copy replaces it. Child branches keep their data."),
    );
  const start = async () => {
    await change("POST", `${route}/try`);
    openDialog("The trial has passed", h("p", {}, "Postgres starts on a branch of this follower."));
  };
  const trial = () =>
    openForm(
      { title: "Try a branch", verb: "Start", submit: start },
      h("p", {}, "Starts Postgres on a temporary branch, and then deletes that."),
    );
  const submit = async () => {
    await change("DELETE", route);
    location.hash = "#/followers";
  };
  const remove = () =>
    openForm(
      { title: "Disconnect from the source", verb: "Disconnect", isDangerous: true, submit },
      h("p", {}, "The slot on the source is dropped. A complete copy stays, and is no longer updated."),
    );
  return h(
    "div",
    { class: "tools" },
    phase === "following" && button("Try a branch", trial),
    (phase === "following" || phase === "broken") && button("Refresh", refresh),
    button("Delete", remove, { kind: "danger" }),
  );
}
