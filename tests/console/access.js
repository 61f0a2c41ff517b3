// Sign-in and roles, on a tier with TLS.

const assert = require("node:assert/strict");
const {
  api,
  button,
  confirm,
  context,
  inBrowser,
  link,
  MARKUP,
  PASSWORD,
  region,
  treeItem,
  until,
} = require("./browser.js");

async function signIn(page, token) {
  await page.getByLabel("Access token").fill(token);
  await page.keyboard.press("Enter");
}

async function menu(page) {
  await button(page, "Sign out").waitFor();
  return page.getByRole("navigation", { name: "Main" }).getByRole("link").allInnerTexts();
}

async function logsInToPostgres(page) {
  await api(page, "POST", "/endpoints/acme-main/password", { password: PASSWORD });
  await link(page, "Roles and databases").click();
  await page.getByLabel("Password", { exact: true }).fill(PASSWORD);
  await button(page, "Log in").click();
  await region(page, "Roles").getByText("superuser").waitFor();
  assert.ok(!(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage]))).includes(PASSWORD));
}

async function managesTokens(page) {
  await link(page, "Tokens").click();
  await button(page, "New token").click();
  await confirm(page, "Create token", { Name: "dave", Tenant: "rival", Lifetime: "2" });
  const headers = { Authorization: `Bearer ${await page.getByRole("dialog").locator("code").innerText()}` };
  const status = async (tenant) => (await page.request.get(`/v1/tenants/${tenant}`, { headers })).status();
  assert.deepEqual([await status("rival"), await status("acme")], [200, 403]);
  await page.keyboard.press("Escape");
  await button(page.getByRole("row", { name: /dave viewer rival/ }), "Revoke").click();
  await confirm(page, "Revoke");
  await until("the token to be refused", async () => (await status("rival")) === 401);

  await button(page, "New token").click();
  await page.getByLabel("Role", { exact: true }).selectOption("branches");
  await confirm(page, "Create token", {
    Name: "ci",
    Tenant: "acme",
    Branch: "main",
    "Branches expire after": "2",
    "Branch limit": "1",
  });
  headers.Authorization = `Bearer ${await page.getByRole("dialog").locator("code").innerText()}`;
  await page.keyboard.press("Escape");
  const create = async (name) =>
    (await page.request.post("/v1/tenants/acme/branches", { headers, data: { name, from: "main" } })).json();
  assert.equal(Math.round((Date.parse((await create("pr-1")).expires) - Date.now()) / 86_400_000), 2);
  assert.match((await create("pr-2")).detail, /limit/);
}

async function readsTheLog(page) {
  const sql = `do $$ begin raise log 'probe 1'; raise log 'probe 2 ${MARKUP}'; end $$`;
  await api(page, "POST", "/tenants/acme/branches/main/query", { sql, password: PASSWORD });
  await link(page, "Log").click();
  const text = region(page, "Server log").locator("pre");
  await text.getByText(`LOG: probe 2 ${MARKUP}`).waitFor();
  await page.getByLabel("Search these lines").fill("LOG:  probe");
  assert.match(await text.innerText(), /^.*probe 1\n.*probe 2.*$/);
  const { lines, truncated } = await api(page, "GET", "/endpoints/acme-main/log?tail=2");
  assert.deepEqual([lines.length, truncated], [2, true]);
}

async function reachesTheComputeLimit(page) {
  await api(page, "POST", "/endpoints/acme-main/start");
  await page.goto("/console/#/tenants/acme/settings");
  await button(page, "Change limits").click();
  await api(page, "PATCH", "/tenants/acme/limits", { branches: 20 });
  await confirm(page, "Save", { "Database size": "50", "Default local disk": "5", Computes: "1" });
  for (const name of ["Database size: 50 GiB", "Default local disk: 5 GiB", "Branches: 20"])
    await page.getByRole("heading", { name }).waitFor();
  await page.getByRole("row", { name: "Computes 1 of 1" }).waitFor();

  await page.goto("/console/#/tenants/acme/branches/dev/sql");
  await region(page, "Cannot connect").getByText("limit on running computes").waitFor();
  assert.equal(await page.getByLabel("Password").count(), 0);
  await page.goBack();
  await button(page, "Change limits").click();
  await confirm(page, "Save", { Computes: "" });
  await page.getByText("Computes: no limit").waitFor();
}

async function setsSizeAndStandby(page) {
  await page.goto("/console/#/tenants/acme/branches/main");
  await button(page, "Edit").click();
  await page.getByLabel("Standby").check();
  await confirm(page, "Save", { Size: "1x2GiB", "Local disk limit": "3" });
  await page.getByText("Always on · size 1x2GiB · CPU limit 1 · memory limit 2 GiB · local disk limit 3 GiB").waitFor();
  // The tier has one agent.
  await page.getByText("Standby unplaced").waitFor();
  await button(page, "Edit").click();
  await page.getByLabel("Standby").uncheck();
  await confirm(page, "Save", { Size: "", "Local disk limit": "" });
  const { size, cpus, local_disk_bytes, standby } = await api(page, "GET", "/endpoints/acme-main");
  assert.deepEqual([size, cpus, local_disk_bytes, standby], [null, null, null, false]);
}

async function managesATenant(page) {
  await page.goto("/console/#/tenants/rival/settings");
  await button(page, "Change retention").click();
  await confirm(page, "Save", { Period: "1.5", "Amount of WAL": "2" });
  assert.deepEqual((await api(page, "GET", "/tenants/rival")).retention, { seconds: 129_600, bytes: 2 ** 31 });
  await button(page, "Delete tenant").click();
  await page.getByLabel("Type rival to confirm").fill("acme");
  assert.equal(await page.locator("dialog form:invalid").count(), 1);
  await confirm(page, "Delete tenant", { "Type rival to confirm": "rival" });
  await button(region(page, "Deleted tenants"), "Undelete").click();
  await link(page, "rival").waitFor();
}

inBrowser(async (page) => {
  const manager = await api(page, "POST", "/tokens", { name: "bob", role: "tenant-admin", tenant: "acme" });
  const viewer = await api(page, "POST", "/tokens", { name: "carol", role: "viewer" });
  const urls = [];
  page.on("request", (request) => urls.push(request.url()));

  // Behind a reverse proxy without TLS, there is no form.
  const proxied = await page.context().newPage();
  await proxied.route("**", async (route) => {
    const url = route.request().url().replace("http:", "https:");
    await route.fulfill({ response: await page.request.get(url) });
  });
  await proxied.goto(`${context.url.replace("https:", "http:")}/console/`);
  await proxied.getByText("would send your token unencrypted").waitFor();
  assert.equal(await proxied.getByLabel("Access token").count(), 0);
  await proxied.unrouteAll({ behavior: "ignoreErrors" });
  await proxied.close();

  await page.goto("/console/");
  await signIn(page, "not-a-token");
  await page.getByRole("alert").getByText(/token/i).waitFor();

  await signIn(page, manager.token);
  assert.deepEqual(await menu(page), ["Branches", "Tenants", "Followers", "Lake", "Operations", "Audit log"]);
  await treeItem(page, "main").waitFor();
  await page.goto("/console/#/tenants");
  await page.getByRole("link", { name: "acme" }).waitFor();
  assert.equal((await page.getByText("rival").count()) + (await button(page, "New tenant").count()), 0);
  await page.goto("/console/#/tenants/rival");
  await page.getByText("Not allowed").waitFor();
  await page.goto("/console/#/tenants/acme");
  await page.reload();
  await treeItem(page, "main").waitFor();
  await button(page, "New branch").click();
  await confirm(page, "Create branch", { Name: "dev" });
  await page.goto("/console/#/tenants/acme/branches/main");
  await button(page, "Start").click();
  await region(page, "WAL")
    .getByRole("listitem", { name: "Compute" })
    .getByText(/^0\/[0-9A-F]+$/)
    .waitFor();
  await logsInToPostgres(page);
  await readsTheLog(page);
  await page.getByRole("link", { name: "Storage" }).click();
  await region(page, "Hot pages").getByRole("button", { name: /^pg_/ }).first().click();
  await page.getByText("Places searched").waitFor();
  await page.keyboard.press("Escape");
  await button(page, "Sign out").click();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);

  await signIn(page, viewer.token);
  assert.deepEqual(await menu(page), [
    "Branches",
    "Tenants",
    "Followers",
    "Lake",
    "Cluster",
    "Operations",
    "Audit log",
  ]);
  await page.getByText("a viewer may not read a database's catalog").waitFor();
  assert.equal(
    (await region(page, "Hot pages").getByRole("button").count()) + (await button(page, "Restore").count()),
    0,
  );
  await page.goto("/console/#/tenants/acme");
  await button(page, "Copy connection string").waitFor();
  assert.equal(await page.getByRole("main").getByRole("button").count(), 2, "a viewer can only connect and copy");
  await page.goto("/console/#/tenants/acme/branches/main/sql");
  await page.getByText("Queries need the role").waitFor();
  await link(page, "Log").click();
  await page.getByText("The log needs the role").waitFor();
  await page.getByRole("link", { name: "Audit log" }).click();
  await page.getByRole("row", { name: /token:bob.*CreateBranch/ }).waitFor();

  await api(page, "DELETE", `/tokens/${viewer.id}`);
  await page.getByRole("link", { name: "Cluster" }).click();
  await page.getByText("You were signed out.").waitFor();
  await signIn(page, context.token);
  await button(page, "Drain").first().waitFor();
  await reachesTheComputeLimit(page);
  await setsSizeAndStandby(page);
  await managesTokens(page);
  await managesATenant(page);

  assert.deepEqual(await page.context().cookies(), []);
  assert.ok(!urls.some((url) => [manager.token, viewer.token, context.token].some((token) => url.includes(token))));
});
