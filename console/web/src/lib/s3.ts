// S3 requests for buckets, objects and tags.

import { sha256 } from "@noble/hashes/sha2.js";
import { base64, decodeListingKey, escapeXml, isAddressable, utf8 } from "./encode.ts";
import { ApiError } from "./errors.ts";
import { type ApiRequest, s3 } from "./request.ts";
import { parseXml, type XmlNode } from "./xml.ts";

/** One page of a listing, with the continuation token for the next page. */
export interface Page<T> {
  items: T[];
  next?: string | undefined;
}

/** A folder, an object, or an object version. */
export interface ListingEntry {
  key: string;
  isFolder: boolean;
  bytes: number;
  modified?: Date | undefined;
  /** Set only in listings of versions. */
  versionId?: string | undefined;
  isLatest?: boolean;
  isDeleteMarker?: boolean;
}

export const PAGE_SIZE = 200;
/** S3's limit on the keys in a DeleteObjects request or in a page of a listing. */
export const KEYS_PER_REQUEST_MAX = 1000;

export async function s3Xml(request: ApiRequest): Promise<XmlNode> {
  return parseXml(await (await s3(request)).text());
}

const lastModified = (node: XmlNode): Date | undefined => {
  const text = node.text("LastModified");
  return text ? new Date(text) : undefined;
};

const commonPrefixes = (response: XmlNode): ListingEntry[] =>
  response
    .children("CommonPrefixes")
    .map((node) => ({ key: decodeListingKey(node.text("Prefix")), isFolder: true, bytes: 0 }));

const byKey = (a: ListingEntry, b: ListingEntry): number => (a.key < b.key ? -1 : a.key > b.key ? 1 : 0);

export interface ListOptions {
  bucket: string;
  prefix: string;
  /** The continuation token. */
  token?: string | undefined;
  /** Whether to include the objects in subfolders. */
  recursive?: boolean;
  limit?: number;
  signal?: AbortSignal;
}

export async function listObjects(options: ListOptions): Promise<Page<ListingEntry>> {
  const query = {
    "list-type": "2",
    "encoding-type": "url",
    prefix: options.prefix,
    delimiter: options.recursive ? undefined : "/",
    "max-keys": String(options.limit ?? PAGE_SIZE),
    "continuation-token": options.token,
  };
  const response = await s3Xml({ bucket: options.bucket, query, ...(options.signal && { signal: options.signal }) });
  const files = response.children("Contents").map((node) => ({
    key: decodeListingKey(node.text("Key")),
    isFolder: false,
    bytes: Number(node.text("Size")),
    modified: lastModified(node),
  }));
  return {
    items: [...commonPrefixes(response), ...files].sort(byKey),
    next: response.text("NextContinuationToken") || undefined,
  };
}

/** Lists object versions. The continuation token is a JSON array of the key marker and the version id marker. */
export async function listVersions(options: ListOptions): Promise<Page<ListingEntry>> {
  const [keyMarker, versionIdMarker] = options.token ? (JSON.parse(options.token) as [string, string]) : [];
  const query = {
    versions: "",
    "encoding-type": "url",
    prefix: options.prefix,
    delimiter: options.recursive ? undefined : "/",
    "max-keys": String(options.limit ?? PAGE_SIZE),
    "key-marker": keyMarker || undefined,
    "version-id-marker": versionIdMarker || undefined,
  };
  const response = await s3Xml({ bucket: options.bucket, query });
  const nodes = response.children().filter((node) => node.name === "Version" || node.name === "DeleteMarker");
  const items = nodes.map((node) => ({
    key: decodeListingKey(node.text("Key")),
    isFolder: false,
    bytes: Number(node.text("Size") || 0),
    modified: lastModified(node),
    versionId: node.text("VersionId"),
    isLatest: node.text("IsLatest") === "true",
    isDeleteMarker: node.name === "DeleteMarker",
  }));
  const nextMarkers = [decodeListingKey(response.text("NextKeyMarker")), response.text("NextVersionIdMarker")];
  const isTruncated = response.text("IsTruncated") === "true";
  return {
    items: [...commonPrefixes(response), ...items].sort(byKey),
    next: isTruncated ? JSON.stringify(nextMarkers) : undefined,
  };
}

/** Loads pages until there are at least `limit` items or the listing ends. `next` is set if more items remain. */
export async function listUpTo<T>(
  load: (token: string | undefined) => Promise<Page<T>>,
  limit: number,
): Promise<Page<T>> {
  const items: T[] = [];
  let next: string | undefined;
  do {
    const page = await load(next);
    items.push(...page.items);
    next = page.next;
  } while (next && items.length < limit);
  return { items, next };
}

export interface ObjectInfo {
  bytes: number;
  contentType: string;
  modified: string;
  etag: string;
  versionId?: string | undefined;
  /** User metadata, and other response headers worth displaying. */
  headers: [string, string][];
}

const DISPLAYED_HEADERS =
  /^(x-amz-meta-|x-amz-server-side-|x-amz-storage-|x-amz-object-lock-|x-amz-expiration|cache-control|content-(encoding|language|disposition))/;

export async function headObject(bucket: string, key: string, versionId?: string): Promise<ObjectInfo> {
  const { headers } = await s3({ method: "HEAD", bucket, key, query: { versionId } });
  return {
    bytes: Number(headers.get("content-length") ?? 0),
    contentType: headers.get("content-type") ?? "",
    modified: headers.get("last-modified") ?? "",
    etag: (headers.get("etag") ?? "").replaceAll('"', ""),
    versionId: headers.get("x-amz-version-id") ?? undefined,
    headers: [...headers].filter(([name]) => DISPLAYED_HEADERS.test(name)),
  };
}

export async function readFirstBytes(
  bucket: string,
  key: string,
  byteCount: number,
  versionId?: string,
): Promise<Uint8Array> {
  const headers = { range: `bytes=0-${byteCount - 1}` };
  const response = await s3({ bucket, key, query: { versionId }, headers });
  return new Uint8Array(await response.arrayBuffer());
}

/** XML 1.0 cannot represent most control characters. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: the pattern has to match them
const isXmlSafe = (key: string): boolean => !/[\u0000-\u0008\u000b\u000c\u000e-\u001f\ufffe\uffff]/.test(key);

/** Deletes up to `KEYS_PER_REQUEST_MAX` objects or versions. */
export async function deleteObjects(bucket: string, entries: Pick<ListingEntry, "key" | "versionId">[]): Promise<void> {
  const xmlUnsafeEntries = entries.filter(({ key }) => !isXmlSafe(key) && isAddressable(key));
  for (const { key, versionId } of xmlUnsafeEntries) await s3({ method: "DELETE", bucket, key, query: { versionId } });
  const batch = entries.filter((entry) => !xmlUnsafeEntries.includes(entry));
  if (!batch.length) return;
  const elements = batch.map(({ key, versionId }) => {
    const versionElement = versionId ? `<VersionId>${escapeXml(versionId)}</VersionId>` : "";
    return `<Object><Key>${escapeXml(key)}</Key>${versionElement}</Object>`;
  });
  const body = `<Delete xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Quiet>true</Quiet>${elements.join("")}</Delete>`;
  const headers = { "content-type": "application/xml", "x-amz-checksum-sha256": base64(sha256(utf8(body))) };
  const response = await s3Xml({ method: "POST", bucket, query: { delete: "" }, headers, body });
  const errors = response.children("Error");
  const firstError = errors[0];
  if (firstError) {
    const otherErrorsNote = errors.length > 1 ? ` ${errors.length - 1} more could not be deleted.` : "";
    throw new ApiError(
      firstError.text("Code"),
      `${firstError.text("Key")}: ${firstError.text("Message")}.${otherErrorsNote}`,
      403,
    );
  }
}

/** Deletes all objects under a prefix. Calls `onProgress` with the number deleted so far. */
export async function deletePrefix(
  bucket: string,
  prefix: string,
  onProgress: (deletedCount: number) => void,
): Promise<void> {
  let deletedCount = 0;
  for (;;) {
    const { items, next } = await listObjects({ bucket, prefix, recursive: true, limit: KEYS_PER_REQUEST_MAX });
    if (items.length) await deleteObjects(bucket, items);
    deletedCount += items.length;
    onProgress(deletedCount);
    if (!next) return;
  }
}

export async function getTags(bucket: string, key?: string, versionId?: string): Promise<[string, string][]> {
  try {
    const response = await s3Xml({ bucket, ...(key !== undefined && { key }), query: { tagging: "", versionId } });
    const nodes = response.child("TagSet").children("Tag");
    return nodes.map((tag) => [tag.text("Key"), tag.text("Value")]);
  } catch (error) {
    if (error instanceof ApiError && error.code === "NoSuchTagSet") return [];
    throw error;
  }
}

export async function putTags(
  bucket: string,
  key: string | undefined,
  tags: [string, string][],
  versionId?: string,
): Promise<void> {
  const resource = {
    bucket,
    ...(key !== undefined && { key }),
    query: { tagging: "", ...(versionId && { versionId }) },
  };
  if (!tags.length) {
    await s3({ ...resource, method: "DELETE" });
    return;
  }
  const tagElements = tags.map(
    ([name, value]) => `<Tag><Key>${escapeXml(name)}</Key><Value>${escapeXml(value)}</Value></Tag>`,
  );
  await putXml(resource, `<Tagging><TagSet>${tagElements.join("")}</TagSet></Tagging>`);
}

/** Writes an XML subresource of a bucket or an object. S3 requires a checksum on such requests. */
export async function putXml(
  resource: { bucket: string; key?: string; query: Record<string, string> },
  body: string,
  extraHeaders: Record<string, string> = {},
) {
  const headers = {
    ...extraHeaders,
    "content-type": "application/xml",
    "x-amz-checksum-sha256": base64(sha256(utf8(body))),
  };
  await s3({ ...resource, method: "PUT", headers, body });
}
