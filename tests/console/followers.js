// Creates a follower. `tests/tier/follow_regions.rs` starts it.

const { button, context, inBrowser, region } = require("./browser.js");

inBrowser(async (page) => {
  await page.goto("/console/#/followers");
  await button(page, "New follower").click();
  await page.getByLabel("New tenant").fill("shop");
  await page.getByLabel("Source URL").fill(context.source);
  await page.getByLabel("unlimited WAL").check();
  await button(page, "Check and copy").click();
  await page.getByRole("dialog").getByText("ALTER SYSTEM SET max_slot_wal_keep_size").waitFor();
  await page.keyboard.press("Escape");
  await page.getByRole("link", { name: "shop/main" }).click();
  await region(page, "Follower").getByText("physical").waitFor();
  await button(page, "Try a branch").click();
  await button(page, "Start").click();
  await page.getByText("The trial has passed").waitFor();
});
