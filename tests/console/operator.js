// An operator's work in the console, on a tier without credentials.

const assert = require("node:assert/strict");
const {
  api,
  button,
  confirm,
  context,
  inBrowser,
  link,
  MARKUP,
  markTime,
  PASSWORD,
  sql,
  region,
  treeItem,
  until,
} = require("./browser.js");
const { manyBranches } = require("./many-branches.js");

const selected = (page) => region(page, "Selected branch");

async function servesItselfSafely(page) {
  const response = await page.goto("/");
  assert.match(
    response.headers()["content-security-policy"],
    /^default-src 'none'; script-src 'self'; style-src 'self';/,
  );
  await treeItem(page, "main").waitFor();
  await link(page, "Cluster").click();
  await page.getByText("No problems.").waitFor();
  await region(page, "Zone b")
    .getByRole("listitem", { name: "Pageserver 102" })
    .getByText("up", { exact: true })
    .waitFor();
  const forged = await page.request.post("/v1/tenants/acme/branches", {
    data: { name: "forged" },
    headers: { Origin: "http://other.example" },
  });
  assert.equal(forged.status(), 403);
}

async function createsABranch(page, main) {
  await page.getByRole("link", { name: "Tenants" }).click();
  await page.getByRole("link", { name: "acme" }).click();
  await treeItem(page, "main").waitFor();
  await button(page, "New branch").click();
  await page.getByLabel("Name", { exact: true }).fill("main");
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").getByText("already exists").waitFor();
  await confirm(page, "Create branch", { Name: "dev" });
  await selected(page).getByRole("heading", { name: "dev" }).waitFor();
  assert.equal(await treeItem(page, "dev").getAttribute("aria-level"), "2");

  await button(selected(page), "Copy connection string").click();
  await page.getByText("Copied the connection string").waitFor();
  const dev = await page.evaluate(() => navigator.clipboard.readText());
  assert.match(dev, /\/postgres@acme-dev$/);
  assert.equal(sql(dev, "delete from orders where id > 10", "select count(*) from orders"), "10");
  assert.equal(sql(main, "select count(*) from orders"), "1000");
  return dev;
}

async function resetsDeletesAndUndeletes(page, dev) {
  await button(selected(page), "Reset").click();
  await confirm(page, "Reset");
  assert.equal(sql(dev, "select count(*) from orders"), "1000");

  const { timeline } = await api(page, "GET", "/tenants/acme/branches/dev");
  await page.locator(`#branch-${timeline}[aria-selected=true]`).waitFor();
  await button(selected(page), "Delete").click();
  await confirm(page, "Delete branch");
  await treeItem(page, "dev").waitFor({ state: "detached" });
  await page.getByLabel("Show deleted").check();
  await treeItem(page, "dev, deleted").getByText("dev").click();
  await button(selected(page), "Undelete").click();
  await confirm(page, "Undelete", { Name: "revived" });
  await button(page.locator(".toast", { hasText: "lakebed branch activate acme/revived" }), "Dismiss").click();
  await treeItem(page, "revived").waitFor();
  assert.equal((await api(page, "GET", "/tenants/acme/branches/revived")).timeline, timeline);
  await page.getByLabel("Show deleted").uncheck();
}

async function restoresADroppedTable(page, main) {
  const { created } = await api(page, "GET", "/tenants/acme/branches/main");
  const time = markTime(main);
  sql(main, "drop table orders");

  await page.getByRole("tree").press("Home");
  await selected(page).getByRole("heading", { name: "main" }).waitFor();
  await button(selected(page), "Restore").click();
  await confirm(page, "Restore", {
    Time: time,
    "Keep the present state as": "mistake",
  });
  await confirm(page, "Done");
  await treeItem(page, "mistake").waitFor();
  const fact = (name) => selected(page).locator(`dt:text-is("${name}") + dd`);
  await fact("State replaced").waitFor();
  assert.equal(await fact("Created").locator("time").getAttribute("datetime"), created);
  for (const place of [fact("Stored with backups"), treeItem(page, "main")]) await place.getByText(/MiB$/).waitFor();
  assert.equal(sql(main, "select count(*) from orders"), "1000");
}

async function showsActivity(page, main) {
  await page.goto("/console/#/tenants/acme/branches/main");
  await region(page, "Endpoints").getByText("Awake because").waitFor();
  const lsn = (text) => Number.parseInt(text.split("/")[1], 16);
  const committed = lsn(sql(main, "insert into orders values (0)", "select pg_current_wal_flush_lsn()"));
  for (const stage of ["Compute", "Quorum", "Shards", "Bucket"]) {
    const figure = region(page, "WAL").getByRole("listitem", { name: stage, exact: true }).locator(".figure");
    await until(`the commit to reach ${stage}`, async () => lsn(await figure.innerText()) >= committed);
  }
  await link(page, "Monitoring").click();
  await until("both charts", async () => {
    sql(main, "insert into orders values (0)");
    return (
      (await page.getByRole("img", { name: /^Commit latency: [\d.]+ (µs|ms)|^Cache hit rate: [\d.]+%/ }).count()) === 2
    );
  });
}

async function watchingKeepsNothingAwake(page) {
  // Longer than the pause between the page's requests.
  await api(page, "PATCH", "/endpoints/acme-main", { idle_timeout_seconds: 4 });
  await page.getByText("suspended", { exact: true }).waitFor();
  await api(page, "PATCH", "/endpoints/acme-main", { idle_timeout_seconds: 300 });
}

async function findsAHotPage(page, main) {
  const table = `"${MARKUP}"`;
  const updates = `do $$ begin for i in 1..150 loop update ${table} set hits = hits + 1; end loop; end $$`;
  sql(main, `create table ${table} with (autovacuum_enabled = off) as select 0 as hits`, updates);
  // A new compute has to read the page from its pageserver.
  await api(page, "POST", "/endpoints/acme-main/restart");
  assert.equal(sql(main, `select hits from ${table}`), "150");

  await page.getByRole("link", { name: "Storage" }).click();
  const hot = button(region(page, "Hot pages"), `public.${table}, block 0`);
  await hot.click();
  const dialog = page.getByRole("dialog");
  await dialog.getByText(sql(main, `select pg_relation_filenode('${table}')`)).waitFor();
  assert.equal(await dialog.getByRole("cell", { name: "HOT_UPDATE" }).count(), 150);
  await page.keyboard.press("Escape");
  assert.ok(await hot.evaluate((element) => element === document.activeElement), "the focus returns");
  assert.equal(await page.locator("main img").count(), 0);

  await page.goto("/console/#/tenants/acme/branches/mistake/storage");
  await region(page, "Layer map")
    .getByRole("img", { name: /^Map of \d+ layer/ })
    .waitFor();
}

async function showsUsage(page) {
  const hasSize = (row) => row.getByRole("cell", { name: /MiB$/ }).first().waitFor();
  await hasSize(region(page, "Usage"));
  await page.goto("/console/#/usage");
  await region(page, "By tenant").getByRole("link", { name: "acme" }).click();
  await hasSize(region(page, "By branch").getByRole("row", { name: /^Total/ }));
  await region(page, "What retains data").getByRole("cell", { name: "backup mistake" }).waitFor();
}

async function seesAFailover(page, main) {
  const victim = (await api(page, "GET", "/tenants/acme")).shards[0].node;
  const survivor = victim === 101 ? 102 : 101;
  const node = (id) => page.getByRole("listitem", { name: `Pageserver ${id}` });
  await page.getByRole("link", { name: "Cluster" }).click();
  await node(survivor).getByText("1 shard").waitFor();
  process.kill(context.pageservers[victim], "SIGKILL");
  await page
    .getByRole("listitem")
    .filter({ hasText: `Pageserver ${victim} is down` })
    .getByText("What to do")
    .waitFor();
  await node(victim).getByText("down", { exact: true }).waitFor();
  await node(survivor).getByText("2 shards").waitFor();
  await api(page, "POST", "/endpoints/acme-main/restart");
  assert.equal(sql(main, "select count(*) from orders where id > 0"), "1000");

  // With no other pageserver left, this drain runs until it is undone.
  await button(node(survivor), "Drain").click();
  await confirm(page, "Drain");
  await page.getByRole("link", { name: "Show progress" }).click();
  await page.getByRole("progressbar", { name: `Drain pageserver ${survivor}` }).waitFor();
  await page.getByText("2 shards left").waitFor();
  await api(page, "POST", `/nodes/${survivor}/undrain`);
  await page.getByRole("row", { name: `Drain pageserver ${survivor} aborted` }).waitFor();
  const { id } = (await api(page, "GET", "/operations")).recent.find((it) => it.change.kind === "restore");
  await region(page, "Recent changes")
    .getByRole("row", { name: new RegExp(`Restore acme/main.* done ${id}`) })
    .waitFor();

  await page.getByRole("link", { name: "Audit log" }).click();
  await page.getByRole("row", { name: /RestoreBranch.*keep_as="mistake" acme ok/ }).waitFor();
}

async function reportsFailures(page) {
  await page.goto("/console/#/tenants/nobody");
  await page.getByText("Not found", { exact: true }).waitFor();
  await page.getByRole("link", { name: "Cluster" }).click();
  await region(page, "Zone a").waitFor();
  await page.context().setOffline(true);
  await page.getByText("Last updated at").waitFor();
  await page.getByRole("link", { name: "Operations" }).click();
  await page.getByRole("alert").getByText("The controller did not respond.").waitFor();
  await page.context().setOffline(false);
  await page.getByText("Nothing is running").waitFor();
}

inBrowser(async (page) => {
  const { connection: main } = await api(page, "POST", "/endpoints/acme-main/password", { password: PASSWORD });
  sql(main, "create table orders as select generate_series(1, 1000) as id");
  // Otherwise the pageserver would cut the hot page's chain short with an image.
  await api(page, "PATCH", "/tenants/acme", { images: { deltas: 1000, bytes: 1 << 20 } });
  await servesItselfSafely(page);
  const dev = await createsABranch(page, main);
  await resetsDeletesAndUndeletes(page, dev);
  await restoresADroppedTable(page, main);
  await showsActivity(page, main);
  await watchingKeepsNothingAwake(page);
  await findsAHotPage(page, main);
  await showsUsage(page);
  await seesAFailover(page, main);
  await reportsFailures(page);
  await manyBranches(page);
});
