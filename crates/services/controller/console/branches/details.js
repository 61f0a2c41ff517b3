// The panel beside the tree, which describes the selected branch.

import { connectButton } from "../endpoints/connect.js";
import { endpointStatus } from "../endpoints/list.js";
import { h } from "../lib/dom.js";
import { bytes, dateTime } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { SqlSession } from "../sql/session.js";
import { skeleton } from "../ui/live.js";
import { badge, button, copyable, empty, facts, mono, muted, notice, prose, when } from "../ui/widgets.js";
import { branchActions, createBranch } from "./actions.js";
import { pointAt } from "./point.js";
import { storedWithBackups } from "./tree.js";

/** @import { TreeNode } from "./tree.js" */

/** @param {Api.Branch} branch */
export function branchBadges(branch) {
  return [
    branch.state !== "active" && badge(branch.state, "warn"),
    branch.backup_of && badge("backup"),
    branch.protected && badge("protected"),
    branch.detaching && badge("detaching", "info"),
  ];
}

/**
 * @param {TreeNode | undefined} node
 * @param {object} context
 * @param {number | undefined} context.time the point that the user has picked on its bar
 * @param {Api.Endpoint | string | undefined} context.endpoint its primary one, or why that is unknown
 * @param {boolean} context.mayManage
 * @param {(result: Api.Branch) => void} context.done
 */
export function branchDetails(node, { time, endpoint, mayManage, done }) {
  if (!node) return empty("branch", "No branch selected", "Select one in the tree.");
  const { branch, storage } = node;
  const [original] = node.backups;
  const isDeleted = branch.state === "deleted";
  const point = pointAt(time);
  const lookBack = () => {
    new SqlSession(branch, AbortSignal.abort()).choose({ at: point });
    location.hash = `${branchLink(branch)}/tables`;
  };
  const atPoint =
    mayManage &&
    !isDeleted &&
    h(
      "div",
      { class: "tools" },
      button("Look back", lookBack, { kind: "link" }),
      button("Branch from here", () => createBranch(branch, point, done), { kind: "link" }),
    );
  const page = (/** @type {string} */ text, suffix = "") =>
    h("a", { class: "button", href: branchLink(branch) + suffix }, text);
  const pages = h(
    "div",
    { class: "tools even" },
    page("Open"),
    mayManage && [page("SQL editor", "/sql"), page("Tables", "/tables")],
  );
  const origin = node.parent?.branch.name ?? branch.source;
  const rows = facts([
    ["Compute", typeof endpoint === "object" && endpointStatus(endpoint)],
    [
      branch.backup_of ? "Backup of" : "Parent",
      origin && [origin, origin === branch.parent && [muted(" at "), mono(branch.start_lsn)]],
    ],
    ["Postgres", branch.postgres_version],
    ["Created", when((original ?? node).branch.created)],
    ["State replaced", original && when(branch.created)],
    ["Last commit", storage?.last_commit && when(storage.last_commit)],
    ["History since", branch.history_since && dateTime(branch.history_since)],
    ["Database size", bytes(branch.logical_bytes)],
    [original ? "Stored with backups" : "Own storage", bytes(storedWithBackups(node))],
    ["Expires", branch.expires && when(branch.expires)],
    ["Purged", branch.restorable_until && when(branch.restorable_until)],
  ]);
  return [
    h(
      "header",
      {},
      h("div", { class: "line" }, h("h2", {}, branch.name), branchBadges(branch)),
      !isDeleted && connectButton(branch, mayManage),
    ),
    h(
      "div",
      { class: "body", "data-key": branch.timeline },
      !isDeleted && pages,
      !isDeleted && h("div", { class: "field" }, h("h3", {}, "Connection string"), connection(branch, endpoint)),
      rows,
      time && notice("info", "Picked ", h("strong", {}, dateTime(time)), atPoint),
      mayManage && h("div", { class: "tools" }, branchActions(branch, { point, done })),
    ),
  ];
}

/**
 * @param {Api.Branch} branch
 * @param {Api.Endpoint | string | undefined} endpoint
 */
function connection(branch, endpoint) {
  if (!branch.endpoint) return muted("It has no primary endpoint.");
  if (endpoint === undefined) return skeleton();
  if (typeof endpoint === "string") return muted(prose(endpoint));
  return endpoint.portable_connection
    ? copyable(endpoint.portable_connection, "connection string")
    : muted("No gateway is running.");
}
