// S3 requests for bucket settings.

import { ApiError } from "./errors.ts";
import { s3 } from "./request.ts";
import { putXml, s3Xml } from "./s3.ts";

/** Error codes that mean that a setting is absent. */
const NOT_CONFIGURED = [
  "NoSuchBucketPolicy",
  "NoSuchPublicAccessBlockConfiguration",
  "ObjectLockConfigurationNotFoundError",
];

async function withDefault<T>(fallback: T, request: Promise<T>): Promise<T> {
  return request.catch((error: unknown) => {
    if (error instanceof ApiError && NOT_CONFIGURED.includes(error.code)) return fallback;
    throw error;
  });
}

export type Versioning = "Enabled" | "Suspended" | "";

export async function versioning(bucket: string): Promise<Versioning> {
  return (await s3Xml({ bucket, query: { versioning: "" } })).text("Status") as Versioning;
}

export async function setVersioning(bucket: string, status: Versioning): Promise<void> {
  const body = `<VersioningConfiguration><Status>${status}</Status></VersioningConfiguration>`;
  await putXml({ bucket, query: { versioning: "" } }, body);
}

/** The bucket policy, pretty-printed; empty if there is none. */
export async function policy(bucket: string): Promise<string> {
  const text = await withDefault(
    "",
    s3({ bucket, query: { policy: "" } }).then((response) => response.text()),
  );
  return text && JSON.stringify(JSON.parse(text), null, 2);
}

export async function setPolicy(bucket: string, text: string): Promise<void> {
  if (!text.trim()) {
    await s3({ method: "DELETE", bucket, query: { policy: "" } });
    return;
  }
  const headers = { "content-type": "application/json" };
  await s3({ method: "PUT", bucket, query: { policy: "" }, headers, body: text });
}

/** Whether any Block Public Access setting is enabled. */
export async function isBlocked(bucket: string): Promise<boolean> {
  const request = s3Xml({ bucket, query: { publicAccessBlock: "" } }).then((response) =>
    response.children().some((rule) => rule.text() === "true"),
  );
  return withDefault(false, request);
}

export async function setPublicAccessBlock(bucket: string, isBlocked: boolean): Promise<void> {
  const query = { publicAccessBlock: "" };
  if (!isBlocked) {
    await s3({ method: "DELETE", bucket, query });
    return;
  }
  const rules = ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];
  const elements = rules.map((rule) => `<${rule}>true</${rule}>`).join("");
  await putXml({ bucket, query }, `<PublicAccessBlockConfiguration>${elements}</PublicAccessBlockConfiguration>`);
}

export async function createBucket(name: string): Promise<void> {
  await s3({ method: "PUT", bucket: name });
}

export async function deleteBucket(name: string): Promise<void> {
  await s3({ method: "DELETE", bucket: name });
}
