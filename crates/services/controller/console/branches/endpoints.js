// A branch's endpoints: their state, why they are awake, and their controls.

import { change, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, duration } from "../lib/format.js";
import { field, input, openDialog, openForm } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { badge, button, copyable, empty, notice, prose, status, when } from "../ui/widgets.js";

/** @type {Record<string, import("../ui/widgets.js").Tone>} */
const TONES = { running: "good", starting: "info", failed: "bad", unknown: "warn" };

/** @param {Api.Endpoint} endpoint */
export const endpointStatus = ({ state }) => status(state, TONES[state] ?? "neutral");

/**
 * @param {Api.Endpoint[]} endpoints
 * @param {boolean} mayManage
 */
export function endpointList(endpoints, mayManage) {
  if (endpoints.length === 0) return empty("branch", "No endpoints", prose("Add one with `lakebed endpoint create`."));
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
  ];
  const reasons = endpoint.awake_because.map((reason) => h("li", {}, prose(reason)));
  const controls = [
    endpoint.mode === "primary" && button("Set password", () => setPassword(endpoint)),
    isRunning
      ? button("Suspend", () => suspend(endpoint), {
          disabledBecause: !timeout && "It is always on. Give it an idle timeout first.",
        })
      : button("Start", () => change("POST", path`/endpoints/${name}/start`)),
  ];
  const mode = endpoint.lsn ? `fixed at ${endpoint.lsn}` : endpoint.mode;
  return h(
    "li",
    { "data-key": name },
    h(
      "div",
      { class: "spread" },
      h(
        "div",
        {},
        h("div", { class: "line" }, h("strong", {}, name), badge(mode), endpointStatus(endpoint)),
        h("p", { class: "hint" }, figures),
      ),
      mayManage && h("div", { class: "tools" }, controls),
    ),
    reasons.length > 0 && h("div", { class: "awake" }, h("h3", {}, "Awake because"), h("ul", {}, reasons)),
    endpoint.message && notice("bad", prose(endpoint.message)),
    endpoint.notices.map((text) => notice("info", prose(text))),
    endpoint.connection && copyable(endpoint.connection, "connection string"),
    endpoint.pooled_connection && copyable(endpoint.pooled_connection, "pooled connection string"),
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
    h(
      "label",
      { class: "line" },
      input("force", { type: "checkbox" }),
      "Force: also end sessions that are active or hold state",
    ),
  );
}

/** @param {Api.Endpoint} endpoint */
function setPassword(endpoint) {
  const submit = async (/** @type {Record<string, string>} */ { role }) => {
    /** @type {Api.Password} */
    const { password, connection } = await change("POST", path`/endpoints/${endpoint.name}/password`, {
      body: { role },
    });
    const secrets = [
      password && copyable(password, "password"),
      connection && copyable(connection, "connection string"),
    ];
    openDialog(
      `New password of ${role}`,
      h(
        "div",
        { class: "fields" },
        notice("warn", "Copy it now. It is not stored, and cannot be shown again."),
        secrets,
      ),
    );
  };
  openForm(
    { title: "Set a password", verb: "Generate password", isDangerous: true, submit },
    field(
      "Role",
      input("role", { required: true, value: endpoint.admin_role }),
      "Its present password on this branch stops working.",
    ),
  );
}
