// Browser steps for sorting, copying, moving and overwriting.
import { deepEqual, equal } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { bucketClient, helpersFor } from "./helpers.mjs";

export function copyingSteps(page, cluster) {
  const { button, confirm, dialog, field, fill, link, open, rowNames, text, upload } = helpersFor(page);
  const [reports, archive] = [bucketClient(cluster, "reports"), bucketClient(cluster, "archive")];
  return {
    "sorts a folder by size and date, across pages": async () => {
      await archive.s3("PUT", "");
      await reports.s3("PUT", "");
      await reports.s3("PUT", "/b.txt", { "x-amz-server-side-encryption": "AES256", "x-amz-tagging": "k=v" }, "bbb");
      for (const key of ["a.txt", "2026/may.txt", "2026/q3/july.txt"]) await reports.s3("PUT", `/${key}`, {}, "a");
      // Listings have whole seconds.
      await sleep(1100);
      await reports.s3("PUT", "/c.txt", {}, "cc");
      // The largest file is on the second page of the listing by name.
      await Promise.all(
        Array.from({ length: 201 }, (_, index) =>
          archive.s3("PUT", `/many/${100 + index}`, {}, index === 200 ? "x" : ""),
        ),
      );
      await open("bucket?bucket=archive&prefix=many/");
      await text("1 to 200");
      equal(await link("300").count(), 0);
      await button("Size").click();
      await link("300").waitFor();
      equal((await rowNames())[0], "300");
      await open("bucket?bucket=reports");
      await link("c.txt").waitFor();
      await button("Size").click();
      await page.locator("tbody tr:nth-child(2)", { hasText: "b.txt" }).waitFor();
      deepEqual(await rowNames(), ["2026/", "b.txt", "c.txt", "a.txt"]);
      await button("Last modified").click();
      await page.locator("tbody tr:nth-child(2)", { hasText: "c.txt" }).waitFor();
    },
    "an upload asks before it overwrites": async () => {
      await upload({ "a.txt": "skipped", "d.txt": "new" });
      await text("1 file already exists");
      await confirm("Continue");
      await link("d.txt").waitFor();
      equal(await reports.read("/a.txt"), "a");
      await button("Close").click();
      await upload({ "a.txt": "replaced" });
      await field("Replace it").check();
      await confirm("Continue");
      await page.locator("strong", { hasText: "1 file uploaded" }).waitFor();
      equal(await reports.read("/a.txt"), "replaced");
      await button("Close").click();
    },
    "an upload does not overwrite a file that appears after the check": async () => {
      const isRacingKey = (url) => url.pathname.endsWith("/race.txt");
      await page.route(
        isRacingKey,
        (route) => reports.s3("PUT", "/race.txt", {}, "theirs").then(() => route.continue()),
        { times: 1 },
      );
      await upload({ "race.txt": "mine" });
      await text("A file with this name already exists.");
      equal(await reports.read("/race.txt"), "theirs");
      await button("Replace").click();
      await page.locator("strong", { hasText: "1 file uploaded" }).waitFor();
      equal(await reports.read("/race.txt"), "mine");
      await button("Close").click();
    },
    "copies files and folders to another bucket, with their encryption and tags": async () => {
      await field("Select 2026/").check();
      await field("Select b.txt").check();
      await button("Copy").click();
      await fill({ "Destination bucket": "archive", "Destination folder": "old" });
      await confirm("Copy");
      equal(await archive.keys("?list-type=2&prefix=old"), "old/2026/may.txt,old/2026/q3/july.txt,old/b.txt");
      const { headers } = await archive.s3("HEAD", "/old/b.txt");
      deepEqual([headers.get("x-amz-server-side-encryption"), headers.get("x-amz-tagging-count")], ["AES256", "1"]);
    },
    "a move rejects its own source as destination, and keeps the sources that it skips": async () => {
      await field("Select 2026/").check();
      await button("Move or rename").click();
      await button("Move", dialog()).click();
      await text("The destination overlaps the source.");
      await fill({ Name: "last-year" });
      await confirm("Move");
      await link("last-year/").waitFor();
      await field("Select b.txt").check();
      await field("Select c.txt").check();
      await button("Move or rename").click();
      await fill({ "Destination bucket": "archive", "Destination folder": "old/" });
      await button("Move", dialog()).click();
      await text("1 file already exists");
      await confirm("Move");
      equal(await reports.keys(), "a.txt,b.txt,d.txt,last-year/may.txt,last-year/q3/july.txt,race.txt");
      equal(await archive.read("/old/c.txt"), "cc");
    },
  };
}
