// A tenant's retention, protection, deletion, limits and shards.

import { change, path } from "../lib/api.js";
import { dateTime } from "../lib/format.js";
import { manages, managesCluster } from "../lib/session.js";
import { confirmation, openForm } from "../ui/dialog.js";
import { mirror } from "../ui/live.js";
import { quantityField, quantityOf, SIZE_UNITS, TIME_UNITS } from "../ui/quantity.js";
import { toast } from "../ui/toast.js";
import { button, card, notice, setting, status, table } from "../ui/widgets.js";
import { limitsCard } from "./limits.js";
import { tenantFrame } from "./tenant.js";
import { retention } from "./tenants.js";

/**
 * By ID, so that a tenant which has taken the name meanwhile is safe.
 * @param {Api.Tenant} tenant
 */
const routeOf = (tenant) => path`/tenants/${tenant.id}`;

/** @param {Visit} visit */
export function tenantSettingsPage(visit) {
  return tenantFrame(visit, "Settings", (loaded, tenant) => [
    card("General", {}, mirror(tenant, general)),
    limitsCard(loaded, visit.signal),
    card("Shards", {}, mirror(tenant, shardTable)),
  ]);
}

/** @param {Api.Tenant} tenant */
function general(tenant) {
  const protect = () => change("PATCH", routeOf(tenant), { body: { protected: !tenant.protected } });
  const disabledBecause = tenant.protected && "A protected tenant cannot be deleted.";
  return [
    setting(
      `Retention: ${retention(tenant)}`,
      "How far back you can query, branch and restore.",
      manages(tenant) && button("Change retention", () => changeRetention(tenant)),
    ),
    setting(
      `Protection: ${tenant.protected ? "on" : "off"}`,
      "A protected tenant cannot be deleted.",
      managesCluster() && button(tenant.protected ? "Unprotect" : "Protect", protect),
    ),
    managesCluster() &&
      setting(
        "Deletion",
        "Deletes all its branches, snapshots and endpoints.",
        button("Delete tenant", () => deleteTenant(tenant), { kind: "danger", disabledBecause }),
      ),
  ];
}

/** @param {Api.Tenant} tenant */
function changeRetention(tenant) {
  const submit = async (/** @type {Record<string, string>} */ values) => {
    const limits = { seconds: quantityOf(values, "seconds"), bytes: quantityOf(values, "bytes") };
    await change("PATCH", routeOf(tenant), { body: { retention: limits } });
    toast(`Changed the retention of ${tenant.name}`);
  };
  openForm(
    { title: `Retention of ${tenant.name}`, verb: "Save", submit },
    quantityField("Period", "seconds", tenant.retention.seconds, TIME_UNITS, "No limit"),
    quantityField("Amount of WAL", "bytes", tenant.retention.bytes, SIZE_UNITS, "No limit"),
    notice("warn", "The tighter limit applies. Older history is deleted, and a higher limit does not bring it back."),
  );
}

/** @param {Api.Tenant} tenant */
function deleteTenant(tenant) {
  const submit = async () => {
    /** @type {Api.Deletion} */
    const { restorable_until: until } = await change("DELETE", routeOf(tenant));
    toast(`Deleted ${tenant.name}.${until ? ` It can be undeleted until ${dateTime(until)}.` : ""}`);
    location.hash = "#/tenants";
  };
  openForm(
    { title: `Delete ${tenant.name}`, verb: "Delete tenant", isDangerous: true, submit },
    notice("warn", "All its computes stop. It can be undeleted during the cluster's grace period, if there is one."),
    confirmation(tenant.name),
  );
}

/** @param {Api.Tenant} tenant */
function shardTable({ shards }) {
  return table(
    [
      { title: "Shard", cell: (shard) => shard.index },
      { title: "Pageserver", cell: (shard) => shard.node },
      {
        title: "State",
        cell: (shard) => (shard.attached ? status("attached", "good") : status("not attached", "bad")),
      },
      { title: "Secondary", class: "optional", cell: (shard) => shard.secondary ?? "None" },
      { title: "Generation", class: "number optional", cell: (shard) => shard.generation },
    ],
    shards,
  );
}
