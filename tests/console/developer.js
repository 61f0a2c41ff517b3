// A developer's first hour under `lakebed up`: query, make a mistake, look back and restore.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const {
  api,
  button,
  confirm,
  inBrowser,
  link,
  MARKUP,
  markTime,
  region,
  sql,
  treeItem,
  until,
} = require("./browser.js");
const { management } = require("./management.js");
const { DRIVERS, loginOf } = require("./snippets.js");

/** Every character that is special in SQL, a URI or a shell. */
const ODD = `a'b"c\\ $d/e?f%20;é`;
const quoted = (name) => `"${name.replaceAll('"', '""')}"`;
const cell = (page, name) => page.getByRole("cell", { name, exact: true });
const editor = (page) => page.getByRole("textbox", { name: "SQL" });

async function type(page, text) {
  await editor(page).press("Control+a");
  await page.keyboard.insertText(text);
}

async function run(page, text, expected) {
  await type(page, text);
  await page.keyboard.press("Control+Enter");
  if (expected) await region(page, "Result").getByText(expected).waitFor();
}

async function queries(page, main) {
  await link(page, "SQL editor").click();
  await run(
    page,
    "create table orders (id int primary key); insert into orders select generate_series(1, 1500)",
    "INSERT 0 1500",
  );
  await run(page, `select 9007199254740993 as n, 1.10 as n, null as a, '' as b, '${MARKUP}"' as c`, "1 row");
  assert.deepEqual(await page.locator("td").allInnerTexts(), ["9007199254740993", "1.10", "NULL", "", `${MARKUP}"`]);
  const downloaded = async (label) => {
    const [download] = await Promise.all([page.waitForEvent("download"), button(page, label).click()]);
    return readFileSync(await download.path(), "utf8");
  };
  assert.equal(await downloaded("Download CSV"), `"n","n","a","b","c"\n"9007199254740993","1.10",,"","${MARKUP}"""\n`);
  await run(page, `select '=1+1' as "@a", -1 as n union all select ' -2', null`, "2 rows");
  assert.equal(await downloaded("Download CSV"), `"'@a","n"\n"'=1+1","-1"\n"' -2",\n`);
  assert.equal(await downloaded("Download for COPY"), `"@a","n"\n"=1+1","-1"\n" -2",\n`);
  await run(page, "select (-1)::money as m", "1 row");
  assert.equal(await downloaded("Download CSV"), `"m"\n"-$1.00"\n`);
  await run(page, "table orders", "First 1,000 of 1,500 rows");
  assert.ok(await button(page, "Download CSV").isDisabled());
  await run(page, "select '😀',\n  nope", "42703");
  assert.equal(await page.locator(".excerpt").innerText(), "LINE 2:   nope\n          ^");
  await run(page, "begin; delete from orders", "left open");

  await type(page, "delete from orders;\nselect 6 * 7");
  await page.keyboard.press("Shift+Home");
  await button(page, "Run selection").click();
  await cell(page, "42").waitFor();
  assert.equal(sql(main, "select count(*) from orders"), "1500");
  await page.reload();
  await editor(page).getByText("select 6 * 7").waitFor();
  await button(page, "History").click();
  await page.getByRole("dialog").getByText("table orders", { exact: true }).click();
  await editor(page).getByText("table orders").waitFor();
}

async function cancels(page, main) {
  const sleepers = () => sql(main, "select count(*) from pg_stat_activity where wait_event = 'PgSleep'");
  await page.getByLabel("Time limit").selectOption("5 minutes");
  await run(page, "delete from orders; select pg_sleep(600)");
  await until("the query to run", () => sleepers() === "1");
  await button(page, "Cancel").click();
  await page.getByText("The query was cancelled.").waitFor();
  assert.deepEqual([sleepers(), sql(main, "select count(*) from orders")], ["0", "1500"]);

  await run(page, "select pg_sleep(600)");
  await until("the query to run", () => sleepers() === "1");
  await link(page, "Overview").click();
  await until("leaving the page to cancel it", () => sleepers() === "0");
}

async function browses(page, main) {
  sql(
    main,
    `create table ${quoted(ODD)} (${quoted(ODD)} text primary key)`,
    `insert into ${quoted(ODD)} values ($x$${ODD}$x$), ('other')`,
    "create table documents as select to_json(n) as body from generate_series(1, 200) n",
  );
  await link(page, "Tables").click();
  await cell(page, "other").waitFor();
  await button(page, "Filter").click();
  await confirm(page, "Apply", { Value: ODD });
  await page.getByText("Rows 1 to 1", { exact: true }).waitFor();
  assert.deepEqual(await page.locator("td").allInnerTexts(), [ODD]);

  await button(page, "documents").click();
  await button(page, "body").click();
  await cell(page, "150").waitFor();

  await button(page, "orders").click();
  await button(page, "Next").click();
  await cell(page, "200").waitFor();
  await button(page, "id").click();
  await button(page, "id").click();
  await cell(page, "1500").waitFor();
}

async function looksBackAndRestores(page, main) {
  await api(page, "POST", "/tenants/default/branches", { name: "dev" });
  const time = markTime(main);
  sql(main, "drop table orders");
  await button(page, "Refresh").click();
  await page.getByText("No such table").waitFor();
  await button(page, "Look back").click();
  await confirm(page, "Show", { Time: time });
  await cell(page, "1500").waitFor();

  await link(page, "SQL editor").click();
  await editor(page).waitFor();
  await page.getByLabel("Step").selectOption("1 day");
  await button(page, "Earlier").click();
  await page.getByText("before the history").waitFor();
  await button(page, "Later").click();
  await run(page, "delete from orders", "25006");
  await run(page, "select sum(id) from orders", "1125750");
  await button(page, "Branch from here").click();
  await confirm(page, "Create branch", { Name: "rescue" });
  await button(page, "orders").waitFor();
  await button(page, "Switch branch").click();
  await link(page.getByRole("dialog"), "main").click();
  await button(page, "Restore to this moment").click();
  await confirm(page, "Restore", { "Keep the present state as": "mistake" });
  await confirm(page, "Done");
  await region(page, "Past state").waitFor({ state: "detached" });
  assert.equal(sql(main, "select count(*) from orders"), "1500");

  await link(page, "Branches").click();
  for (const [name, level] of Object.entries({ main: "1", mistake: "2", dev: "2" }))
    assert.equal(await treeItem(page, name).getAttribute("aria-level"), level, name);
  await treeItem(page, "mistake").getByText("backup").waitFor();
}

async function connectsAsANewRole(page, main) {
  await page.goto("/console/#/tenants/default/branches/main/roles");
  await button(page, "New role").click();
  await confirm(page, "Create role", { Name: ODD });
  const password = await page.getByRole("dialog").locator("code").first().innerText();
  await page.keyboard.press("Escape");
  await button(page, "New database").click();
  await page.getByLabel("Owner").selectOption(ODD);
  await confirm(page, "Create database", { Name: ODD });

  await button(page, "Connect").click();
  const dialog = page.getByRole("dialog");
  for (const label of ["Role", "Database"]) await dialog.getByLabel(label).fill(ODD);
  for (const driver of DRIVERS) {
    await button(dialog, driver).click();
    assert.equal(
      loginOf(driver, await dialog.locator(".copyable code").innerText(), password),
      `${ODD}|${ODD}`,
      driver,
    );
  }
  await button(dialog, "Connection string").click();
  assert.match(await dialog.locator(".copyable code").innerText(), /^[^?]*@main$/);
  await dialog.getByLabel("Connection pooling").check();
  await button(dialog, "Add a pool of 20 connections").click();
  await dialog.getByText("-pooler").waitFor();
  await dialog.getByLabel("Read-only, on replicas").check();
  await button(dialog, "Add 2 readers").click();
  await dialog.getByText("-ro-pooler").waitFor();
  const { read_only_connection: readers } = await api(page, "GET", "/endpoints/main");
  assert.equal(sql(readers, "select pg_is_in_recovery()"), "t");
  await api(page, "PATCH", "/endpoints/main", { readers: 0 });
  await page.keyboard.press("Escape");

  await button(region(page, "Databases").getByRole("row").filter({ hasText: ODD }), "Drop").click();
  await confirm(page, "Drop database", { [`Type ${ODD} to confirm`]: ODD });
  assert.equal(sql(main, "select datname from pg_database where not datistemplate"), "postgres");
}

async function tellsRepeatedHoursApart(page) {
  const berlin = await page.context().browser().newPage({ timezoneId: "Europe/Berlin" });
  await berlin.goto(new URL("/console/", page.url()).href);
  for (const [time, preset, expected] of [
    ["2026-10-25T02:30", "2026-10-25T00:45:00Z", "2026-10-25T00:30:00.000Z"],
    ["2026-10-25T02:30", "2026-10-25T01:45:00Z", "2026-10-25T01:30:00.000Z"],
    ["2026-10-24T02:30", "2026-10-25T01:45:00Z", "2026-10-24T00:30:00.000Z"],
  ]) {
    const read = async (values) => (await import("/console/branches/point.js")).pointOf(values).time;
    assert.equal(await berlin.evaluate(read, { time, preset }), expected);
  }
  await berlin.close();
}

async function fitsAPhone(page) {
  await page.setViewportSize({ width: 390, height: 844 });
  await page.goto("/console/#/tenants/default/branches/main/tables");
  await cell(page, "other").waitFor();
  const cutOff = await page
    .locator("nav a, .card")
    .evaluateAll((all) =>
      all.filter((it) => it.getBoundingClientRect().right > innerWidth).map((it) => it.textContent),
    );
  assert.deepEqual(cutOff, []);
}

inBrowser(async (page) => {
  // It sorts before `default`.
  await api(page, "POST", "/tenants", { name: "acme", shards: 1 });
  await page.goto("/");
  const main = await region(page, "Selected branch").locator(".copyable code").innerText();
  for (const step of [queries, cancels, browses, looksBackAndRestores, connectsAsANewRole, ...management, fitsAPhone])
    await step(page, main);
  await tellsRepeatedHoursApart(page);
});
