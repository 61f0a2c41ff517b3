// The pages that manage a branch. developer.js runs these steps, with the table `orders` and the branch `dev`.

const assert = require("node:assert/strict");
const { execFile } = require("node:child_process");
const { api, button, confirm, context, link, region, sql, until } = require("./browser.js");

const BRANCHES = "/tenants/default/branches";
const open = (page, path) => page.goto(`/console/#${BRANCHES}/${path}`);

async function monitors(page, main) {
  await open(page, "main/monitoring");
  for (const name of [/^Connections: \d/, /^CPU: \d/, /^Memory: [\d.,]+ [MG]iB/, /^Database size: [\d.]+ MiB|MiB now$/])
    await page.getByRole("img", { name }).waitFor();
  for (const [verb, sleep, message] of [
    ["Cancel query", "select pg_sleep(200)", /canceling statement due to user request/],
    ["End session", "select pg_sleep(201)", /terminating connection due to administrator command/],
  ]) {
    const ended = new Promise((resolve) => execFile(context.psql, ["-X", main, "-c", sleep], resolve));
    await until("the query to run", () => sql(main, `select pid from pg_stat_activity where query = '${sleep}'`));
    await button(page, "Show current").click();
    await button(page.getByRole("row", { name: sleep }), verb).click();
    await confirm(page, verb);
    assert.match((await ended).message, message);
  }
}

async function explainsAPageByName(page, main) {
  await open(page, "main/storage");
  await button(page, "Explain a page").click();
  await page.getByLabel("Table or index").fill("pg_roles");
  await button(page, "Explain").click();
  await page.getByText("has no pages of its own").waitFor();
  await confirm(page, "Explain", { "Table or index": "orders" });
  await page.getByText("To read").getByText(sql(main, "select pg_relation_filenode('orders')")).first().waitFor();
  await page.keyboard.press("Escape");
}

async function managesAReplica(page) {
  await open(page, "main");
  await button(page, "Add endpoint").click();
  await confirm(page, "Add endpoint", { Name: "reports" });
  const item = page.getByRole("listitem", { name: "reports" });
  await button(item, "Edit").click();
  await api(page, "PATCH", "/endpoints/reports", { idle_policy: "keep" });
  await confirm(page, "Save", { "Idle timeout": "7", "Allowed networks": "127.0.0.0/8, ::1/128" });
  const { idle_timeout_seconds, idle_policy, allowed_networks, connection } = await api(
    page,
    "GET",
    "/endpoints/reports",
  );
  assert.deepEqual([idle_timeout_seconds, idle_policy, allowed_networks], [420, "keep", ["127.0.0.0/8", "::1/128"]]);

  await link(page, "Settings").click();
  await button(region(page, "Postgres settings of endpoint reports"), "Add setting").click();
  await confirm(page, "Save", { Name: "app.motto", Value: "it's # on" });
  assert.equal(sql(connection, "select pg_is_in_recovery(), current_setting('app.motto')"), "t|it's # on");
  await link(page, "Overview").click();
  await button(item, "Delete").click();
  await confirm(page, "Delete endpoint");
  await item.waitFor({ state: "detached" });
}

async function showsAFailedStart(page) {
  await open(page, "dev/settings");
  await button(region(page, "Postgres settings of the branch"), "Add setting").click();
  await confirm(page, "Save", { Name: "work_mem", Value: "9MB" });
  const { connection } = await api(page, "GET", "/endpoints/dev");
  // The branch has no certificate, which ALTER SYSTEM does not check.
  assert.equal(sql(connection, "alter system set ssl = on", "show work_mem"), "9MB");
  await api(page, "POST", "/endpoints/dev/suspend?force=true");
  await link(page, "Overview").click();
  await button(page, "Start").click();
  await region(page, "Endpoints").locator("pre").getByText("server.crt").waitFor();
  await page.reload();
}

async function renamesAndExpires(page) {
  await api(page, "POST", BRANCHES, { name: "draft" });
  await open(page, "draft/settings");
  await button(page, "Rename").click();
  await confirm(page, "Rename", { Name: "feature" });
  await page.getByRole("heading", { name: "feature", exact: true }).waitFor();
  const expiryAfter = async (days) => {
    await button(page, "Expiry").click();
    await confirm(page, "Save", { "Delete automatically in": days });
    return (await api(page, "GET", `${BRANCHES}/feature`)).expires;
  };
  assert.equal(Math.round((Date.parse(await expiryAfter("3")) - Date.now()) / 86_400_000), 3);
  assert.equal(await expiryAfter(""), null);
}

async function restoresASnapshot(page, main) {
  await open(page, "main/backups");
  await button(page, "New snapshot").click();
  await confirm(page, "Create snapshot", { Name: "release" });
  sql(main, "truncate orders");
  await button(page.getByRole("row", { name: "release" }), "Restore").click();
  await confirm(page, "Restore");
  await confirm(page, "Done");
  assert.equal(sql(main, "select count(*) from orders"), "1500");
  await region(page, "Previous states").getByRole("link", { name: "main-before-" }).waitFor();
  await region(page, "History").getByRole("row", { name: "restore to release" }).waitFor();
  const snapshot = region(page, "Snapshots").getByRole("row", { name: "release" });
  await button(snapshot, "Branch").click();
  await confirm(page, "Create branch", { Name: "hotfix" });
  await page.getByRole("heading", { name: "hotfix", exact: true }).waitFor();
  await open(page, "main/backups");
  await button(page, "New snapshot").click();
  await confirm(page, "Create snapshot", { Name: "spare" });
  const spare = page.getByRole("row", { name: "spare" });
  await button(spare, "Delete").click();
  await confirm(page, "Delete snapshot");
  await spare.waitFor({ state: "detached" });
  assert.equal(sql((await api(page, "GET", "/endpoints/hotfix")).connection, "select count(*) from orders"), "1500");
  await button(page, "Edit schedule").click();
  await confirm(page, "Save", { "Number of weekly snapshots": "4" });
  await page.getByText("Keeps 4 weekly").waitFor();
}

module.exports = {
  management: [monitors, explainsAPageByName, managesAReplica, showsAFailedStart, renamesAndExpires, restoresASnapshot],
};
