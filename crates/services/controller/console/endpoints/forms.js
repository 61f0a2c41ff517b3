// The dialogs that add, change and delete endpoints.

import { pointFields, pointOf } from "../branches/point.js";
import { change, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { checkbox, choice, edits, field, input, openForm } from "../ui/dialog.js";
import { quantityField, quantityOf, SIZE_UNITS, TIME_UNITS } from "../ui/quantity.js";
import { toast } from "../ui/toast.js";

/** @typedef {Record<string, string>} Values */

/** @type {[string, string][]} */
const MODES = [
  ["primary", "Primary: reads and writes"],
  ["replica", "Read replica: follows the branch"],
  ["fixed", "Fixed: read-only at one point in time"],
];

/** @type {[string, string][]} */
const IDLE_POLICIES = [
  ["close", "Are closed"],
  ["keep", "Keep it awake"],
  ["park", "Wait at the gateway"],
];

/** @param {Api.Branch} branch */
export function addEndpoint(branch) {
  const mode = choice("mode", MODES.slice(branch.endpoint ? 1 : 0));
  const point = h(
    "fieldset",
    { class: "stack", hidden: true, disabled: true },
    pointFields("Fixed at", branch, { allowsNow: true }),
  );
  mode.addEventListener("change", () => {
    point.disabled = mode.value !== "fixed";
    point.hidden = point.disabled;
  });
  const submit = async (/** @type {Values} */ values) => {
    const body = {
      name: values.name,
      tenant: branch.tenant,
      branch: branch.name,
      mode: values.mode,
      at: pointOf(values),
    };
    await change("POST", "/endpoints", { body });
    toast(`Added ${body.name}. It starts at its first connection.`);
  };
  const name = input("name", { required: true, value: branch.endpoint && `${branch.endpoint}-replica` });
  openForm(
    { title: `New endpoint of ${branch.name}`, verb: "Add endpoint", submit },
    field("Name", name, "Part of its connection string, and unique in the cluster."),
    field("Kind", mode, "It shares the branch's storage and copies no data."),
    point,
  );
}

/** @param {Api.Endpoint} endpoint */
export function editEndpoint(endpoint) {
  const mayHaveReaders = endpoint.mode === "primary" || endpoint.readers > 0;
  const submit = async (/** @type {Values} */ values) => {
    const number = (/** @type {string} */ name) => (values[name] ? Number(values[name]) : null);
    const wanted = {
      idle_timeout_seconds: quantityOf(values, "idle"),
      idle_policy: values.policy,
      size: values.size || null,
      maintenance_window: values.window || null,
      cpus: number("cpus"),
      min_cpus: number("min_cpus"),
      memory_bytes: quantityOf(values, "memory"),
      min_memory_bytes: quantityOf(values, "min_memory"),
      local_disk_bytes: quantityOf(values, "local_disk"),
      standby: Boolean(values.standby),
      pool_size: number("pool_size"),
      readers: number("readers") ?? 0,
      max_lag_seconds: mayHaveReaders ? quantityOf(values, "max_lag") : endpoint.max_lag_seconds,
      admin_role: values.admin_role,
      allowed_networks: values.networks?.split(/[\s,]+/).filter(Boolean),
    };
    const body = edits(endpoint, wanted);
    if (!body) return;
    await change("PATCH", path`/endpoints/${endpoint.name}`, { body });
    toast(`Changed ${endpoint.name}`);
  };
  const numeric = (/** @type {"cpus" | "min_cpus" | "pool_size"} */ name, /** @type {string} */ placeholder) =>
    input(name, { type: "number", min: 0, step: name === "pool_size" ? 1 : "any", value: endpoint[name], placeholder });
  const networks = input("networks", { value: endpoint.allowed_networks.join(", "), placeholder: "All" });
  openForm(
    { title: `Edit ${endpoint.name}`, verb: "Save", submit },
    h(
      "div",
      { class: "pair" },
      quantityField("Idle timeout", "idle", endpoint.idle_timeout_seconds, TIME_UNITS, "Always on"),
      field("Idle sessions", choice("policy", IDLE_POLICIES, endpoint.idle_policy)),
      field(
        "Size",
        input("size", { value: endpoint.size, placeholder: "None" }),
        "Such as 2, 2x16GiB or the range 0.25..4. Sets the limits, and Postgres settings at the next start.",
      ),
      field(
        "Maintenance window",
        input("window", { value: endpoint.maintenance_window, placeholder: "Any time" }),
        "For automatic handovers, in UTC, such as 02:00-04:00.",
      ),
      quantityField("Local disk limit", "local_disk", endpoint.local_disk_bytes, SIZE_UNITS, "No limit"),
      field("Reserved CPUs", numeric("min_cpus", "None")),
      field("CPU limit", numeric("cpus", "No limit")),
      quantityField("Reserved memory", "min_memory", endpoint.min_memory_bytes, SIZE_UNITS, "None"),
      quantityField("Memory limit", "memory", endpoint.memory_bytes, SIZE_UNITS, "No limit"),
      field("Pool size", numeric("pool_size", "No pooling"), "For each role and database."),
      field(
        "Admin role",
        input("admin_role", { required: true, value: endpoint.admin_role }),
        "The agent logs in as it.",
      ),
      mayHaveReaders &&
        field("Readers", input("readers", { type: "number", min: 0, max: 16, value: endpoint.readers })),
      mayHaveReaders && quantityField("Maximum lag", "max_lag", endpoint.max_lag_seconds, TIME_UNITS, "No limit"),
    ),
    field("Allowed networks", networks, "CIDR blocks, separated by commas."),
    endpoint.mode === "primary" &&
      checkbox("standby", "Standby: always on, with a warm cache on another agent", endpoint.standby),
  );
}

/** @param {Api.Endpoint} endpoint */
export function restartEndpoint({ name }) {
  const submit = () => change("POST", path`/endpoints/${name}/restart`);
  openForm(
    { title: `Restart ${name}`, verb: "Restart", isDangerous: true, submit },
    h("p", {}, "Open sessions end, and changed settings take effect."),
  );
}

/** @param {Api.Endpoint} endpoint */
export function deleteEndpoint({ name }) {
  const submit = () => change("DELETE", path`/endpoints/${name}`);
  openForm(
    { title: `Delete ${name}`, verb: "Delete endpoint", isDangerous: true, submit },
    h("p", {}, "Its compute stops, and its connection string no longer works. The branch keeps its data."),
  );
}
