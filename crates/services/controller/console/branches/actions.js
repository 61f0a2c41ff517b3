// The dialogs that create, restore, reset, delete and undelete branches.

import { change, hasStatus, idempotencyKeys, messageOf, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime, timeZone } from "../lib/format.js";
import { branchRoute } from "../lib/links.js";
import { choice, field, input, nameInput, openForm } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { button, notice } from "../ui/widgets.js";
import { upgradeButton } from "./upgrade.js";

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
 * Fields that choose a point in a branch's history; `pointOf` reads them.
 * @param {string} label
 * @param {Api.Branch} branch
 * @param {{ time?: number, allowsNow: boolean }} options
 */
function pointFields(label, branch, { time, allowsNow }) {
  /** @type {[string, string][]} */
  const kinds = [
    ["now", "Now"],
    ["time", "A time"],
    ["lsn", "An LSN"],
  ];
  const kind = choice("kind", kinds.slice(allowsNow ? 0 : 1));
  if (time) kind.value = "time";
  const value = dateTime(time ?? Date.now()).replace(" ", "T");
  const since = branch.history_since ? ` History is retained since ${dateTime(branch.history_since)}.` : "";
  const hint = `In ${timeZone}. The last commit at or before this time is included.${since}`;
  const fields = {
    time: field("Time", input("time", { type: "datetime-local", step: 1, required: true, value }), hint),
    lsn: field(
      "LSN",
      input("lsn", { required: true, placeholder: branch.start_lsn, pattern: "[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}" }),
    ),
  };
  const groups = Object.entries(fields).map(([name, content]) => h("fieldset", { name }, content));
  const update = () => {
    for (const group of groups) {
      group.disabled = group.name !== kind.value;
      group.hidden = group.disabled;
    }
  };
  kind.addEventListener("change", update);
  update();
  return [field(label, kind), groups];
}

/** @param {Values} values */
function pointOf({ time, lsn }) {
  if (time) return { time: new Date(time).toISOString() };
  return lsn ? { lsn } : undefined;
}

/**
 * Adds the remedy to the refusal that `lakebed up` causes, whose compute on main is not an endpoint's to stop.
 * @param {Api.Branch} branch
 * @returns {(error: unknown) => never}
 */
function explainConflict(branch) {
  return (error) => {
    if (!hasStatus(error, 409) || !messageOf(error).endsWith("stop it first")) throw error;
    throw new Error(`${messageOf(error)}. Under \`lakebed up\`, run \`lakebed compute stop ${branch.name}\`.`);
  };
}

/**
 * @param {Api.Branch} parent
 * @param {number | undefined} time
 * @param {Done} done
 */
export function createBranch(parent, time, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ values) => {
    const body = {
      name: values.name,
      from: parent.name,
      at: pointOf(values),
      ttl_seconds: Number(values.ttl) || undefined,
    };
    done(await change("POST", path`/tenants/${parent.tenant}/branches`, { body, idempotencyKey: keyOf(body) }));
    toast(`Created branch ${body.name}`);
  };
  openForm(
    { title: `New branch from ${parent.name}`, verb: "Create branch", submit },
    field("Name", nameInput("name", { required: true }), "It copies no data, and gets its own connection string."),
    pointFields("Starting point", parent, { time, allowsNow: true }),
    field("Delete automatically", choice("ttl", LIFETIMES)),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {number | undefined} time
 * @param {Done} done
 */
function restoreBranch(branch, time, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Values} */ values) => {
    const body = { at: pointOf(values), keep_as: values.keep || undefined };
    const request = change("POST", `${branchRoute(branch)}/restore`, { body, idempotencyKey: keyOf(body) });
    const result = /** @type {Api.Restored} */ (await request.catch(explainConflict(branch)));
    done(result.branch);
    toast(`Restored ${branch.name}. Its previous state is branch ${result.before.name}.`);
    for (const text of result.notices) toast(text, { isError: true });
  };
  openForm(
    { title: `Restore ${branch.name}`, verb: "Restore", isDangerous: true, submit },
    pointFields("Restore to", branch, { time, allowsNow: false }),
    field(
      "Keep the present state as",
      nameInput("keep", { placeholder: `${branch.name}-before-TIMESTAMP` }),
      "A new branch, so nothing is lost.",
    ),
    notice(
      "warn",
      "Open sessions end; connection strings stay the same. Subscriptions and scheduled jobs are off until you activate the branch.",
    ),
  );
}

/**
 * @param {Api.Branch} branch
 * @param {Done} done
 */
function resetBranch(branch, done) {
  const submit = async (/** @type {Values} */ { from, keep }) => {
    const body = { from: from || undefined, keep_as: keep || undefined };
    const request = change("POST", `${branchRoute(branch)}/reset`, { body });
    const result = /** @type {Api.ResetResult} */ (await request.catch(explainConflict(branch)));
    done(result.branch);
    toast(`Reset ${branch.name} to the state of ${from || result.branch.parent}`);
    for (const text of result.notices) toast(text, { isError: true });
  };
  const hint = "Without a name it is deleted, unless it is protected or other branches start from it.";
  openForm(
    { title: `Reset ${branch.name}`, verb: "Reset", isDangerous: true, submit },
    field("Take the current state of", nameInput("from", { placeholder: "The branch that it was created from" })),
    field("Keep the present state as", nameInput("keep", { placeholder: "Optional" }), hint),
    notice("warn", `All data on ${branch.name} is replaced, and open sessions end. Connection strings stay the same.`),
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
  const submit = async () => {
    // With the timeline, a branch that has taken the name meanwhile is safe.
    /** @type {Api.Deletion} */
    const { restorable_until: until } = await change("DELETE", branchRoute(branch), {
      query: { timeline: branch.timeline },
    });
    if (!until) return toast(`Deleted ${branch.name}`);
    const action = button("Undo", () => undelete(branch, undefined, done), { kind: "link" });
    toast(`Deleted ${branch.name}. It can be undeleted until ${dateTime(until)}.`, { action });
  };
  const text =
    "Its computes stop, and its connection strings no longer work. It can be undeleted during the cluster's grace period, if there is one.";
  openForm({ title: `Delete ${branch.name}`, verb: "Delete branch", isDangerous: true, submit }, h("p", {}, text));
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
 * @param {{ time?: number, hasChildren?: boolean, done?: Done }} context `time` is the point that the user has picked
 */
export function branchActions(branch, { time, hasChildren = false, done = () => {} } = {}) {
  if (branch.state === "deleted") return button("Undelete", () => undeleteBranch(branch, done), { kind: "primary" });
  const undeletable = branch.protected
    ? "A protected branch cannot be deleted."
    : hasChildren && "Other branches start from this one. Delete them first.";
  return [
    button("Restore", () => restoreBranch(branch, time, done)),
    button("Reset", () => resetBranch(branch, done)),
    upgradeButton(branch, done),
    button(branch.protected ? "Unprotect" : "Protect", () => protect(branch, !branch.protected)),
    button("Delete", () => deleteBranch(branch, done), { kind: "danger", disabledBecause: undeletable }),
  ];
}
