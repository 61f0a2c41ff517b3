// The panel beside the tree, which describes the selected branch.

import { h } from "../lib/dom.js";
import { bytes, dateTime } from "../lib/format.js";
import { branchLink } from "../lib/links.js";
import { skeleton } from "../ui/live.js";
import { badge, button, copyable, empty, facts, mono, muted, notice, prose, when } from "../ui/widgets.js";
import { branchActions, createBranch } from "./actions.js";
import { endpointStatus } from "./endpoints.js";

/** @import { TreeNode } from "./tree.js" */

/** @param {Api.Branch} branch */
export function branchBadges(branch) {
  return [
    branch.state !== "active" && badge(branch.state, "warn"),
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
  const isDeleted = branch.state === "deleted";
  const hasChildren = node.children.some((child) => child.branch.state !== "deleted");
  const open = !isDeleted && h("a", { class: "button", href: branchLink(branch) }, "Open");
  const branchHere =
    time &&
    mayManage &&
    !isDeleted &&
    button("Branch from here", () => createBranch(branch, time, done), { kind: "link" });
  const rows = facts([
    ["Compute", typeof endpoint === "object" && endpointStatus(endpoint)],
    ["Parent", branch.parent && [branch.parent, muted(" at "), mono(branch.start_lsn)]],
    ["Postgres", branch.postgres_version],
    ["Created", when(branch.created)],
    ["Last commit", storage?.last_commit && when(storage.last_commit)],
    ["History since", branch.history_since && dateTime(branch.history_since)],
    ["Database size", bytes(branch.logical_bytes)],
    ["Own storage", bytes(storage?.stored_bytes)],
    ["Expires", branch.expires && when(branch.expires)],
    ["Purged", branch.restorable_until && when(branch.restorable_until)],
  ]);
  return [
    h("header", {}, h("div", { class: "line" }, h("h2", {}, branch.name), branchBadges(branch)), open),
    h(
      "div",
      { class: "body", "data-key": branch.timeline },
      rows,
      !isDeleted && h("div", { class: "field" }, h("h3", {}, "Connection string"), connection(branch, endpoint)),
      time && notice("info", "Picked ", h("strong", {}, dateTime(time)), " ", branchHere),
      mayManage && h("div", { class: "tools" }, branchActions(branch, { time, hasChildren, done })),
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
  return endpoint.connection ? copyable(endpoint.connection, "connection string") : muted("No gateway is running.");
}
