// End-to-end test of the console in a browser, against a cluster in which one node hangs for a while.
//
//   npm run browser -- PATH/TO/tenfour [DIRECTORY]
//
// With a directory, writes the manual's screenshots there, and those of all pages to build/screenshots. A failed step
// leaves screenshots in build/. While you work on the console:
//
//   FROM_DIST=1    uses the script and style in dist, so that the binary need not be rebuilt
//   STEPS=REGEX    after signing in, runs only the matching steps; some depend on earlier ones
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import { mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { argv, env, exit } from "node:process";
import { checkAppearance, WIDE } from "./browser/appearance.mjs";
import { KEYS, launchBrowser, start } from "./browser/cluster.mjs";
import { copyingSteps } from "./browser/copying.mjs";
import { helpersFor } from "./browser/helpers.mjs";
import { identitySteps } from "./browser/identities.mjs";
import { objectSteps } from "./browser/objects.mjs";
import { operationSteps } from "./browser/operations.mjs";
import { settingsSteps } from "./browser/settings.mjs";

const STEP_MS = 40_000;
const [program, screenshotDirectory] = argv.slice(2);
if (!program) {
  console.error("usage: npm run browser -- PATH/TO/tenfour [DIRECTORY]");
  exit(2);
}

/** A key that runs a script if it is rendered as markup. */
const HOSTILE_KEY = "<img src=x onerror=document.title='owned'>.txt";
const BUCKET = "photos";
const files = {
  [HOSTILE_KEY]: "<script>document.title='owned'</script>",
  "table.csv": 'name,size\n"a, b",1\n',
  "large.bin": randomBytes(40 << 20),
};
const sha = (bytes) => createHash("sha256").update(bytes).digest("hex");

const cluster = await start(program);
const directory = await mkdtemp(join(tmpdir(), "tenfour-files-"));
for (const [name, bytes] of Object.entries(files)) await writeFile(join(directory, name), bytes);
const browser = await launchBrowser();
const pageErrors = [];
const allScreenshots = screenshotDirectory && "build/screenshots";
if (allScreenshots) await mkdir(allScreenshots, { recursive: true });

/** Opens the console without a session. */
async function newPage() {
  const context = await browser.newContext({ acceptDownloads: true, viewport: WIDE });
  context.setDefaultTimeout(STEP_MS);
  for (const name of env.FROM_DIST ? ["console.js", "console.css"] : []) {
    await context.route(`**/-/console/${name}`, (route) => route.fulfill({ path: `../dist/${name}` }));
  }
  const opened = await context.newPage();
  opened.on("pageerror", (error) => pageErrors.push(`page error: ${error.message}`));
  opened.on("console", (message) => {
    if (/Content Security Policy/.test(message.text())) pageErrors.push(message.text());
  });
  opened.on("request", (request) => {
    const { protocol, host } = new URL(request.url());
    if (/^http/.test(protocol) && host !== new URL(cluster.url).host) pageErrors.push(`unexpected request to ${host}`);
  });
  await opened.goto(cluster.url);
  return opened;
}

const page = await newPage();
const { button, dialog, field, heading, link, open, signIn, text } = helpersFor(page);
const inspect = (inspected, name) => checkAppearance(inspected, name, allScreenshots);

/** Takes a screenshot for the manual. */
async function screenshot(name, height = WIDE.height) {
  if (!screenshotDirectory) return;
  await page.locator(".toast p").waitFor({ state: "detached" });
  // Hiding the caret would inject a style, which the Content Security Policy forbids.
  await page.screenshot({
    path: join(screenshotDirectory, `${name}.png`),
    fullPage: true,
    clip: { x: 0, y: 0, ...WIDE, height },
    caret: "initial",
  });
}

const steps = {
  "rejects a wrong secret key and says why": async () => {
    await signIn(KEYS.access, "wrong");
    await page.getByText("The secret key does not match this access key.").waitFor();
  },
  "the overview shows a healthy cluster": async () => {
    await signIn(KEYS.access, KEYS.secret);
    await page.locator(".health", { hasText: "Healthy" }).waitFor();
    await heading(/\b14\b/).waitFor();
    await page.getByText("4 more nodes or").waitFor();
    await text("All nodes share one host");
    ok(
      !(await page.evaluate(() => JSON.stringify(sessionStorage))).includes(KEYS.secret),
      "the secret key must not be stored",
    );
  },
  "a new tab shares the session": async () => {
    const other = await page.context().newPage();
    await other.goto(cluster.url);
    await other.getByRole("link", { name: "Buckets" }).waitFor();
    await other.close();
  },
  "creates a bucket and uploads files while a node hangs": async () => {
    await link("Buckets").click();
    await button("New bucket").click();
    await field("Name", dialog()).fill(BUCKET);
    await button("Create", dialog()).click();
    await heading(BUCKET).waitFor();
    await cluster.signal("node-07", "SIGSTOP");
    await page.getByLabel("Upload files").setInputFiles(Object.keys(files).map((name) => join(directory, name)));
    await page.locator("strong", { hasText: "3 files uploaded" }).waitFor();
    await link("large.bin").waitFor();
    deepEqual(await page.locator("tbody th").allInnerTexts(), [HOSTILE_KEY, "large.bin", "table.csv"]);
  },
  "resumes a failed upload after a page reload": async () => {
    const parts = [];
    page.on("request", (request) => {
      const part = new URL(request.url()).searchParams.get("partNumber");
      if (part) parts.push(part);
    });
    const isSecondPart = (url) => url.searchParams.get("partNumber") === "2";
    await page.route(isSecondPart, (route) => route.fulfill({ status: 400, body: "" }));
    const copy = join(directory, "again.bin");
    await writeFile(copy, files["large.bin"]);
    await page.getByLabel("Upload files").setInputFiles(copy);
    await page.locator("strong", { hasText: "1 file failed" }).waitFor();
    await page.unroute(isSecondPart);
    await page.reload();
    parts.length = 0;
    await page.getByLabel("Upload files").setInputFiles(copy);
    await link("again.bin").waitFor();
    deepEqual(parts, ["2"]);
    await button("Close").click();
  },
  "does not interpret keys or contents as markup": async () => {
    await link(HOSTILE_KEY).click();
    await page.locator("pre", { hasText: "<script>" }).waitFor();
    match(await page.title(), /^<img src=x/);
    await page.goBack();
    await link("table.csv").click();
    await page.getByRole("cell", { name: "a, b" }).waitFor();
  },
  "downloads a large file intact": async () => {
    await page.goBack();
    await link("large.bin").click();
    const [download] = await Promise.all([page.waitForEvent("download"), link("Download").click()]);
    equal(download.suggestedFilename(), "large.bin");
    equal(sha(await readFile(await download.path())), sha(files["large.bin"]));
  },
  "deletes files after confirmation": async () => {
    await link(BUCKET).click();
    await page.getByLabel(`Select ${HOSTILE_KEY}`).check();
    await button("Delete").click();
    await dialog().getByText("This cannot be undone").waitFor();
    await button("Delete", dialog()).click();
    await link(HOSTILE_KEY).waitFor({ state: "detached" });
    equal(await link("table.csv").count(), 1);
  },
  "shares a folder with an anonymous user for a day": async () => {
    await button("Share this bucket").click();
    ok(await field("1 day", dialog()).isChecked());
    // The page was reloaded, and a one-day link outlasts root's session.
    await field(`Secret key for ${KEYS.access}`, dialog()).fill(KEYS.secret);
    await button("Continue", dialog()).click();
    await button("Create link", dialog()).click();
    const url = await field("Link", dialog()).inputValue();
    match(url, /X-Amz-Expires=86400/);
    await screenshot("console-share");
    const anonymous = await (await browser.newContext()).newPage();
    await anonymous.goto(url);
    await anonymous.getByRole("link", { name: "table.csv" }).waitFor();
    const target = await anonymous.getByRole("link", { name: "table.csv" }).getAttribute("href");
    match(await (await fetch(target)).text(), /"a, b",1/);
    await anonymous.context().close();
    await button("Close", dialog()).click();
  },
  "the overview names the node that is down and links to troubleshooting": async () => {
    await link("Overview").click();
    await heading(/\b(n|node )7\b/i).waitFor();
    await page.getByText(/^[1-3] more nodes? or/).waitFor();
    await text("If it stays down for 10 minutes");
    await page.locator(".chart").first().waitFor();
    await screenshot("console-overview", 1100);
    await inspect(page, "overview-degraded");
    await link("Troubleshoot").click();
    await heading("Node 7").waitFor();
    const logFile = (await page.locator(".guide .command").innerText()).replace("tail ", "");
    ok((await readFile(logFile)).length > 0);
    await inspect(page, "host-down");
    await cluster.signal("node-07", "SIGCONT");
  },
  "a read-only user is not offered uploads or the cluster, and is signed out when its key is disabled": async () => {
    await link("Identities").click();
    await button("New user").click();
    await field("Name", dialog()).fill("alice");
    await button("Create", dialog()).click();
    await heading("alice").waitFor();
    await field("Policy").selectOption({ label: "AmazonS3ReadOnlyAccess" });
    await button("Attach").click();
    await button("Remove AmazonS3ReadOnlyAccess").waitFor();
    await button("New access key").click();
    const [access, secret] = [
      await field("Access key", dialog()).inputValue(),
      await field("Secret key", dialog()).inputValue(),
    ];
    const alice = await newPage();
    await helpersFor(alice).signIn(access, secret);
    await alice.getByRole("link", { name: BUCKET }).click();
    await alice.getByRole("link", { name: "table.csv" }).waitFor();
    equal(await alice.getByRole("link", { name: "Overview" }).count(), 0);
    equal(await button("Upload files", alice).count(), 0);
    await button("Close", dialog()).click();
    await button("Disable").click();
    await button("Enable").waitFor();
    await alice.reload();
    await alice.getByText("is no longer valid").waitFor();
    await alice.context().close();
  },
  ...objectSteps(page, cluster),
  ...copyingSteps(page, cluster),
  ...settingsSteps(page, cluster),
  ...identitySteps(page, cluster, { newPage, inspect }),
  ...operationSteps(page, cluster, { inspect }),
  "the pages are accessible in both themes, and fit a narrow window": async () => {
    const tabs = ["general", "permissions", "lifecycle", "encryption", "quota", "lock", "cors", "events"];
    const routes = {
      ...Object.fromEntries(
        ["overview", "hosts", "services", "buckets", "users", "keys", "requests"].map((name) => [name, name]),
      ),
      ...Object.fromEntries(tabs.map((tab) => [`settings-${tab}`, `settings?bucket=ledger&tab=${tab}`])),
      host: "host?id=3",
      folder: "bucket?bucket=reports",
      object: "object?bucket=versions&key=s3",
      user: "user?name=carol",
      key: "key?id=orders",
    };
    const dialogs = {
      "settings-lifecycle": "Edit scratch",
      "settings-cors": "Add rule",
      "settings-events": "Add rule",
      "settings-lock": "Change default retention",
      object: "Move or rename",
    };
    for (const [name, route] of Object.entries(routes)) {
      await open(route);
      await page.locator("main :is(h1, [role=alert])").first().waitFor();
      await inspect(page, name);
      equal(await page.getByRole("alert").count(), 0, name);
      if (name === "settings-lifecycle") await screenshot("console-settings", 520);
      if (!dialogs[name]) continue;
      await button(dialogs[name]).click();
      await inspect(page, `${name}-dialog`);
      await button("Cancel", dialog()).click();
    }
  },
  "makes no third-party requests and runs no user-supplied script": async () => {
    deepEqual(pageErrors, []);
  },
};

let status = 0;
const SIGN_IN_STEP_COUNT = 2;
const selectedSteps = Object.entries(steps).filter(
  ([name], index) => index < SIGN_IN_STEP_COUNT || new RegExp(env.STEPS ?? "").test(name),
);
for (const [name, step] of selectedSteps) {
  const startMs = Date.now();
  try {
    await step();
    console.log(`ok    ${((Date.now() - startMs) / 1000).toFixed(1)} s  ${name}`);
  } catch (error) {
    const details = pageErrors.join("\n");
    const pages = browser.contexts().flatMap((item) => item.pages());
    for (const [number, item] of pages.entries())
      await item.screenshot({ path: `build/failed-${number + 1}.png` }).catch(() => undefined);
    console.error(`FAILED  ${name}: ${error.message}\n${details}\nScreenshots: console/web/build/failed-*.png`);
    status = 1;
    break;
  }
}
await browser.close();
// A stopped process cannot handle the request to shut down.
for (const name of ["node-07", "meta-2", "meta-3"]) await cluster.signal(name, "SIGCONT");
await cluster.stop();
await rm(directory, { recursive: true });
exit(status);
