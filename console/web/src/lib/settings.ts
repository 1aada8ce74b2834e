// S3 requests for bucket settings.

import { xmlGroup, xmlText } from "./encode.ts";
import { ApiError } from "./errors.ts";
import { s3 } from "./request.ts";
import { putXml, s3Xml } from "./s3.ts";
import { XmlNode } from "./xml.ts";

/** Error codes that mean that a setting is absent. */
const NOT_CONFIGURED_CODES = [
  "NoSuchBucketPolicy",
  "NoSuchPublicAccessBlockConfiguration",
  "ObjectLockConfigurationNotFoundError",
  "ServerSideEncryptionConfigurationNotFoundError",
  "NoSuchLifecycleConfiguration",
  "NoSuchCORSConfiguration",
];

async function withDefault<T>(fallback: T, request: Promise<T>): Promise<T> {
  return request.catch((error: unknown) => {
    if (error instanceof ApiError && NOT_CONFIGURED_CODES.includes(error.code)) return fallback;
    throw error;
  });
}

/** Reads a subresource of a bucket; an empty node if it is not configured. */
export const getSetting = (bucket: string, subresource: string): Promise<XmlNode> =>
  withDefault(new XmlNode(undefined), s3Xml({ bucket, query: { [subresource]: "" } }));

export type Versioning = "Enabled" | "Suspended" | "";

export async function getVersioning(bucket: string): Promise<Versioning> {
  return (await s3Xml({ bucket, query: { versioning: "" } })).text("Status") as Versioning;
}

export async function setVersioning(bucket: string, status: Versioning): Promise<void> {
  const body = `<VersioningConfiguration><Status>${status}</Status></VersioningConfiguration>`;
  await putXml({ bucket, query: { versioning: "" } }, body);
}

/** The bucket policy, pretty-printed; empty if there is none. */
export async function getPolicy(bucket: string): Promise<string> {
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
export async function isPublicAccessBlocked(bucket: string): Promise<boolean> {
  return (await getSetting(bucket, "publicAccessBlock")).children().some((rule) => rule.text() === "true");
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

export interface Encryption {
  /** Empty if the bucket has no default encryption. */
  algorithm: string;
  keyId: string;
  usesBucketKey: boolean;
  blocksCustomerKeys: boolean;
}

export async function getEncryption(bucket: string): Promise<Encryption> {
  const rule = (await getSetting(bucket, "encryption")).child("Rule");
  const defaultEncryption = rule.child("ApplyServerSideEncryptionByDefault");
  return {
    algorithm: defaultEncryption.text("SSEAlgorithm"),
    keyId: defaultEncryption.text("KMSMasterKeyID"),
    usesBucketKey: rule.text("BucketKeyEnabled") === "true",
    blocksCustomerKeys: rule.child("BlockedEncryptionTypes").text("EncryptionType") === "SSE-C",
  };
}

export async function setEncryption(bucket: string, encryption: Encryption): Promise<void> {
  const { algorithm, keyId, usesBucketKey, blocksCustomerKeys } = encryption;
  const query = { encryption: "" };
  if (!algorithm) {
    await s3({ method: "DELETE", bucket, query });
    return;
  }
  const isKms = algorithm === "aws:kms";
  const rule = xmlGroup(
    "Rule",
    xmlGroup(
      "ApplyServerSideEncryptionByDefault",
      xmlText("SSEAlgorithm", algorithm),
      xmlText("KMSMasterKeyID", isKms ? keyId.trim() : ""),
    ),
    xmlText("BucketKeyEnabled", String(isKms && usesBucketKey)),
    xmlGroup("BlockedEncryptionTypes", xmlText("EncryptionType", blocksCustomerKeys ? "SSE-C" : "")),
  );
  await putXml({ bucket, query }, xmlGroup("ServerSideEncryptionConfiguration", rule));
}

export interface ObjectLock {
  isEnabled: boolean;
  /** Empty if there is no default retention. */
  mode: string;
  period: string;
  /** `Days` or `Years`. */
  unit: string;
}

export async function getObjectLock(bucket: string): Promise<ObjectLock> {
  const lock = await getSetting(bucket, "object-lock");
  const retention = lock.child("Rule").child("DefaultRetention");
  const unit = retention.text("Years") ? "Years" : "Days";
  return {
    isEnabled: lock.text("ObjectLockEnabled") === "Enabled",
    mode: retention.text("Mode"),
    period: retention.text(unit),
    unit,
  };
}

/** Sets the default retention. This also enables object lock, which cannot be undone. */
export async function setObjectLock(bucket: string, { mode, period, unit }: ObjectLock): Promise<void> {
  const rule = mode && xmlGroup("Rule", xmlGroup("DefaultRetention", xmlText("Mode", mode), xmlText(unit, period)));
  const body = xmlGroup("ObjectLockConfiguration", xmlText("ObjectLockEnabled", "Enabled"), rule);
  await putXml({ bucket, query: { "object-lock": "" } }, body);
}

export async function createBucket(name: string): Promise<void> {
  await s3({ method: "PUT", bucket: name });
}

export async function deleteBucket(name: string): Promise<void> {
  await s3({ method: "DELETE", bucket: name });
}
