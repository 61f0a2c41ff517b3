// The dialogs that start and follow a major-version upgrade.

import { change, get, hasStatus, idempotencyKeys, messageOf, path } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { branchRoute } from "../lib/links.js";
import { choice, field, nameInput, openDialog, openForm } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { button, notice, prose } from "../ui/widgets.js";

/** @typedef {(result: Api.Branch) => void} Done */

const VERSIONS = [19, 18, 17, 16];
const POLL_MS = 500;
/** Requests in a row that may fail before the dialog gives up. */
const MAX_FAILURES = 60;

/** @param {Api.Upgrade} upgrade */
function outcome({ error, branch, before, from, to }) {
  if (!branch) return error || `The branch can be upgraded to Postgres ${to}. Nothing was changed.`;
  const result = error || `Branch ${branch.name} has Postgres ${to}`;
  if (!before) return `${result}.`;
  return (
    `${result}. A reset from ${before.name} goes back to ${from}. Keep the previous state in that reset, because only ` +
    "it has the writes since the switch, and then activate the branch again."
  );
}

/**
 * @param {Api.Branch} source
 * @param {Api.Upgrade} begun
 * @param {Done} done
 */
async function follow(source, begun, done) {
  const route = path`/tenants/${source.tenant}/upgrades/${begun.id}`;
  const body = h("div", { class: "fields", role: "status" });
  const dialog = openDialog(`Upgrade of ${source.name} to Postgres ${begun.to}`, body);
  let [upgrade, failures] = [begun, 0];
  const notices = () => upgrade.notices.map((text) => notice("warn", prose(text)));
  while (upgrade.state === "running") {
    const abort = button("Abort", () => change("POST", `${route}/abort`), { kind: "danger" });
    patch(body, [h("p", {}, `${upgrade.steps.at(-1) ?? "starting"}…`), notices(), abort]);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    try {
      upgrade = await get(route);
      failures = 0;
    } catch (error) {
      if (hasStatus(error, 401, 403, 404) || ++failures > MAX_FAILURES)
        upgrade = { ...upgrade, state: "failed", error: messageOf(error) };
    }
  }
  patch(body, [notice(upgrade.error ? "bad" : "good", prose(outcome(upgrade))), notices()]);
  const { branch, error } = upgrade;
  if (!dialog.open) toast(outcome(upgrade), { isError: Boolean(error) });
  else if (branch) dialog.addEventListener("close", () => done(branch));
}

/**
 * @param {Api.Branch} branch
 * @param {Done} done
 */
export function upgradeButton(branch, done) {
  const later = VERSIONS.filter((version) => version > (branch.postgres_version ?? Infinity));
  return later.length > 0 && button("Upgrade", () => openUpgrade(branch, later, done));
}

/**
 * @param {Api.Branch} branch
 * @param {number[]} later
 * @param {Done} done
 */
function openUpgrade(branch, later, done) {
  const keyOf = idempotencyKeys();
  const submit = async (/** @type {Record<string, string>} */ { to, mode, name }) => {
    const target =
      mode === "branch" ? { name: name || `${branch.name}-${to}` } : { switch: true, keep_as: name || undefined };
    const body = { to: Number(to), check: mode === "check", ...target };
    const begun = await change("POST", `${branchRoute(branch)}/upgrade`, { body, idempotencyKey: keyOf(body) });
    void follow(branch, begun, done);
  };
  openForm(
    { title: `Upgrade ${branch.name} from Postgres ${branch.postgres_version}`, verb: "Start", submit },
    field(
      "New version",
      choice(
        "to",
        later.map((version) => [`${version}`, `${version}`]),
      ),
    ),
    field(
      "Action",
      choice("mode", [
        ["check", "Only check what stands in the way"],
        ["branch", "Create an upgraded branch"],
        ["switch", `Switch ${branch.name} itself`],
      ]),
      "A switch ends sessions, and stops the endpoints for pg_upgrade and any reindexing. Connection strings stay the same.",
    ),
    field(
      "Branch name",
      nameInput("name"),
      "Optional: of the upgraded branch, or of the previous state after a switch.",
    ),
  );
}
