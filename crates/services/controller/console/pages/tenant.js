// One tenant: its storage, branches and shards.

import { branchExplorer } from "../branches/explorer.js";
import { get, getAll, messageOf, path } from "../lib/api.js";
import { bytes, count, integer, UNKNOWN } from "../lib/format.js";
import { Watch } from "../lib/watch.js";
import { mirror, once } from "../ui/live.js";
import { card, notice, pageHeader, stats, status, table } from "../ui/widgets.js";
import { retention, tenantBadges, tenantStatus } from "./tenants.js";

/** @param {Visit} visit */
export function tenantPage(visit) {
  const { tenant: name = "" } = visit.params;
  const route = path`/tenants/${name}`;
  /** @type {Watch<Api.Tenant>} */
  const tenant = new Watch(visit.signal, 2000, () => get(route, visit.signal));
  const beside = mirror(tenant, (it) => [tenantStatus(it), tenantBadges(it)]);
  return [
    pageHeader(name, { trail: [["Tenants", "#/tenants"]], beside }),
    once(tenant, (first) => content(route, first, tenant, visit)),
  ];
}

/**
 * @param {string} route
 * @param {Api.Tenant} first
 * @param {Watch<Api.Tenant>} tenant
 * @param {Visit} visit
 */
function content(route, first, tenant, visit) {
  const { signal } = visit;
  /** @type {Watch<Api.Branch[]>} */
  const branches = new Watch(signal, 4000, async () => {
    const lists = await Promise.all([true, false].map((deleted) => getAll(`${route}/branches`, signal, { deleted })));
    return /** @type {Api.Branch[]} */ (lists.flat());
  });
  /** @type {Watch<Api.Storage>} */
  const storage = new Watch(signal, 5000, () => get(`${route}/storage`, signal));
  const figures = mirror(tenant, (it) => summary(it, branches.data, storage));
  for (const watch of [branches, storage]) watch.subscribe(() => tenant.data && queueMicrotask(() => tenant.notify()));
  return [figures, branchExplorer(first, branches, storage, visit), card("Shards", {}, mirror(tenant, shardTable))];
}

/**
 * @param {Api.Tenant} tenant
 * @param {Api.Branch[] | undefined} branches
 * @param {Watch<Api.Storage>} watch
 */
function summary(tenant, branches, { data: storage, error }) {
  const existing = branches?.filter(({ state }) => state !== "deleted");
  const sizes = existing?.map((branch) => branch.logical_bytes);
  const logical = sizes?.reduce((sum, size) => (sum === null || size === null ? null : sum + size), 0);
  const deleted = (branches?.length ?? 0) - (existing?.length ?? 0);
  const gap = error ? messageOf(error) : storage?.errors[0];
  return [
    gap && notice("warn", `The storage figures are incomplete: ${gap}`),
    stats([
      [
        "Branches",
        existing ? integer(existing.length) : UNKNOWN,
        deleted ? `${integer(deleted)} more can be undeleted` : "None deleted",
      ],
      ["Storage used", bytes(storage?.stored_bytes), `${bytes(storage?.history_bytes)} of it is history`],
      ["Size as full copies", bytes(logical), "Sum of all branches"],
      [
        "Retention",
        retention(tenant),
        `Postgres ${tenant.postgres_version ?? UNKNOWN} · ${count(tenant.shards.length, "shard")}`,
      ],
    ]),
  ];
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
