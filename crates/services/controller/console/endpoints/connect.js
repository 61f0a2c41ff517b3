// The dialog that gives a branch's connection string, for a role, database and driver.

import { change, path } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { Watch } from "../lib/watch.js";
import { logins } from "../sql/catalog.js";
import { SqlSession } from "../sql/session.js";
import { choice, field, input, openDialog } from "../ui/dialog.js";
import { once } from "../ui/live.js";
import { button, copyable, empty, notice, prose } from "../ui/widgets.js";
import { endpointsOf, setPassword } from "./list.js";
import { SNIPPETS, targetOf } from "./snippets.js";

const POOL_SIZE = 20;
const READERS = 2;

/**
 * @param {Api.Branch} branch
 * @param {boolean} mayManage
 */
export function connectButton(branch, mayManage) {
  const open = () => {
    const closed = new AbortController();
    const endpoints = new Watch(closed.signal, 10_000, () => endpointsOf(branch, closed.signal));
    const session = mayManage ? new SqlSession(branch, closed.signal) : undefined;
    const content = once(endpoints, ([first]) =>
      first ? form(endpoints, first, session) : empty("plug", "No endpoints", "Add one on the branch's overview."),
    );
    const dialog = openDialog(`Connect to ${branch.name}`, h("div", { class: "fields connect" }, content), "wide");
    dialog.addEventListener("close", () => closed.abort());
  };
  return button("Connect", open, { kind: "primary", icon: "plug" });
}

/**
 * Names for the role and database fields. Without a login that works, the user types them.
 * @param {SqlSession} session
 * @param {Api.Endpoint} endpoint
 */
function suggestions(session, endpoint) {
  const known = session.watch((signal) => logins(session, { signal, endpoint: endpoint.name }));
  return /** @type {const} */ (["roles", "databases"]).map((kind) => {
    const list = h("datalist", { id: `connect-${kind}` });
    known.subscribe(() =>
      patch(
        list,
        known.data?.[kind].map((value) => h("option", { value })),
      ),
    );
    return list;
  });
}

/**
 * @param {Watch<Api.Endpoint[]>} endpoints
 * @param {Api.Endpoint} first
 * @param {SqlSession | undefined} session none for a viewer
 */
function form(endpoints, first, session) {
  let driver = "Connection string";
  const chosen = choice(
    "endpoint",
    (endpoints.data ?? []).map(({ name, mode }) => [name, `${name} (${mode})`]),
  );
  const role = input("role", { list: "connect-roles" });
  const database = input("database", { list: "connect-databases", placeholder: "postgres" });
  const pooled = input("pooled", { type: "checkbox" });
  const readOnly = input("read_only", { type: "checkbox" });
  const output = h("div", { class: "field verbatim" });
  const tab = (/** @type {string} */ name) => {
    const onclick = () => {
      driver = name;
      update();
    };
    return h("button", { type: "button", "aria-pressed": String(name === driver), onclick }, name);
  };
  const result = (/** @type {Api.Endpoint} */ endpoint) => {
    if (pooled.checked && !endpoint.pool_size) {
      const enable = () => change("PATCH", path`/endpoints/${endpoint.name}`, { body: { pool_size: POOL_SIZE } });
      return notice(
        "info",
        "This endpoint has no pool. ",
        session && button(`Add a pool of ${POOL_SIZE} connections`, enable, { kind: "link" }),
      );
    }
    const usesReaders = readOnly.checked && (endpoint.mode === "primary" || endpoint.readers > 0);
    if (usesReaders && !endpoint.readers) {
      const enable = () => change("PATCH", path`/endpoints/${endpoint.name}`, { body: { readers: READERS } });
      const add = session && button(`Add ${READERS} readers`, enable, { kind: "link" });
      return notice("info", "This endpoint has no readers. ", add);
    }
    const [direct, viaPool] = usesReaders
      ? [endpoint.read_only_connection, endpoint.pooled_read_only_connection]
      : [endpoint.connection, endpoint.pooled_connection];
    const connection = pooled.checked ? viaPool : direct;
    if (!connection) return notice("warn", "No gateway is running.");
    const target = targetOf(connection, {
      role: role.value || role.placeholder,
      database: database.value || database.placeholder,
    });
    const generate =
      session &&
      first.mode === "primary" &&
      button("Set a new password", () => setPassword(first, target.role), { kind: "link" });
    return [
      h("div", { class: "segments", role: "group", "aria-label": "Driver" }, Object.keys(SNIPPETS).map(tab)),
      copyable(SNIPPETS[driver]?.(target) ?? "", "snippet"),
      h("p", { class: "hint" }, prose("If the role needs a password, put it in `PGPASSWORD`. "), generate),
    ];
  };
  function update() {
    const endpoint = endpoints.data?.find(({ name }) => name === chosen.value);
    role.placeholder = endpoint?.admin_role ?? "";
    patch(output, endpoint ? result(endpoint) : notice("warn", "This endpoint was deleted."));
  }
  endpoints.subscribe(update);
  return h(
    "div",
    { class: "stack", oninput: update },
    h("div", { class: "pair" }, field("Endpoint", chosen), field("Role", role), field("Database", database)),
    h("label", { class: "check" }, pooled, "Connection pooling"),
    h("label", { class: "check" }, readOnly, "Read-only, on replicas"),
    output,
    // Opening the dialog wakes nothing.
    session && first.state === "running" && suggestions(session, first),
  );
}
