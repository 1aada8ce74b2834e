// Locators and requests that the browser steps share.
import { equal } from "node:assert/strict";
import { presign } from "./presign.mjs";

export function helpersFor(page) {
  const button = (name, within = page) => within.getByRole("button", { name, exact: true });
  const field = (name, within = page) => within.getByLabel(name, { exact: true });
  const dialog = () => page.getByRole("dialog");
  return {
    button,
    field,
    dialog,
    link: (name) => page.getByRole("link", { name, exact: true }),
    heading: (name) => page.getByRole("heading", { name, level: 1 }),
    text: (text) => page.getByText(text).first().waitFor(),
    open: (route) => page.evaluate((hash) => location.assign(`#/${hash}`), route),
    rowNames: () => page.locator("tbody th").allInnerTexts(),
    /** Fills the dialog's fields, by label. */
    fill: async (values) => {
      for (const [label, value] of Object.entries(values)) await field(label, dialog()).fill(value);
    },
    confirm: async (label) => {
      await button(label, dialog()).click();
      await dialog().waitFor({ state: "detached" });
    },
    signIn: async (accessKey, secretKey) => {
      await field("Access key").fill(accessKey);
      await field("Secret key").fill(secretKey);
      await button("Sign in").click();
    },
    upload: (contents) =>
      field("Upload files").setInputFiles(
        Object.entries(contents).map(([name, text]) => ({ name, mimeType: "text/plain", buffer: Buffer.from(text) })),
      ),
  };
}

/** Sends S3 requests for one bucket as root, without the console. */
export function bucketClient(cluster, bucket) {
  const send = (method, path, headers = {}, body = undefined) =>
    fetch(presign(cluster.s3, method, `/${bucket}${path}`, headers), { method, headers, body });
  const s3 = async (method, path, headers, body) => {
    const response = await send(method, path, headers, body);
    equal(response.ok, true, `${method} ${path}: ${await response.clone().text()}`);
    return response;
  };
  const read = async (path) => (await s3("GET", path)).text();
  const keys = async (query = "?list-type=2") => ((await read(query)).match(/(?<=<Key>)[^<]*/g) ?? []).join();
  return { send, s3, read, keys };
}
