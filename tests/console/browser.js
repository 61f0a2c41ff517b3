// What the console's browser tests share. `tests/tier/console.rs` starts the tier and runs them.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { chromium } = require("playwright-core");

const context = JSON.parse(process.env.LAKEBED_CONSOLE_TEST);
const TIMEOUT_MS = 90_000;

/** Runs `steps`, then fails on any script error, violation of the content security policy or request to another origin. */
async function inBrowser(steps) {
  const executablePath =
    process.env.CHROMIUM ??
    execFileSync("sh", ["-c", "command -v chromium-headless-shell"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({
    executablePath,
    args: ["--disable-gpu", "--disable-quic", "--no-proxy-server"],
  });
  const profile = await browser.newContext({
    baseURL: context.url,
    // The tier's CA exists only for this test.
    ignoreHTTPSErrors: true,
    // Not UTC, so that a time which the console fails to convert is wrong.
    timezoneId: "Asia/Kolkata",
    permissions: ["clipboard-read", "clipboard-write"],
    // Animations are drawn in software.
    reducedMotion: "reduce",
    viewport: { width: 1440, height: 900 },
  });
  profile.setDefaultTimeout(TIMEOUT_MS);
  const page = await profile.newPage();
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on(
    "console",
    (message) => /Content Security Policy|Trusted/.test(message.text()) && faults.push(message.text()),
  );
  page.on("request", (request) => request.url().startsWith(`${context.url}/`) || faults.push(request.url()));
  try {
    await steps(page);
    assert.deepEqual(faults, []);
  } catch (error) {
    console.error(error, faults, `\n${page.url()} shows:\n${await page.locator("body").innerText()}`);
    process.exitCode = 1;
  } finally {
    await browser.close();
  }
}

/** Calls the HTTP API, as a program would. */
async function api(page, method, path, data) {
  const headers = context.token ? { Authorization: `Bearer ${context.token}` } : {};
  const response = await page.request.fetch(`/v1${path}`, { method, data, headers });
  assert.ok(response.ok(), `${method} ${path}: ${await response.text()}`);
  return response.json();
}

/** Waits until `condition` returns something true, and returns that. */
async function until(what, condition) {
  for (
    const deadline = Date.now() + TIMEOUT_MS;
    Date.now() < deadline;
    await new Promise((resolve) => setTimeout(resolve, 50))
  ) {
    const result = await condition();
    if (result) return result;
  }
  throw new Error(`timed out waiting for ${what}`);
}

/** A table's name, which must reach the page as text. */
const MARKUP = "<img src=x onerror=alert(1)>";
const PASSWORD = "console-test";

function sql(connection, ...statements) {
  const options = { encoding: "utf8", env: { ...process.env, PGPASSWORD: PASSWORD }, stdio: "pipe" };
  return execFileSync(
    context.psql,
    ["-XAtq", "-vON_ERROR_STOP=1", connection, ...statements.flatMap((it) => ["-c", it])],
    options,
  ).trim();
}

/** A whole second that lies between the commits before and after this call, as a form takes it in the browser's zone. */
function markTime(connection) {
  const second = "date_trunc('second', now()) + interval '1 second'";
  const text = `to_char((${second}) at time zone 'Asia/Kolkata', 'YYYY-MM-DD"T"HH24:MI:SS')`;
  return sql(connection, `select ${text}, pg_sleep_until(${second} + interval '1 ms')`)
    .split("|")[0]
    .replace(/:00$/, "");
}

const link = (scope, name) => scope.getByRole("link", { name, exact: true });
const button = (scope, name) => scope.getByRole("button", { name, exact: true });
const region = (page, name) => page.getByRole("region", { name, exact: true });
const treeItem = (page, name) => page.getByRole("treeitem", { name, exact: true });

/** Fills in the open dialog by its labels, confirms it, and waits until it has closed. */
async function confirm(page, verb, fields = {}) {
  const dialog = page.getByRole("dialog");
  for (const [label, value] of Object.entries(fields)) await dialog.getByLabel(label, { exact: true }).fill(value);
  await button(dialog, verb).click();
  await button(dialog, verb).waitFor({ state: "detached" });
}

module.exports = {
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
};
