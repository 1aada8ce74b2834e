// Presigned URLs, with which the browser test prepares and inspects objects.
import { createHash, createHmac } from "node:crypto";
import { KEYS } from "./cluster.mjs";

/** `path` may have a query, and must need no encoding. */
export function presign(origin, method, path, headers) {
  const url = new URL(path, origin);
  const date = new Date().toISOString().replace(/[-:]|\.\d+/g, "");
  const scope = [date.slice(0, 8), "us-east-1", "s3", "aws4_request"];
  const signed = Object.entries({ ...headers, host: url.host }).sort(([a], [b]) => (a < b ? -1 : 1));
  const names = signed.map(([name]) => name).join(";");
  const query = url.searchParams;
  query.set("X-Amz-Algorithm", "AWS4-HMAC-SHA256");
  query.set("X-Amz-Credential", [KEYS.access, ...scope].join("/"));
  query.set("X-Amz-Date", date);
  query.set("X-Amz-Expires", "600");
  query.set("X-Amz-SignedHeaders", names);
  query.sort();
  const lines = signed.map(([name, value]) => `${name}:${value}\n`).join("");
  const request = [method, url.pathname, query, lines, names, "UNSIGNED-PAYLOAD"].join("\n");
  const text = ["AWS4-HMAC-SHA256", date, scope.join("/"), createHash("sha256").update(request).digest("hex")];
  const hmac = (key, data) => createHmac("sha256", key).update(data).digest();
  query.set("X-Amz-Signature", [...scope, text.join("\n")].reduce(hmac, `AWS4${KEYS.secret}`).toString("hex"));
  return url;
}
