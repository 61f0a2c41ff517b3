// The list of tenants.

import { change, getAll, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { bytes, count, duration, integer, UNKNOWN } from "../lib/format.js";
import { tenantLink } from "../lib/links.js";
import { managesCluster } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { field, input, nameInput, openForm } from "../ui/dialog.js";
import { live, mirror } from "../ui/live.js";
import { toast } from "../ui/toast.js";
import { badge, button, card, empty, pageHeader, searchBox, status, table, when } from "../ui/widgets.js";

const PAGE_SIZE = 100;

/** @param {Api.Tenant} tenant */
export function retention({ retention: { seconds, bytes: size } }) {
  return [seconds && duration(seconds), size && `${bytes(size)} of WAL`].filter(Boolean).join(" or ") || "Unlimited";
}

/** @param {Api.Tenant} tenant */
export function tenantStatus({ state, shards, splitting_into }) {
  const detached = shards.filter((shard) => !shard.attached).length;
  if (state !== "active") return status(state, "warn");
  if (detached) return status(`${count(detached, "shard")} unavailable`, "bad");
  return splitting_into ? status("splitting", "info") : status("available", "good");
}

/** @param {Api.Tenant} tenant */
export const tenantBadges = (tenant) => [
  tenant.protected && badge("protected"),
  tenant.encryption && badge("encrypted"),
];

/** @param {Visit} visit */
export function tenantsPage({ signal }) {
  /** @type {Watch<Api.Tenant[]>} */
  const watch = new Watch(signal, 5000, () => getAll("/tenants", signal));
  let [search, shown] = ["", PAGE_SIZE];
  const showMore = () => {
    shown += PAGE_SIZE;
    watch.notify();
  };
  const render = (/** @type {Api.Tenant[]} */ all) => {
    if (all.length === 0)
      return empty("tenants", "No tenants yet", "A tenant is one Postgres cluster with all its branches.");
    const found = all.filter(({ name, id }) => name.toLowerCase().includes(search) || id === search);
    if (found.length === 0) return empty("search", "No matching tenant", "Search by a part of the name, or by ID.");
    const more =
      found.length > shown &&
      h("footer", {}, `${integer(shown)} of ${integer(found.length)}`, button("Show more", showMore));
    return [tenantTable(found.slice(0, shown)), more];
  };
  const box = searchBox("Search tenants", "", (text) => {
    [search, shown] = [text, PAGE_SIZE];
    watch.notify();
  });
  return [
    pageHeader("Tenants", {
      tools: managesCluster() && button("New tenant", createTenant, { kind: "primary", icon: "plus" }),
    }),
    card("All tenants", { tools: [h("a", { href: "#/usage" }, "Compare usage"), box] }, live(watch, render)),
    managesCluster() && deletedTenants(signal),
  ];
}

/** @param {Api.Tenant[]} tenants */
function tenantTable(tenants) {
  const name = (/** @type {Api.Tenant} */ it) =>
    h("div", { class: "line" }, h("a", { class: "strong", href: tenantLink(it.name) }, it.name), tenantBadges(it));
  return table(
    [
      { title: "Name", cell: name },
      { title: "State", cell: tenantStatus },
      { title: "Postgres", class: "optional", cell: (it) => it.postgres_version ?? UNKNOWN },
      { title: "Retention", class: "optional", cell: retention },
      {
        title: "Pageservers",
        class: "optional",
        cell: (it) => [...new Set(it.shards.map(({ node }) => node))].join(", "),
      },
      { title: "Shards", class: "number", cell: (it) => it.shards.length },
    ],
    tenants,
    (it) => it.id,
  );
}

function createTenant() {
  const submit = async (/** @type {Record<string, string>} */ { name = "", shards }) => {
    await change("POST", "/tenants", { body: { name, shards: shards ? Number(shards) : undefined } });
    toast(`Tenant ${name} is ready`, { action: h("a", { class: "button link", href: tenantLink(name) }, "Open") });
  };
  openForm(
    { title: "New tenant", verb: "Create tenant", submit },
    field(
      "Name",
      nameInput("name", { required: true }),
      "It starts as an empty Postgres cluster with the branch main.",
    ),
    field("Shards", input("shards", { type: "number", min: 1, max: 128, placeholder: "The cluster's default" })),
  );
}

/** @param {AbortSignal} signal */
function deletedTenants(signal) {
  /** @type {Watch<Api.Tenant[]>} */
  const watch = new Watch(signal, 15_000, () => getAll("/tenants", signal, { deleted: true }));
  const undelete = (/** @type {Api.Tenant} */ it) =>
    button("Undelete", () => change("POST", path`/tenants/${it.id}/undelete`), { kind: "link" });
  const list = (/** @type {Api.Tenant[]} */ tenants) =>
    table(
      [
        { title: "Name", cell: (it) => it.name },
        { title: "Purged", cell: (it) => when(it.restorable_until) },
        { title: "Actions", class: "number", cell: undelete },
      ],
      tenants,
      (it) => it.id,
    );
  return mirror(watch, (tenants) => tenants.length > 0 && card("Deleted tenants", {}, list(tenants)));
}
