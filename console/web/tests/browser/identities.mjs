// Browser steps for groups and roles, and for what users with few permissions are offered.
import { deepEqual, doesNotMatch, equal, match } from "node:assert/strict";
import { bucketClient, helpersFor } from "./helpers.mjs";

const policy = (...statements) =>
  JSON.stringify({
    Version: "2012-10-17",
    Statement: statements.map((statement) => ({ Effect: "Allow", ...statement })),
  });

/** `newPage` opens a page without a session, and `inspect` checks a page's appearance. */
export function identitySteps(page, cluster, { newPage, inspect }) {
  const { button, confirm, dialog, field, fill, heading, link, open, text } = helpersFor(page);
  const create = async (noun, values) => {
    await open(`${noun}s`);
    await button(`New ${noun}`).click();
    await fill(values);
    await confirm("Create");
    await heading(values.Name).waitFor();
  };
  const addPolicy = async (name, document) => {
    await button("Create inline policy").click();
    await fill({ Name: name, Policy: document });
    await confirm("Save");
    await button(`Edit ${name}`).waitFor();
  };
  /** Creates a key for the user whose page is open, and signs in with it. */
  const signInAsUser = async () => {
    await button("New access key").click();
    const keys = [await field("Access key", dialog()).inputValue(), await field("Secret key", dialog()).inputValue()];
    await confirm("Close");
    const userPage = await newPage();
    const user = { ...helpersFor(userPage), page: userPage };
    await user.signIn(...keys);
    await user.heading("Buckets").waitFor();
    return { ...user, buttons: () => userPage.locator("main").getByRole("button").allInnerTexts() };
  };
  const dataset = bucketClient(cluster, "dataset");
  return {
    "the manual's read-only user sees only its bucket, and no action that would be denied": async () => {
      await dataset.s3("PUT", "");
      for (const key of ["readme.txt", "home/carol/notes.txt", "home/dave/notes.txt"])
        await dataset.s3("PUT", `/${key}`, {}, "text");
      const everybody = bucketClient(cluster, "public-unlisted");
      await everybody.s3("PUT", "");
      await everybody.s3("DELETE", "?publicAccessBlock");
      await everybody.s3(
        "PUT",
        "?policy",
        {},
        policy({ Principal: "*", Action: "s3:GetObject", Resource: "arn:aws:s3:::public-unlisted/*" }),
      );
      await create("group", { Name: "readers" });
      await addPolicy(
        "dataset",
        policy(
          { Action: "s3:ListBucket", Resource: "arn:aws:s3:::dataset" },
          { Action: "s3:GetObject", Resource: "arn:aws:s3:::dataset/*" },
        ),
      );
      await create("user", { Name: "bob" });
      await field("Group").fill("readers");
      await button("Add to group").click();
      await link("readers").waitFor();
      const bob = await signInAsUser();
      const denied = [];
      bob.page.on("response", (response) => response.status() === 403 && denied.push(response.url()));
      await bob.link("dataset").waitFor();
      deepEqual(await bob.rowNames(), ["dataset"]);
      deepEqual(await bob.page.getByRole("navigation", { name: "Main" }).getByRole("link").allInnerTexts(), [
        "Buckets",
      ]);
      deepEqual(await bob.buttons(), ["Name", "Created"]);
      await inspect(bob.page, "restricted-buckets");
      await bob.link("dataset").click();
      await bob.field("Select readme.txt").check();
      deepEqual(await bob.buttons(), [
        "Share this bucket",
        "Download",
        "Share",
        "Clear selection",
        "Name",
        "Size",
        "Last modified",
      ]);
      equal(await bob.link("Settings").count(), 0);
      await inspect(bob.page, "restricted-folder");
      await bob.link("readme.txt").click();
      await bob.page.locator("pre", { hasText: "text" }).waitFor();
      deepEqual(await bob.buttons(), ["Share"]);
      await inspect(bob.page, "restricted-object");
      deepEqual(denied, []);

      await link("readers").click();
      await button("Remove bob").click();
      await text("No members yet.");
      await bob.open("buckets");
      await bob.text("No bucket has been shared with you.");
      await bob.page.context().close();
    },
    "a user who is confined to a home directory is led to it, and manages its own keys": async () => {
      await dataset.s3(
        "PUT",
        "?policy",
        {},
        policy({
          Principal: { AWS: "arn:aws:iam::000000000000:user/bob" },
          Action: "s3:PutObject",
          Resource: "arn:aws:s3:::dataset/bobs-secret/*",
        }),
      );
      await create("user", { Name: "carol" });
      const name = ["$", "{aws:username}"].join("");
      await addPolicy(
        "home",
        policy(
          {
            Action: "s3:ListBucket",
            Resource: "arn:aws:s3:::dataset",
            Condition: { StringLike: { "s3:prefix": `home/${name}/*` } },
          },
          { Action: "s3:*Object", Resource: `arn:aws:s3:::dataset/home/${name}/*` },
          { Action: "iam:*AccessKey*", Resource: `arn:aws:iam::000000000000:user/${name}` },
        ),
      );
      const carol = await signInAsUser();
      await carol.link("dataset").click();
      await carol.link("home/carol/").waitFor();
      deepEqual([await carol.rowNames(), await carol.buttons()], [["home/carol/"], []]);
      await inspect(carol.page, "restricted-home");
      await carol.link("home/carol/").click();
      await carol.link("notes.txt").waitFor();
      await carol.upload({ "plan.txt": "plan" });
      await carol.link("plan.txt").waitFor();
      await carol.button("Close").click();
      await carol.link("My access keys").click();
      await carol.button("New access key").waitFor();
      deepEqual(await carol.buttons(), ["Disable", "Delete", "New access key"]);
      await inspect(carol.page, "restricted-keys");
      await carol.page.context().close();
    },
    "creates, edits and deletes a role": async () => {
      const trust = (user) =>
        policy({ Principal: { AWS: `arn:aws:iam::000000000000:user/${user}` }, Action: "sts:AssumeRole" });
      await create("role", { Name: "train", "Trust policy": trust("bob") });
      await field("Policy").selectOption({ label: "AmazonS3ReadOnlyAccess" });
      await button("Attach").click();
      await button("Remove AmazonS3ReadOnlyAccess").waitFor();
      await button("Edit trust policy").click();
      await fill({ "Trust policy": trust("carol") });
      await confirm("Save");
      await text("user/carol");
      await button("Edit role").click();
      await fill({ Description: "Training jobs", "Maximum session duration (seconds)": "7200" });
      await confirm("Save");
      await text("2 hours");
      await inspect(page, "role");
      await button("Delete train").click();
      await confirm("Delete");
      await text("No roles yet.");
    },
    "deletes a group with its members and policies": async () => {
      await create("group", { Name: "interns" });
      await field("User").fill("carol");
      await button("Add member").click();
      await link("carol").waitFor();
      await addPolicy("all", policy({ Action: "s3:GetObject", Resource: "*" }));
      await inspect(page, "group");
      await button("Delete interns").click();
      await confirm("Delete");
      await link("readers").waitFor();
      equal(await link("interns").count(), 0);
    },
    "a user that was added with the command line has a creation time": async () => {
      await cluster.admin("user", "add", "dave");
      await link("Users").click();
      const row = await page.getByRole("row", { name: /dave/ }).innerText();
      match(row, /\d{4}, \d\d:\d\d/);
      doesNotMatch(row, /1970/);
    },
  };
}
