// Server-side copies: copying and moving objects, and restoring an older version.

import { forEachConcurrently } from "./concurrency.ts";
import { s3Path, uriEncode } from "./encode.ts";
import { ApiError, parseError } from "./errors.ts";
import { formatBytes, pluralize } from "./format.ts";
import { s3 } from "./request.ts";
import { KEYS_PER_REQUEST_MAX, type ListingEntry, listObjects, listUpTo, s3Xml } from "./s3.ts";
import { parseXml } from "./xml.ts";

/** CopyObject does not copy these headers from the source object, so the request must repeat them. */
const HEADERS_TO_RESEND = [
  "x-amz-server-side-encryption",
  "x-amz-server-side-encryption-aws-kms-key-id",
  "x-amz-server-side-encryption-bucket-key-enabled",
  "x-amz-storage-class",
];

/** S3's limit for CopyObject. */
const COPY_BYTES_MAX = 5 * 2 ** 30;
/** Maximum number of objects in one copy or move. Larger jobs should not depend on a browser tab staying open. */
const OBJECTS_MAX = 10_000;

/** Whether the request was rejected and had no effect. */
const isRejection = (error: unknown): boolean => error instanceof ApiError && !error.isRetryable;

/** The version's ACL as `x-amz-grant-*` request headers. Empty if the version is private. */
async function getGrantHeaders(bucket: string, key: string, versionId: string): Promise<Record<string, string>> {
  const acl = await s3Xml({ bucket, key, query: { acl: "", versionId } });
  const grants = acl.child("AccessControlList").children("Grant");
  const ownerId = acl.child("Owner").text("ID");
  const headers: Record<string, string> = {};
  if (grants.every((grant) => grant.child("Grantee").text("ID") === ownerId)) return headers;
  for (const grant of grants) {
    const name = `x-amz-grant-${grant.text("Permission").toLowerCase().replace("_", "-")}`;
    const uri = grant.child("Grantee").text("URI");
    const grantee = uri ? `uri="${uri}"` : `id="${grant.child("Grantee").text("ID")}"`;
    headers[name] = headers[name] ? `${headers[name]}, ${grantee}` : grantee;
  }
  return headers;
}

/**
 * Returns CopyObject headers that preserve the encryption and storage class. They also make the copy fail if the
 * source's ETag changes.
 */
async function getCopyHeaders(bucket: string, key: string, versionId?: string): Promise<Record<string, string>> {
  const source = await s3({ method: "HEAD", bucket, key, query: { versionId } }).catch((error: unknown) => {
    if (!(error instanceof ApiError && error.status === 400 && error.code === "400")) throw error;
    const message = "The console cannot read this object. If it uses SSE-C, copy it with a client that has its key.";
    throw new ApiError(error.code, message, error.status);
  });
  return {
    ...Object.fromEntries([...source.headers].filter(([name]) => HEADERS_TO_RESEND.includes(name))),
    "x-amz-copy-source": s3Path(bucket, key) + (versionId ? `?versionId=${uriEncode(versionId)}` : ""),
    "x-amz-copy-source-if-match": source.headers.get("etag") ?? "",
  };
}

async function copyObject(bucket: string, key: string, headers: Record<string, string>): Promise<void> {
  const text = await (await s3({ method: "PUT", bucket, key, headers })).text();
  // A slow copy returns 200 before it completes, so the body may hold an error.
  if (parseXml(text).name === "Error") throw parseError(500, text);
}

/**
 * Copies an old version to make it current. If the ACL cannot be read or set, the new version is private. If the old
 * version's encryption cannot be preserved, the restore fails.
 */
export async function restoreVersion(
  bucket: string,
  key: string,
  versionId: string,
): Promise<{ isAclRestored: boolean }> {
  const headers = await getCopyHeaders(bucket, key, versionId);
  try {
    await copyObject(bucket, key, { ...headers, ...(await getGrantHeaders(bucket, key, versionId)) });
    return { isAclRestored: true };
  } catch (error) {
    if (!isRejection(error)) throw error;
    await copyObject(bucket, key, headers);
    return { isAclRestored: false };
  }
}

export interface CopyPlan {
  sourceBucket: string;
  destinationBucket: string;
  objects: { source: string; destination: string }[];
}

/** Lists the objects to copy, including those in folders, and checks the limits on their number and size. */
export async function planCopy(
  sourceBucket: string,
  entries: ListingEntry[],
  destinationBucket: string,
  toDestinationKey: (key: string) => string,
): Promise<CopyPlan> {
  const invalidCopyError = (message: string) => new ApiError("InvalidCopy", message, 400);
  const files = entries.filter(({ isFolder }) => !isFolder);
  for (const { key: prefix } of entries.filter(({ isFolder }) => isFolder)) {
    const load = (token?: string) =>
      listObjects({ bucket: sourceBucket, prefix, token, recursive: true, limit: KEYS_PER_REQUEST_MAX });
    const { items, next } = await listUpTo(load, OBJECTS_MAX);
    files.push(...items);
    if (next || files.length > OBJECTS_MAX) {
      throw invalidCopyError(
        `The console copies at most ${pluralize(OBJECTS_MAX, "object")} at once. Use aws s3 sync for more.`,
      );
    }
  }
  const oversized = files.find(({ bytes }) => bytes > COPY_BYTES_MAX);
  if (oversized)
    throw invalidCopyError(`${oversized.key} is larger than ${formatBytes(COPY_BYTES_MAX)}. Use aws s3 cp for it.`);
  const objects = files.map(({ key }) => ({ source: key, destination: toDestinationKey(key) }));
  const sources = new Set(files.map(({ key }) => key));
  if (sourceBucket === destinationBucket && objects.some(({ destination }) => sources.has(destination))) {
    throw invalidCopyError("The destination overlaps the source. Choose another folder or name.");
  }
  return { sourceBucket, destinationBucket, objects };
}

/**
 * Runs a copy or a move, and stops at the first error. Overwrites only `replaceableKeys`. A move deletes each source
 * object after copying it, unless the object has changed in the meantime.
 */
export async function runCopy(
  { sourceBucket, destinationBucket, objects }: CopyPlan,
  { isMove, replaceableKeys, signal }: { isMove: boolean; replaceableKeys: Set<string>; signal: AbortSignal },
  onObjectDone: () => void,
): Promise<void> {
  await forEachConcurrently(objects, async ({ source, destination }) => {
    signal.throwIfAborted();
    try {
      const headers = await getCopyHeaders(sourceBucket, source);
      if (!replaceableKeys.has(destination)) headers["if-none-match"] = "*";
      await copyObject(destinationBucket, destination, headers);
      const ifUnchangedHeaders = { "if-match": headers["x-amz-copy-source-if-match"] ?? "" };
      if (isMove) await s3({ method: "DELETE", bucket: sourceBucket, key: source, headers: ifUnchangedHeaders });
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      const reason = error.isPreconditionFailed
        ? "the destination already exists, or the source object has just changed."
        : error.message;
      throw new ApiError(error.code, `Stopped at ${source}: ${reason}`, error.status);
    }
    onObjectDone();
  });
}
