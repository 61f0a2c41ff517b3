// A branch's Postgres roles and databases.

import { branchFrame } from "../branches/frame.js";
import { setPassword } from "../endpoints/list.js";
import { change, get, messageOf, path } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { integer } from "../lib/format.js";
import { manages } from "../lib/session.js";
import { entries } from "../sql/catalog.js";
import { notAllowed, workspace } from "../sql/login.js";
import { SqlSession } from "../sql/session.js";
import { identifier, newIdentifier } from "../sql/text.js";
import { checkbox, choice, confirmation, field, input, openForm, showSecrets } from "../ui/dialog.js";
import { live, mirror } from "../ui/live.js";
import { badge, button, card, notice, table } from "../ui/widgets.js";

/** @import { Entry } from "../sql/catalog.js" */

const ATTRIBUTES = ["login", "superuser", "createdb", "createrole", "replication", "bypassrls"];
const ROLES = `select rolname as name, rolcanlogin as login, rolsuper as superuser, rolcreatedb as createdb,
    rolcreaterole as createrole, rolreplication as replication, rolbypassrls as bypassrls,
    (select string_agg(distinct roleid::regrole::text, ', ') from pg_auth_members where member = r.oid) as groups
  from pg_roles r where rolname !~ '^pg_' order by 1`;
const DATABASES = `select datname as name, pg_get_userbyid(datdba) as owner, pg_encoding_to_char(encoding) as encoding
  from pg_database where not datistemplate order by 1`;
const TIMEOUT_MS = 300_000;

/** @param {Visit} visit */
export function rolesPage(visit) {
  return branchFrame(visit, "Roles and databases", (tenant, branch) => {
    if (!manages(tenant)) return notAllowed();
    const session = new SqlSession(branch, visit.signal);
    const roles = session.watch((signal) => entries(session, ROLES, { signal }));
    const databases = session.watch((signal) => entries(session, DATABASES, { signal }));
    const newRole = button("New role", () => createRole(session), { icon: "plus" });
    const newDatabase = mirror(roles, (all) =>
      button("New database", () => createDatabase(session, all), { icon: "plus" }),
    );
    return workspace(
      session,
      card(
        "Roles",
        { tools: newRole },
        live(roles, (all) => [roleTable(session, all), omission(all)]),
      ),
      card(
        "Databases",
        { tools: newDatabase },
        live(databases, (all) => [databaseTable(session, all), omission(all)]),
      ),
    );
  });
}

/** @param {{ length: number, truncated: boolean }} list */
const omission = (list) => list.truncated && h("footer", {}, `Only the first ${integer(list.length)} are shown.`);

/**
 * Runs a statement, and reloads the session's lists.
 * @param {SqlSession} session
 * @param {string} sql
 */
const alter = (session, sql) => session.result(sql, { timeout_ms: TIMEOUT_MS }).finally(() => session.choose({}));

/** @param {SqlSession} session */
const primaryRoute = (session) => path`/endpoints/${session.branch.endpoint ?? ""}`;

/**
 * @param {SqlSession} session
 * @param {Entry[]} roles
 */
function roleTable(session, roles) {
  const actions = (/** @type {Entry} */ { name = "", login }) =>
    h(
      "div",
      { class: "actions" },
      login === "t" &&
        button("Set password", async () => setPassword(await get(primaryRoute(session)), name), { kind: "link" }),
      dropButton(session, "role", name),
    );
  return table(
    [
      { title: "Name", class: "wrap", cell: (it) => h("strong", {}, it.name) },
      {
        title: "Attributes",
        class: "optional",
        cell: (it) =>
          h(
            "div",
            { class: "line" },
            ATTRIBUTES.map((name) => it[name] === "t" && badge(name)),
          ),
      },
      { title: "Member of", class: "wrap optional", cell: (it) => it.groups },
      { title: "Actions", class: "number", cell: actions },
    ],
    roles,
    ({ name = "" }) => name,
  );
}

/**
 * @param {SqlSession} session
 * @param {Entry[]} databases
 */
function databaseTable(session, databases) {
  return table(
    [
      { title: "Name", class: "wrap", cell: (it) => h("strong", {}, it.name) },
      { title: "Owner", class: "wrap", cell: (it) => it.owner },
      { title: "Encoding", class: "optional", cell: (it) => it.encoding },
      { title: "Actions", class: "number", cell: ({ name = "" }) => dropButton(session, "database", name) },
    ],
    databases,
    ({ name = "" }) => name,
  );
}

/**
 * @param {SqlSession} session
 * @param {"role" | "database"} kind
 * @param {string} name
 */
function dropButton(session, kind, name) {
  const submit = () => alter(session, `drop ${kind} ${identifier(name)}`);
  const ask = () =>
    openForm(
      { title: `Drop ${name}`, verb: `Drop ${kind}`, isDangerous: true, submit },
      notice("warn", `This removes the ${kind} from ${session.branch.name}. Other branches keep it.`),
      kind === "database" && confirmation(name),
    );
  return button("Drop", ask, { kind: "link" });
}

/** @param {SqlSession} session */
function createRole(session) {
  const submit = async (/** @type {Record<string, string>} */ { name = "", createdb }) => {
    await alter(session, `create role ${newIdentifier(name)} login ${createdb ? "createdb" : ""}`);
    // Not in the statement, which Postgres may log.
    const setting = change("POST", `${primaryRoute(session)}/password`, { body: { role: name } }).catch((error) => {
      throw new Error(`The role was created, but setting its password failed: ${messageOf(error)}`);
    });
    const { password, portable_connection } = /** @type {Api.Password} */ (await setting);
    showSecrets(`Password of ${name}`, { password, "connection string": portable_connection });
  };
  openForm(
    { title: "New role", verb: "Create role", submit },
    field("Name", input("name", { required: true }), "It gets a generated password. Give it rights with GRANT."),
    checkbox("createdb", "May create databases"),
  );
}

/**
 * @param {SqlSession} session
 * @param {Entry[]} roles
 */
function createDatabase(session, roles) {
  /** @type {[string, string][]} */
  const names = roles.map(({ name = "" }) => [name, name]);
  const owner = choice("owner", [["", "The current role"], ...names]);
  const submit = (/** @type {Record<string, string>} */ { name = "" }) =>
    alter(session, `create database ${newIdentifier(name)} ${owner.value && `owner ${identifier(owner.value)}`}`);
  openForm(
    { title: "New database", verb: "Create database", submit },
    field("Name", input("name", { required: true })),
    field("Owner", owner),
  );
}
