// Makes an older version the current one, by copying it.

import { s3Path, uriEncode } from "./encode.ts";
import { ApiError, parseError } from "./errors.ts";
import { s3 } from "./request.ts";
import { s3Xml } from "./s3.ts";
import { parseXml } from "./xml.ts";

/** CopyObject keeps metadata and tags, but takes these from the request. */
const NOT_COPIED = [
  "x-amz-server-side-encryption",
  "x-amz-server-side-encryption-aws-kms-key-id",
  "x-amz-server-side-encryption-bucket-key-enabled",
  "x-amz-storage-class",
];

/** Whether the request was rejected and had no effect. */
const isRejection = (error: unknown): boolean => error instanceof ApiError && !error.isRetryable;

/** The version's ACL as request headers; none if it is private. */
async function grantsOf(bucket: string, key: string, versionId: string): Promise<Record<string, string>> {
  const acl = await s3Xml({ bucket, key, query: { acl: "", versionId } });
  const grants = acl.child("AccessControlList").children("Grant");
  const owner = acl.child("Owner").text("ID");
  const headers: Record<string, string> = {};
  if (grants.every((grant) => grant.child("Grantee").text("ID") === owner)) return headers;
  for (const grant of grants) {
    const name = `x-amz-grant-${grant.text("Permission").toLowerCase().replace("_", "-")}`;
    const uri = grant.child("Grantee").text("URI");
    const grantee = uri ? `uri="${uri}"` : `id="${grant.child("Grantee").text("ID")}"`;
    headers[name] = headers[name] ? `${headers[name]}, ${grantee}` : grantee;
  }
  return headers;
}

/** If the ACL cannot be read or set, the new version is private. If its encryption cannot be kept, the restore fails. */
export async function restore(bucket: string, key: string, versionId: string): Promise<{ hasAcl: boolean }> {
  const source = await s3({ method: "HEAD", bucket, key, query: { versionId } }).catch((error: unknown) => {
    if (!(error instanceof ApiError && error.status === 400)) throw error;
    const message = "This version cannot be read here. If it uses SSE-C, restore it with a client that has its key.";
    throw new ApiError(error.code, message, error.status);
  });
  const headers = {
    ...Object.fromEntries([...source.headers].filter(([name]) => NOT_COPIED.includes(name))),
    "x-amz-copy-source": `${s3Path(bucket, key)}?versionId=${uriEncode(versionId)}`,
  };
  const copy = async (grants: Record<string, string>) => {
    const text = await (await s3({ method: "PUT", bucket, key, headers: { ...headers, ...grants } })).text();
    // A slow copy returns 200 before it completes, so the body may hold an error.
    if (parseXml(text).name === "Error") throw parseError(500, text);
  };
  try {
    await copy(await grantsOf(bucket, key, versionId));
    return { hasAcl: true };
  } catch (error) {
    if (!isRejection(error)) throw error;
    await copy({});
    return { hasAcl: false };
  }
}
