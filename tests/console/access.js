// Sign-in and roles, on a tier with TLS.

const assert = require("node:assert/strict");
const { api, button, confirm, context, inBrowser, region, treeItem } = require("./browser.js");

async function signIn(page, token) {
  await page.getByLabel("Access token").fill(token);
  await page.keyboard.press("Enter");
}

async function menu(page) {
  await button(page, "Sign out").waitFor();
  return page.getByRole("navigation", { name: "Main" }).getByRole("link").allInnerTexts();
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
  assert.deepEqual(await menu(page), ["Tenants", "Lake", "Operations", "Audit log"]);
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
  await page.getByRole("link", { name: "Storage" }).click();
  await region(page, "Hot pages").getByRole("button", { name: /^pg_/ }).first().click();
  await page.getByText("Places searched").waitFor();
  await page.keyboard.press("Escape");
  await button(page, "Sign out").click();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);

  await signIn(page, viewer.token);
  assert.deepEqual(await menu(page), ["Overview", "Tenants", "Lake", "Operations", "Audit log"]);
  await page.getByText("a viewer may not read a database's catalog").waitFor();
  assert.equal(
    (await region(page, "Hot pages").getByRole("button").count()) + (await button(page, "Restore").count()),
    0,
  );
  await page.goto("/console/#/tenants/acme");
  await button(page, "Copy connection string").waitFor();
  assert.equal(await page.getByRole("main").getByRole("button").count(), 1, "a viewer has no other control");
  await page.getByRole("link", { name: "Audit log" }).click();
  await page.getByRole("row", { name: /token:bob.*CreateBranch/ }).waitFor();

  await api(page, "DELETE", `/tokens/${viewer.id}`);
  await page.getByRole("link", { name: "Overview" }).click();
  await page.getByText("You were signed out.").waitFor();
  await signIn(page, context.token);
  await button(page, "Drain").first().waitFor();

  assert.deepEqual(await page.context().cookies(), []);
  assert.ok(!urls.some((url) => [manager.token, viewer.token, context.token].some((token) => url.includes(token))));
});
