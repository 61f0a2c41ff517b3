// Access tokens: list, create and revoke.

import { change, getAll, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { managesCluster } from "../lib/session.js";
import { Watch } from "../lib/watch.js";
import { choice, field, input, nameInput, openForm, showSecrets } from "../ui/dialog.js";
import { live } from "../ui/live.js";
import { quantityField, quantityOf, TIME_UNITS } from "../ui/quantity.js";
import { button, card, empty, mono, muted, pageHeader, status, table, when } from "../ui/widgets.js";

/** @type {[string, string][]} */
const ROLES = [
  ["viewer", "viewer: reads state, but no data"],
  ["tenant-admin", "tenant-admin: manages one tenant"],
  ["admin", "admin: manages the cluster"],
  ["branches", "branches: creates and uses its own branches of one parent"],
  ["compute", "compute: runs one branch's primary"],
  ["replica", "replica: reads one branch"],
];

/** @param {Visit} visit */
export function tokensPage({ signal }) {
  /** @type {Watch<Api.Token[]>} */
  const tokens = new Watch(signal, 10_000, () => getAll("/tokens", signal));
  const disabledBecause = location.protocol !== "https:" && "Tokens are issued only over TLS.";
  const tools =
    managesCluster() && button("New token", createToken, { kind: "primary", icon: "plus", disabledBecause });
  const hint = "For the console, the command line and the HTTP API. Postgres roles have their own passwords.";
  return [pageHeader("Tokens", { tools }), card("Access tokens", { hint }, live(tokens, tokenTable))];
}

/** @param {Api.Token[]} tokens */
function tokenTable(tokens) {
  if (tokens.length === 0)
    return empty("key", "No tokens", "Create one for each person or program. They need a cluster with TLS.");
  const action = (/** @type {Api.Token} */ it) =>
    it.revoked ? status("revoked", "bad") : managesCluster() && button("Revoke", () => revoke(it), { kind: "link" });
  return table(
    [
      { title: "Name", class: "wrap", cell: (it) => h("strong", {}, it.name) },
      { title: "Role", cell: (it) => it.role },
      { title: "Scope", class: "wrap", cell: (it) => it.scope ?? muted("Cluster") },
      { title: "ID", class: "optional", cell: (it) => mono(it.id) },
      { title: "Expires", class: "optional", cell: (it) => when(it.expires_at) },
      { title: "Actions", class: "number", cell: action },
    ],
    tokens,
    (it) => it.id,
  );
}

function branchTerms() {
  const limit = (/** @type {string} */ name) => input(name, { type: "number", min: 1, placeholder: "No limit" });
  return h(
    "fieldset",
    { class: "stack" },
    h(
      "div",
      { class: "pair" },
      field("Postgres role", input("login", { placeholder: "The admin role" }), "Prefer an ordinary role."),
      quantityField("Branches expire after", "branch_ttl", null, TIME_UNITS, "30 days"),
      field("Branch limit", limit("branches")),
      field("Compute limit", limit("computes")),
    ),
    h("p", { class: "hint" }, "An empty field keeps the value of an earlier token of this name."),
  );
}

function createToken() {
  const [role, tenant, branch] = [choice("role", ROLES), nameInput("tenant"), nameInput("branch", { required: true })];
  const terms = branchTerms();
  const update = () => {
    tenant.disabled = role.value === "admin";
    tenant.required = role.value !== "viewer";
    tenant.placeholder = tenant.disabled || !tenant.required ? "All tenants" : "";
    branch.disabled = !["branches", "compute", "replica"].includes(role.value);
    terms.disabled = role.value !== "branches";
    terms.hidden = terms.disabled;
    branch.placeholder = terms.disabled ? "" : "The parent";
    for (const control of [tenant, branch]) if (control.disabled) control.value = "";
  };
  role.addEventListener("change", update);
  update();
  const submit = async (/** @type {Record<string, string>} */ values) => {
    const scope = { tenant: values.tenant || undefined, branch: values.branch };
    const body = {
      name: values.name,
      role: values.role,
      ...scope,
      ttl_seconds: quantityOf(values, "ttl"),
      login: values.login || undefined,
      branch_ttl_seconds: quantityOf(values, "branch_ttl") ?? undefined,
      branches: Number(values.branches) || undefined,
      computes: Number(values.computes) || undefined,
    };
    /** @type {Api.CreatedToken} */
    const { name, token } = await change("POST", "/tokens", { body });
    showSecrets(`Token of ${name}`, { token });
  };
  openForm(
    { title: "New token", verb: "Create token", submit },
    field("Name", nameInput("name", { required: true }), "Its holder, as the audit log will show it."),
    field("Role", role),
    h("div", { class: "pair" }, field("Tenant", tenant), field("Branch", branch)),
    quantityField("Lifetime", "ttl", null, TIME_UNITS, "30 days"),
    terms,
  );
}

/** @param {Api.Token} token */
function revoke({ id, name }) {
  const submit = () => change("DELETE", path`/tokens/${id}`);
  openForm(
    { title: `Revoke the token of ${name}`, verb: "Revoke", isDangerous: true, submit },
    h("p", {}, "Every request with it is refused from then on. This cannot be undone."),
  );
}
