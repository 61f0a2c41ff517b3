// Lake jobs, with a worker that reports a fixed status. `tests/tier/jobs.rs` starts it.

const assert = require("node:assert/strict");
const { api, button, confirm, context, inBrowser, region, until } = require("./browser.js");

async function open(page, token) {
  await page.goto("/console/#/lake");
  await page.getByLabel("Access token").fill(token);
  await page.keyboard.press("Enter");
  await page.getByRole("row", { name: /shop.*export.*acme\/main.*s3:\/\/lake\/shop.*following.*1\.5 s/ }).waitFor();
}

inBrowser(async (page) => {
  await open(page, context.viewer);
  assert.equal(await region(page, "Workers").count(), 0);
  await page.getByRole("link", { name: "shop" }).click();
  await region(page, "Tables")
    .getByRole("row", { name: /"<b>x<\/b>".*failed.*<i>too large<\/i>.*1,234/ })
    .waitFor();
  assert.equal(await page.getByRole("main").getByRole("button").count(), 0, "a viewer has no controls");
  await button(page, "Sign out").click();

  await open(page, context.token);
  await region(page, "Workers")
    .getByRole("row", { name: /w1.*up.*1 in 4 slots/ })
    .waitFor();
  await page.getByRole("link", { name: "shop" }).click();
  await button(page, "Show policy").waitFor();
  await button(page, "Show policy").click();
  await page.getByRole("dialog").getByText("confidential").waitFor();
  await page.keyboard.press("Escape");
  await button(page, "Pause").click();
  await button(page, "Resume").click();
  await button(page, "Refresh").click();
  await until("the refresh", async () => (await api(page, "GET", "/lake/jobs/shop")).refreshed === 1);
  await button(page, "Delete").click();
  await confirm(page, "Delete job");
  await page.getByText("No jobs").waitFor();
});
