// Browser steps for the actions that can lose data: restoring a version, and deleting a selection.
import { deepEqual, equal, match } from "node:assert/strict";
import { bucketClient, helpersFor } from "./helpers.mjs";

const BUCKET = "versions";

/** `page` is signed in as root. */
export function objectSteps(page, cluster) {
  const { s3, keys } = bucketClient(cluster, BUCKET);
  const { button, confirm, dialog, open } = helpersFor(page);
  const setVersioning = (status) =>
    s3("PUT", "?versioning", {}, `<VersioningConfiguration><Status>${status}</Status></VersioningConfiguration>`);
  const askToRestore = async (key) => {
    await open(`object?bucket=${BUCKET}&key=${key}`);
    await page.getByRole("heading", { name: key, level: 1 }).waitFor();
    await button("Restore").first().click();
  };
  return {
    "a restored version keeps its encryption, storage class, ACL, tags and metadata": async () => {
      await s3("PUT", "", { "x-amz-object-ownership": "ObjectWriter" });
      await s3("DELETE", "?publicAccessBlock");
      await setVersioning("Enabled");
      for (const [key, mode] of Object.entries({ s3: "AES256", kms: "aws:kms" })) {
        const kept = {
          "x-amz-server-side-encryption": mode,
          "x-amz-storage-class": "STANDARD_IA",
          "x-amz-meta-a": "b",
        };
        if (key === "kms") kept["x-amz-server-side-encryption-bucket-key-enabled"] = "true";
        await s3("PUT", `/${key}`, { ...kept, "x-amz-acl": "public-read", "x-amz-tagging": "c=d" }, "old");
        const acl = await (await s3("GET", `/${key}?acl`)).text();
        await s3("PUT", `/${key}`, {}, "new");
        await askToRestore(key);
        await confirm("Restore");
        const restored = await s3("GET", `/${key}`);
        equal(await restored.text(), "old");
        for (const [name, value] of Object.entries(kept)) equal(restored.headers.get(name), value, name);
        equal(restored.headers.get("x-amz-tagging-count"), "1");
        const grants = (xml) => xml.match(/<Grant>.*?<\/Grant>/g).sort();
        deepEqual(grants(await (await s3("GET", `/${key}?acl`)).text()), grants(acl));
      }
    },
    "a version whose ACL is no longer allowed is restored as private, and encrypted": async () => {
      await s3("PUT", "/blocked", { "x-amz-server-side-encryption": "AES256", "x-amz-acl": "public-read" }, "old");
      await s3("PUT", "/blocked", {}, "new");
      const block =
        "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>";
      await s3("PUT", "?publicAccessBlock", {}, block);
      await askToRestore("blocked");
      await confirm("Restore");
      await page.getByText("its ACL could not be restored").waitFor();
      equal((await s3("HEAD", "/blocked")).headers.get("x-amz-server-side-encryption"), "AES256");
    },
    "a restore warns that it replaces the null version while versioning is suspended": async () => {
      await setVersioning("Suspended");
      await askToRestore("s3");
      match(await page.locator("tbody th").first().innerText(), /\d\d:\d\d:\d\d$/);
      await dialog().getByText("permanently replaces").waitFor();
      await button("Close", dialog()).click();
    },
    "delete leaves out selected entries that are no longer shown": async () => {
      await open(`bucket?bucket=${BUCKET}`);
      const showVersions = page.getByLabel("Show versions");
      await showVersions.check();
      await page.getByLabel("Select blocked").nth(1).check();
      await showVersions.uncheck();
      await page.getByRole("columnheader", { name: "Last modified" }).waitFor();
      await page.getByLabel("Select kms").check();
      await page.getByLabel("Select s3").check();
      await page.getByLabel("Filter by prefix").fill("k");
      await page.getByText("1 selected").waitFor();
      await button("Delete").click();
      await confirm("Delete");
      equal(await keys("?list-type=2"), "blocked,s3");
      match(await keys("?versions"), /^blocked,blocked,blocked,/);
    },
  };
}
