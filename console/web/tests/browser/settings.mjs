// Browser steps for a bucket's settings and for encryption keys. Each checks the effect through S3.
import { doesNotMatch, equal, match } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { bucketClient, helpersFor } from "./helpers.mjs";

export function settingsSteps(page, cluster) {
  const { button, confirm, dialog, field, fill, link, open, text } = helpersFor(page);
  const { s3, send, read } = bucketClient(cluster, "ledger");
  const removeRule = async (name) => {
    await button(`Remove ${name}`).click();
    await confirm("Remove");
  };
  return {
    "adds, edits and removes lifecycle rules without changing the others": async () => {
      await s3("PUT", "");
      await open("settings?bucket=ledger&tab=lifecycle");
      await button("Add rule").click();
      // Another client adds a rule while the page is open.
      const filter =
        "<And><Prefix>tmp/</Prefix><Tag><Key>a</Key><Value>b</Value></Tag><ObjectSizeGreaterThan>5</ObjectSizeGreaterThan></And>";
      const rule = `<Rule><ID>scratch</ID><Status>Disabled</Status><Filter>${filter}</Filter><Expiration><Date>2040-01-01T00:00:00Z</Date></Expiration></Rule>`;
      await s3("PUT", "?lifecycle", {}, `<LifecycleConfiguration>${rule}</LifecycleConfiguration>`);
      const original = await read("?lifecycle");
      await field("Current versions").selectOption("days");
      await fill({
        Name: "logs",
        Prefix: "logs/",
        "Days after creation": "30",
        "Abort incomplete uploads after (days)": "7",
      });
      await confirm("Save");
      match((await s3("PUT", "/logs/a", {}, "a")).headers.get("x-amz-expiration"), /rule-id="logs"/);
      await button("Edit logs").click();
      await fill({ "Days after creation": "90" });
      await confirm("Save");
      await text("Expire objects after 90 days");
      await removeRule("logs");
      equal(await read("?lifecycle"), original);
      await button("Add rule").click();
      await fill({
        Name: "old versions",
        "Delete noncurrent versions after (days)": "7",
        "Noncurrent versions to always keep": "3",
      });
      await confirm("Save");
      match(await read("?lifecycle"), /<NewerNoncurrentVersions>3</);
    },
    "a CORS rule allows a preflight request": async () => {
      const preflight = async () => {
        const headers = { origin: "https://app.example", "access-control-request-method": "PUT" };
        return (await fetch(`${cluster.s3}/ledger/a`, { method: "OPTIONS", headers })).status;
      };
      await link("CORS").click();
      await text("No CORS rules.");
      await button("Add rule").click();
      await fill({ "Allowed origins": "https://other.example\nhttps://app.example\n", Name: "app" });
      await field("PUT").check();
      await confirm("Save");
      equal(await preflight(), 200);
      await removeRule("app");
      equal(await preflight(), 403);
    },
    "a notification rule sends events to a configured target": async () => {
      await link("Events").click();
      await text("No notification rules.");
      await button("Add rule").click();
      await fill({ Name: "invoices", Suffix: ".pdf" });
      await confirm("Save");
      await page.getByRole("cell", { name: "audit (webhook)" }).waitFor();
      for (const key of ["june.txt", "june.pdf"]) await s3("PUT", `/${key}`, {}, "a");
      for (let attempt = 0; attempt < 200 && !cluster.events.join().includes("june.pdf"); attempt++) await sleep(100);
      match(cluster.events.join(), /june\.pdf/);
      doesNotMatch(cluster.events.join(), /june\.txt/);
    },
    "enables object lock with a default retention": async () => {
      await link("Object lock").click();
      await button("Enable object lock").click();
      await field("Default retention mode").selectOption("GOVERNANCE");
      await fill({ Period: "2" });
      await confirm("Enable permanently");
      await text("Governance, 2 days");
      const version = (await s3("PUT", "/locked", {}, "a")).headers.get("x-amz-version-id");
      equal((await send("DELETE", `/locked?versionId=${version}`)).status, 403);
    },
    "sets a default encryption": async () => {
      await link("Encryption").last().click();
      await button("Change encryption").click();
      await field("Encryption", dialog()).selectOption("AES256");
      await field("Reject uploads with the client's own key (SSE-C)").check();
      await confirm("Save");
      await text("Rejected");
      equal((await s3("PUT", "/secret", {}, "a")).headers.get("x-amz-server-side-encryption"), "AES256");
    },
    "a quota rejects uploads until it is removed": async () => {
      await link("Quota").click();
      await button("Change quota").click();
      await field("Unit").selectOption({ label: "KiB" });
      await fill({ "Maximum size": "1.5" });
      await confirm("Save");
      await text("of 1.5 KiB");
      match(await (await send("PUT", "/large", {}, "x".repeat(2000))).text(), /QuotaExceeded/);
      await button("Change quota").click();
      await fill({ "Maximum size": "", "Maximum number of objects": "1000" });
      await confirm("Save");
      await s3("PUT", "/large", {}, "x".repeat(2000));
    },
    "creates, uses, rotates and disables an encryption key": async () => {
      const apply = async (label) => {
        await button(label).click();
        await confirm(label);
      };
      await open("keys");
      await button("New key").click();
      await fill({ "Key id": "orders", Description: "The shop's orders" });
      await confirm("Create");
      await open("settings?bucket=ledger&tab=encryption");
      await button("Change encryption").click();
      await field("Encryption", dialog()).selectOption("aws:kms");
      await fill({ Key: "orders" });
      await confirm("Save");
      match((await s3("PUT", "/order", {}, "a")).headers.get("x-amz-server-side-encryption-aws-kms-key-id"), /orders$/);
      await open("key?id=orders");
      await apply("Rotate");
      await page.locator(".list div", { hasText: /^Versions2$/ }).waitFor();
      await apply("Disable");
      equal((await send("GET", "/order")).ok, false);
      await apply("Enable");
      equal(await read("/order"), "a");
    },
  };
}
