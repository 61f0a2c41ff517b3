// One tenant: its storage and branches.

import { branchExplorer } from "../branches/explorer.js";
import { watchUsage } from "../branches/usage.js";
import { get, getAll, messageOf, path } from "../lib/api.js";
import { bytes, count, integer, UNKNOWN } from "../lib/format.js";
import { rememberTenant, tenantLink } from "../lib/links.js";
import { Watch } from "../lib/watch.js";
import { mirror, once } from "../ui/live.js";
import { notice, pageHeader, stats, tabs } from "../ui/widgets.js";
import { retention, tenantBadges, tenantStatus } from "./tenants.js";

/** @param {Visit} visit */
export const tenantPage = (visit) => tenantFrame(visit, "Branches", (first, tenant) => content(first, tenant, visit));

/**
 * The header and tabs that a tenant's pages share.
 * @param {Visit} visit
 * @param {"Branches" | "Usage" | "Settings"} tab
 * @param {(first: Api.Tenant, tenant: Watch<Api.Tenant>) => Child} build
 */
export function tenantFrame({ params: { tenant: name = "" }, signal }, tab, build) {
  rememberTenant(name);
  /** @type {Watch<Api.Tenant>} */
  const tenant = new Watch(signal, 2000, () => get(path`/tenants/${name}`, signal));
  const beside = mirror(tenant, (it) => [tenantStatus(it), tenantBadges(it)]);
  return [
    pageHeader(name, { trail: [["Tenants", "#/tenants"]], beside }),
    tabs(
      "Tenant",
      [
        ["Branches", tenantLink(name)],
        ["Usage", `${tenantLink(name)}/usage`],
        ["Settings", `${tenantLink(name)}/settings`],
      ],
      tab,
    ),
    once(tenant, (first) => build(first, tenant)),
  ];
}

/**
 * @param {Api.Tenant} first
 * @param {Watch<Api.Tenant>} tenant
 * @param {Visit} visit
 */
function content(first, tenant, visit) {
  const route = path`/tenants/${first.name}`;
  const { signal } = visit;
  /** @type {Watch<Api.Branch[]>} */
  const branches = new Watch(signal, 4000, async () => {
    const lists = await Promise.all([true, false].map((deleted) => getAll(`${route}/branches`, signal, { deleted })));
    return /** @type {Api.Branch[]} */ (lists.flat());
  });
  /** @type {Watch<Api.Storage>} */
  const storage = new Watch(signal, 5000, () => get(`${route}/storage`, signal));
  const usage = watchUsage(first.name, signal);
  const figures = mirror(tenant, (it) => summary(it, branches.data, usage));
  for (const watch of [branches, usage]) watch.subscribe(() => tenant.data && queueMicrotask(() => tenant.notify()));
  return [figures, branchExplorer(first, branches, storage, usage, visit)];
}

/**
 * @param {Api.Tenant} tenant
 * @param {Api.Branch[] | undefined} branches
 * @param {Watch<Api.TenantUsage>} watch
 */
function summary(tenant, branches, { data: usage, error }) {
  const existing = branches?.filter(({ state }) => state !== "deleted");
  const sizes = existing?.map((branch) => branch.logical_bytes);
  const logical = sizes?.reduce((sum, size) => (sum === null || size === null ? null : sum + size), 0);
  const deleted = (branches?.length ?? 0) - (existing?.length ?? 0);
  const total = usage?.total;
  const gap = error ? messageOf(error) : total?.history_bytes === null && usage?.gaps[0];
  return [
    gap && notice("warn", `The storage figures are incomplete: ${gap}`),
    stats([
      [
        "Branches",
        existing ? integer(existing.length) : UNKNOWN,
        deleted ? `${integer(deleted)} more can be undeleted` : "None deleted",
      ],
      [
        "Storage used",
        bytes(total?.bucket_bytes),
        `${bytes(total?.history_bytes)} history · ${bytes(total?.wal_bytes)} WAL`,
      ],
      ["Size as full copies", bytes(logical), "Sum of all branches"],
      [
        "Retention",
        retention(tenant),
        `Postgres ${tenant.postgres_version ?? UNKNOWN} · ${count(tenant.shards.length, "shard")}`,
      ],
    ]),
  ];
}
