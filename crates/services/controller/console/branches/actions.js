// The dialogs that create, restore, reset, rename, expire, delete and undelete branches.

import { change, get, idempotencyKeys, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { branchRoute } from "../lib/links.js";
import { checkbox, choice, field, nameInput, openDialog, openForm } from "../ui/dialog.js";
import { quantityField, quantityOf, TIME_UNITS } from "../ui/quantity.js";
import { toast } from "../ui/toast.js";
import { button, notice, prose } from "../ui/widgets.js";
import { pointFields, pointOf } from "./point.js";
import { upgradeButton } from "./upgrade.js";

/** @import { Point } from "./point.js" */
/** @typedef {Record<string, string>} Values */
/** @typedef {(result: Api.Branch) => void} Done */

/** @type {[string, string][]} */
const LIFETIMES = [
  ["", "Never"],
  ["3600", "After 1 hour"],
  ["86400", "After 1 day"],
  ["604800", "After 7 days"],
];

/**
 * @param {Api.Branch} parent
 * @param {Point | undefined} point
 * @param {Done} done
 */
export function createBranch(parent, point, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ values) => {
    const body = {
      name: values.name,
      from: parent.name,
      at: pointOf(values),
      ttl_seconds: Number(values.ttl) || undefined,
    };
    const made = await change("POST", path`/tenants/${parent.tenant}/branches`, { body, idempotencyKey: keyOf(body) });
    // After a restore or reset, the same LSN is a point in another history.
    if (point?.lsn && (await get(branchRoute(parent))).timeline !== parent.timeline) {
      throw new Error(`${parent.name} was restored or reset, so the new branch ${body.name} may start elsewhere.`);
    }
    done(made);
    toast(`Created branch ${body.name}`);
    for (const text of made.notices ?? []) toast(text, { isError: true });
  };
  openForm(
    { title: `New branch from ${parent.name}`, verb: "Create branch", submit },
    field("Name", nameInput("name", { required: true }), "It copies no data, and gets its own connection string."),
    pointFields("Starting point", parent, { point, allowsNow: true }),
    field("Delete automatically", choice("ttl", LIFETIMES)),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Point | undefined} point
 * @param {Done} done
 */
export function restoreBranch(branch, point, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ values) => {
    const body = {
      at: pointOf(values),
      keep_as: values.keep || undefined,
      timeline: point?.lsn ? branch.timeline : undefined,
      activate: values.activate ? true : undefined,
    };
    /** @type {Api.Restored} */
    const result = await change("POST", `${branchRoute(branch)}/restore`, { body, idempotencyKey: keyOf(body) });
    done(result.branch);
    showRestored(result);
  };
  openForm(
    { title: `Restore ${branch.tenant}/${branch.name}`, verb: "Restore", isDangerous: true, submit },
    pointFields("Restore to", branch, { point, allowsNow: false }),
    field(
      "Keep the present state as",
      nameInput("keep", { placeholder: `${branch.name}-before-TIMESTAMP` }),
      "A backup, so nothing is lost.",
    ),
    checkbox("activate", "Turn subscriptions, synchronous standbys and scheduled jobs on again"),
    notice("warn", "All databases of the branch are restored. Open sessions end; connection strings stay the same."),
  );
}

/** @param {Api.SnapshotRestored & Partial<Api.Restored>} result */
export function showRestored({ branch, before, effects, notices }) {
  const text = h(
    "div",
    { class: "fields" },
    notice("good", "Its previous state is kept as ", h("strong", {}, before.name), "."),
    effects && h("p", {}, prose(effects)),
    notices.map((it) => notice("warn", prose(it))),
  );
  const dialog = openDialog(`Restored ${branch.name}`, [
    text,
    h(
      "footer",
      {},
      button("Done", () => dialog.close(), { kind: "primary" }),
    ),
  ]);
}

/**
 * @param {Api.Branch} branch
 * @param {Done} done
 */
function resetBranch(branch, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ { from, keep }) => {
    const body = { from: from || undefined, keep_as: keep || undefined };
    /** @type {Api.ResetResult} */
    const result = await change("POST", `${branchRoute(branch)}/reset`, { body, idempotencyKey: keyOf(body) });
    done(result.branch);
    toast(`Reset ${branch.name} to the state of ${from || result.branch.parent}`);
    for (const text of result.notices) toast(text, { isError: true });
  };
  const hint = "Without a name it is deleted, unless it is protected or other branches start from it.";
  openForm(
    { title: `Reset ${branch.tenant}/${branch.name}`, verb: "Reset", isDangerous: true, submit },
    field(
      "Take the current state of",
      nameInput("from", { placeholder: branch.source ?? "The branch that it was created from" }),
    ),
    field("Keep the present state as", nameInput("keep", { placeholder: "Optional" }), hint),
    notice("warn", `All data on ${branch.name} is replaced, and open sessions end. Connection strings stay the same.`),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Done} done
 */
function renameBranch(branch, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ { name }) => {
    if (name === branch.name) return;
    done(await change("PATCH", branchRoute(branch), { body: { name }, idempotencyKey: keyOf({ name }) }));
    toast(`Renamed ${branch.name} to ${name}`);
  };
  openForm(
    { title: `Rename ${branch.name}`, verb: "Rename", submit },
    field(
      "Name",
      nameInput("name", { required: true, value: branch.name }),
      "Open sessions end. Connection strings stay the same.",
    ),
  );
}

/** @param {Api.Branch} branch */
function changeExpiry(branch) {
  const describe = (/** @type {Api.Branch} */ { name, expires }) =>
    `Branch ${name} ${expires ? `expires at ${dateTime(expires)}` : "does not expire"}.`;
  const submit = async (/** @type {Values} */ values) =>
    toast(describe(await change("PATCH", branchRoute(branch), { body: { ttl_seconds: quantityOf(values, "ttl") } })));
  openForm(
    { title: `Expiry of ${branch.name}`, verb: "Save", submit },
    h("p", {}, describe(branch)),
    quantityField("Delete automatically in", "ttl", null, TIME_UNITS, "Never"),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {string | undefined} name
 * @param {Done} done
 */
async function undelete(branch, name, done) {
  /** @type {Api.Branch} */
  const restored = await change("POST", path`/tenants/${branch.tenant}/branches/${branch.timeline}/undelete`, {
    body: { name },
  });
  done(restored);
  toast(`Undeleted ${restored.name}`);
  for (const text of restored.notices ?? []) toast(prose(text), { isError: true });
}

/**
 * @param {Api.Branch} branch
 * @param {Done} done
 */
function undeleteBranch(branch, done) {
  openForm(
    { title: `Undelete ${branch.name}`, verb: "Undelete", submit: ({ name }) => undelete(branch, name, done) },
    field(
      "Name",
      nameInput("name", { required: true, value: branch.name }),
      "Choose another if a new branch has taken it.",
    ),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Done} done
 */
function deleteBranch(branch, done) {
  const submit = async (/** @type {Record<string, string>} */ { keep }) => {
    // With the timeline, a branch that has taken the name meanwhile is safe.
    /** @type {Api.Deletion} */
    const { restorable_until: until } = await change("DELETE", branchRoute(branch), {
      query: { timeline: branch.timeline, ...(keep ? { keep_children: true } : {}) },
    });
    if (!until) return toast(`Deleted ${branch.name}`);
    const action = button("Undo", () => undelete(branch, undefined, done), { kind: "link" });
    toast(`Deleted ${branch.name}. It can be undeleted until ${dateTime(until)}.`, { action });
  };
  const text =
    "Its computes stop, and its connection strings no longer work. It can be undeleted during the cluster's grace period, if there is one.";
  openForm(
    { title: `Delete ${branch.tenant}/${branch.name}`, verb: "Delete branch", isDangerous: true, submit },
    h("p", {}, text),
    checkbox("keep", "Even if it has children or snapshots, which keep their data"),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {boolean} isProtected
 */
async function protect(branch, isProtected) {
  await change("PATCH", branchRoute(branch), { body: { protected: isProtected } });
  toast(isProtected ? `${branch.name} is protected from deletion` : `${branch.name} is no longer protected`);
}

/**
 * @param {Api.Branch} branch
 * @param {{ point?: Point, done?: Done }} context `point` is what the user has picked
 */
export function branchActions(branch, { point, done = () => {} } = {}) {
  if (branch.state === "deleted") return button("Undelete", () => undeleteBranch(branch, done), { kind: "primary" });
  const undeletable = branch.protected && "A protected branch cannot be deleted.";
  return [
    button("Restore", () => restoreBranch(branch, point, done)),
    button("Reset", () => resetBranch(branch, done)),
    button("Rename", () => renameBranch(branch, done)),
    button("Expiry", () => changeExpiry(branch)),
    upgradeButton(branch, done),
    button(branch.protected ? "Unprotect" : "Protect", () => protect(branch, !branch.protected)),
    button("Delete", () => deleteBranch(branch, done), { kind: "danger", disabledBecause: undeletable }),
  ];
}
