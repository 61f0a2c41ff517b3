// A branch's endpoints: their state, why they are awake, and their controls.

import { change, getAll, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, duration } from "../lib/format.js";
import { checkbox, field, input, openForm, showSecrets } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { badge, button, copyable, empty, notice, prose, report, status, when } from "../ui/widgets.js";
import { deleteEndpoint, editEndpoint, restartEndpoint } from "./forms.js";

/** @type {Record<string, import("../ui/widgets.js").Tone>} */
const TONES = { running: "good", starting: "info", failed: "bad", unknown: "warn" };
/** @type {typeof TONES} */
const STANDBY_TONES = { warm: "good", warming: "info", partial: "warn", unplaced: "warn", failed: "bad" };

/** @param {Api.Endpoint} endpoint */
export const endpointStatus = ({ state }) => status(state, TONES[state] ?? "neutral");

/**
 * The controller creates and deletes these for queries in the past.
 * @param {Api.Endpoint} endpoint
 */
export const isTemporary = (endpoint) => "lakebed.query_at" in endpoint.settings;

/**
 * The primary comes first.
 * @param {Api.Branch} branch
 * @param {AbortSignal} signal
 */
export async function endpointsOf(branch, signal) {
  /** @type {Api.Endpoint[]} */
  const listed = await getAll("/endpoints", signal, { tenant: branch.tenant, branch: branch.name });
  return listed
    .filter((it) => !isTemporary(it))
    .sort((a, b) => Number(b.mode === "primary") - Number(a.mode === "primary"));
}

/**
 * @param {Api.Endpoint[]} endpoints
 * @param {boolean} mayManage
 */
export function endpointList(endpoints, mayManage) {
  if (endpoints.length === 0) return empty("branch", "No endpoints", "Clients need one to reach this branch.");
  return h(
    "ul",
    { class: "endpoints" },
    endpoints.map((endpoint) => item(endpoint, mayManage)),
  );
}

/**
 * @param {Api.Endpoint} endpoint
 * @param {boolean} mayManage
 */
function item(endpoint, mayManage) {
  const { name, state, idle_timeout_seconds: timeout } = endpoint;
  const isRunning = state === "running";
  const figures = [
    isRunning && ["Started ", when(endpoint.started), ` on agent ${endpoint.agent} · `],
    isRunning && endpoint.lag_bytes !== null && `replay lag ${bytes(endpoint.lag_bytes)} · `,
    timeout ? `Idle timeout ${duration(timeout)}` : "Always on",
    endpoint.size && ` · size ${endpoint.size}`,
    endpoint.current_size &&
      `, now ${endpoint.current_size.cpus} CPUs and ${bytes(endpoint.current_size.memory_bytes)}`,
    endpoint.cpus && ` · CPU limit ${endpoint.cpus}`,
    endpoint.memory_bytes && ` · memory limit ${bytes(endpoint.memory_bytes)}`,
    endpoint.local_disk_bytes && ` · local disk limit ${bytes(endpoint.local_disk_bytes)}`,
    endpoint.pool_size && ` · pool of ${endpoint.pool_size}`,
  ];
  const reasons = endpoint.awake_because.map((reason) => h("li", {}, prose(reason)));
  const also = endpoint.standby_status ? " and turn its standby off" : "";
  const controls = [
    button("Edit", () => editEndpoint(endpoint)),
    endpoint.mode === "primary" && button("Set password", () => setPassword(endpoint)),
    isRunning
      ? button("Suspend", () => suspend(endpoint), {
          disabledBecause: !timeout && `It is always on. Give it an idle timeout${also} first.`,
        })
      : button("Start", () => change("POST", path`/endpoints/${name}/start`)),
    isRunning && button("Restart", () => restartEndpoint(endpoint)),
    button("Delete", () => deleteEndpoint(endpoint), { kind: "danger" }),
  ];
  const mode = endpoint.lsn ? `fixed at ${endpoint.lsn}` : endpoint.mode;
  return h(
    "li",
    { "data-key": name, "aria-label": name },
    h(
      "div",
      { class: "spread" },
      h(
        "div",
        {},
        h("div", { class: "line" }, h("strong", {}, name), badge(mode), endpointStatus(endpoint)),
        h("p", { class: "hint" }, figures),
        endpoint.standby_status && standbyLine(endpoint.standby_status),
      ),
      mayManage && h("div", { class: "tools" }, controls),
    ),
    reasons.length > 0 && h("div", { class: "awake" }, h("h3", {}, "Awake because"), h("ul", {}, reasons)),
    endpoint.message && notice("bad", report(endpoint.message)),
    endpoint.notices.map((text) => notice("info", prose(text))),
    endpoint.portable_connection && copyable(endpoint.portable_connection, "connection string"),
    endpoint.portable_pooled_connection && copyable(endpoint.portable_pooled_connection, "pooled connection string"),
  );
}

/** @param {Api.Standby} standby */
function standbyLine({ state, agent, message, cached_bytes, lag_bytes }) {
  const title = `Standby ${state}${agent ? ` on agent ${agent}` : ""}`;
  const detail = message ? prose(message) : `${bytes(cached_bytes)} cached · replay lag ${bytes(lag_bytes)}`;
  return h(
    "p",
    { class: "line" },
    status(title, STANDBY_TONES[state] ?? "neutral"),
    h("span", { class: "hint" }, detail),
  );
}

/** @param {Api.Endpoint} endpoint */
function suspend({ name, connections }) {
  const submit = async (/** @type {Record<string, string>} */ { force }) => {
    await change("POST", path`/endpoints/${name}/suspend`, { query: { force: Boolean(force) } });
    toast(`Suspended ${name}`);
  };
  openForm(
    { title: `Suspend ${name}`, verb: "Suspend", isDangerous: true, submit },
    h(
      "p",
      {},
      `Its compute stops until the next connection. It had ${count(connections, "session")} when its agent last checked.`,
    ),
    checkbox("force", "Force: also end sessions that are active or hold state"),
  );
}

/** @param {Api.Endpoint} endpoint */
export function setPassword(endpoint, proposed = endpoint.admin_role) {
  const name = input("role", { required: true, value: proposed });
  const submit = async () => {
    const role = name.value;
    /** @type {Api.Password} */
    const { password, portable_connection } = await change("POST", path`/endpoints/${endpoint.name}/password`, {
      body: { role },
    });
    showSecrets(`New password of ${role}`, { password, "connection string": portable_connection });
  };
  openForm(
    { title: "Set a password", verb: "Generate password", isDangerous: true, submit },
    field("Role", name, "Its present password on this branch stops working."),
  );
}
