// A tenant's limits, and how much of each is used.

import { change, get, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, integer, percent } from "../lib/format.js";
import { managesCluster } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { edits, field, input, openForm } from "../ui/dialog.js";
import { live, mirror } from "../ui/live.js";
import { quantityField, quantityOf, SIZE_UNITS } from "../ui/quantity.js";
import { toast } from "../ui/toast.js";
import { button, card, setting, status, table } from "../ui/widgets.js";

/** The share at which the alert LakebedLimitNear fires. */
const NEAR = 0.8;

/** @type {Record<string, { name: string, format: (value: number) => string }>} */
const KINDS = {
  database_size: { name: "Database size", format: bytes },
  branches: { name: "Branches", format: integer },
  computes: { name: "Computes", format: integer },
  local_disk: { name: "Local disk without cache", format: bytes },
};

/**
 * @param {Api.Tenant} tenant
 * @param {AbortSignal} signal
 */
export function limitsCard(tenant, signal) {
  const route = path`/tenants/${tenant.id}/limits`;
  /** @type {Watch<Api.TenantLimits>} */
  const limits = new Watch(signal, 5000, () => get(route, signal));
  const tools = managesCluster() && mirror(limits, (it) => button("Change limits", () => changeLimits(route, it)));
  return card("Limits", { hint: "Only a cluster's admin can change them.", tools }, live(limits, limitRows));
}

/** @param {Api.TenantLimits} limits */
function limitRows({ database_bytes, branches, computes, local_disk_bytes, size, running, usage }) {
  /** @type {(name: string, limit: number | null, format: (value: number) => string, meaning: Child) => Child} */
  const row = (name, limit, format, meaning) =>
    setting(`${name}: ${limit ? format(limit) : "no limit"}`, meaning, null);
  return [
    row("Database size", database_bytes, bytes, "Of each branch."),
    row("Branches", branches, integer, "Including the backups that restores leave."),
    row("Computes", computes, integer, ["Running endpoints", running.length > 0 && `: ${running.join(", ")}`, "."]),
    row("Default local disk", local_disk_bytes, bytes, "Of a new branch or endpoint whose parent has no such limit."),
    setting(`Default size: ${size ?? "none"}`, "Of a new branch or endpoint that is given no limits.", null),
    usage.length > 0 && usageTable(usage),
  ];
}

/** @param {Api.LimitUsage[]} usage */
function usageTable(usage) {
  const share = (/** @type {number} */ ratio) =>
    status(percent(ratio), ratio >= 1 ? "bad" : ratio >= NEAR ? "warn" : "good");
  return table(
    [
      { title: "Limit", cell: (it) => KINDS[it.limit]?.name ?? it.limit },
      { title: "Endpoint", class: "wrap", cell: (it) => it.endpoint },
      {
        title: "Used",
        class: "number",
        cell: (it) => [it.used, it.allowed].map(KINDS[it.limit]?.format ?? integer).join(" of "),
      },
      { title: "Share", class: "number optional", cell: (it) => share(it.used / it.allowed) },
    ],
    usage,
  );
}

/**
 * @param {string} route
 * @param {Api.TenantLimits} limits
 */
function changeLimits(route, limits) {
  const submit = async (/** @type {Record<string, string>} */ values) => {
    const body = edits(limits, {
      database_bytes: quantityOf(values, "database"),
      local_disk_bytes: quantityOf(values, "local_disk"),
      size: values.size || null,
      branches: values.branches ? Number(values.branches) : null,
      computes: values.computes ? Number(values.computes) : null,
    });
    if (!body) return;
    await change("PATCH", route, { body });
    toast(`Changed the limits of ${limits.tenant}`);
  };
  const number = (/** @type {"branches" | "computes"} */ name) =>
    input(name, { type: "number", min: 1, value: limits[name], placeholder: "No limit" });
  openForm(
    { title: `Limits of ${limits.tenant}`, verb: "Save", submit },
    h(
      "div",
      { class: "pair" },
      quantityField("Database size", "database", limits.database_bytes, SIZE_UNITS, "No limit"),
      quantityField("Default local disk", "local_disk", limits.local_disk_bytes, SIZE_UNITS, "No limit"),
      field("Default size", input("size", { value: limits.size, placeholder: "None" }), "Such as 2 or 0.25..4."),
      field("Branches", number("branches")),
      field("Computes", number("computes")),
    ),
    h("p", { class: "hint" }, "Lowering a limit stops no compute and deletes no data."),
  );
}
