// An operator upgrades a branch to a new major version.

const assert = require("node:assert/strict");
const { api, button, confirm, inBrowser, treeItem } = require("./browser.js");

inBrowser(async (page) => {
  await page.goto("/console/#/tenants/acme");
  await treeItem(page, "main").getByText("main").click();
  await button(page, "Upgrade").click();
  await page.getByLabel("New version", { exact: true }).selectOption("18");
  await page.getByLabel("Action", { exact: true }).selectOption("switch");
  await confirm(page, "Start", { "Branch name": "old" });
  await page.getByRole("dialog").getByText("A reset from old goes back to 15").waitFor({ timeout: 400_000 });
  for (const [name, version] of Object.entries({ main: 18, old: 15 }))
    assert.equal((await api(page, "GET", `/tenants/acme/branches/${name}`)).postgres_version, version);
});
