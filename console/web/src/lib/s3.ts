// Buckets, and what is in them.

import { sha256 } from "@noble/hashes/sha2.js";
import { s3 } from "./call.ts";
import { base64, decoded, escaped, isReachable, utf8 } from "./encode.ts";
import { Refusal } from "./refusal.ts";
import { parsed, type Tree } from "./xml.ts";

export interface Bucket {
  name: string;
  created: Date;
}

/** A part of a list, and where the next one begins. */
export interface Page<T> {
  items: T[];
  next?: string | undefined;
}

/** A folder, an object, or a version of one. */
export interface Entry {
  key: string;
  isFolder: boolean;
  bytes: number;
  modified?: Date | undefined;
  /** In lists of versions. */
  version?: string | undefined;
  isLatest?: boolean;
  isMarker?: boolean;
}

export const PAGE = 200;
/** Most keys of a multi-delete, and of a listing. */
export const KEYS_MAX = 1000;

export async function xml(call: Parameters<typeof s3>[0]): Promise<Tree> {
  return parsed(await (await s3(call)).text());
}

export async function buckets(prefix: string, token: string | undefined): Promise<Page<Bucket>> {
  const query = { "max-buckets": String(PAGE), prefix: prefix || undefined, "continuation-token": token };
  const answer = await xml({ query });
  const found = answer.child("Buckets").children("Bucket");
  const items = found.map((one) => ({ name: one.text("Name"), created: new Date(one.text("CreationDate")) }));
  return { items, next: answer.text("ContinuationToken") || undefined };
}

const date = (of: Tree): Date | undefined => {
  const text = of.text("LastModified");
  return text ? new Date(text) : undefined;
};

const folders = (answer: Tree): Entry[] =>
  answer.children("CommonPrefixes").map((one) => ({ key: decoded(one.text("Prefix")), isFolder: true, bytes: 0 }));

const byKey = (a: Entry, b: Entry): number => (a.key < b.key ? -1 : a.key > b.key ? 1 : 0);

export interface Wanted {
  bucket: string;
  prefix: string;
  /** Where the list goes on. */
  token?: string | undefined;
  /** With what lies in folders below, too. */
  isDeep?: boolean;
  most?: number;
  signal?: AbortSignal;
}

export async function objects(wanted: Wanted): Promise<Page<Entry>> {
  const query = {
    "list-type": "2",
    "encoding-type": "url",
    prefix: wanted.prefix || undefined,
    delimiter: wanted.isDeep ? undefined : "/",
    "max-keys": String(wanted.most ?? PAGE),
    "continuation-token": wanted.token,
  };
  const answer = await xml({ bucket: wanted.bucket, query, ...(wanted.signal && { signal: wanted.signal }) });
  const files = answer.children("Contents").map((one) => ({
    key: decoded(one.text("Key")),
    isFolder: false,
    bytes: Number(one.text("Size")),
    modified: date(one),
  }));
  return { items: [...folders(answer), ...files].sort(byKey), next: answer.text("NextContinuationToken") || undefined };
}

/** Where a list of versions goes on: a key, and a version of it. */
export async function versions(wanted: Wanted): Promise<Page<Entry>> {
  const [key, version] = wanted.token ? (JSON.parse(wanted.token) as [string, string]) : [];
  const query = {
    versions: "",
    "encoding-type": "url",
    prefix: wanted.prefix || undefined,
    delimiter: wanted.isDeep ? undefined : "/",
    "max-keys": String(wanted.most ?? PAGE),
    "key-marker": key || undefined,
    "version-id-marker": version || undefined,
  };
  const answer = await xml({ bucket: wanted.bucket, query });
  const found = answer.children().filter((one) => one.name === "Version" || one.name === "DeleteMarker");
  const items = found.map((one) => ({
    key: decoded(one.text("Key")),
    isFolder: false,
    bytes: Number(one.text("Size") || 0),
    modified: date(one),
    version: one.text("VersionId"),
    isLatest: one.text("IsLatest") === "true",
    isMarker: one.name === "DeleteMarker",
  }));
  const next = [decoded(answer.text("NextKeyMarker")), answer.text("NextVersionIdMarker")];
  const isCut = answer.text("IsTruncated") === "true";
  return { items: [...folders(answer), ...items].sort(byKey), next: isCut ? JSON.stringify(next) : undefined };
}

/** What is known of an object without its bytes. */
export interface About {
  bytes: number;
  type: string;
  modified: string;
  etag: string;
  version?: string | undefined;
  /** What users and clients added. */
  more: [string, string][];
}

const OF_USER =
  /^(x-amz-meta-|x-amz-server-side-|x-amz-storage-|x-amz-object-lock-|x-amz-expiration|cache-control|content-(encoding|language|disposition))/;

export async function about(bucket: string, key: string, version?: string): Promise<About> {
  const { headers } = await s3({ method: "HEAD", bucket, key, query: { versionId: version } });
  return {
    bytes: Number(headers.get("content-length") ?? 0),
    type: headers.get("content-type") ?? "",
    modified: headers.get("last-modified") ?? "",
    etag: (headers.get("etag") ?? "").replaceAll('"', ""),
    version: headers.get("x-amz-version-id") ?? undefined,
    more: [...headers].filter(([name]) => OF_USER.test(name)),
  };
}

/** The first bytes of an object. */
export async function beginning(bucket: string, key: string, bytes: number, version?: string): Promise<Uint8Array> {
  const headers = { range: `bytes=0-${bytes - 1}` };
  const answer = await s3({ bucket, key, query: { versionId: version }, headers });
  return new Uint8Array(await answer.arrayBuffer());
}

/** Control characters cannot stand in XML 1.0. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what is looked for
const isWritable = (key: string): boolean => !/[\u0000-\u0008\u000b\u000c\u000e-\u001f\ufffe\uffff]/.test(key);

/** Deletes up to `KEYS_MAX` objects, or versions of them. */
export async function remove(bucket: string, entries: Pick<Entry, "key" | "version">[]): Promise<void> {
  const alone = entries.filter(({ key }) => !isWritable(key) && isReachable(key));
  for (const { key, version } of alone) await s3({ method: "DELETE", bucket, key, query: { versionId: version } });
  const together = entries.filter((entry) => !alone.includes(entry));
  if (!together.length) return;
  const named = together.map(({ key, version }) => {
    const id = version ? `<VersionId>${escaped(version)}</VersionId>` : "";
    return `<Object><Key>${escaped(key)}</Key>${id}</Object>`;
  });
  const body = `<Delete xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Quiet>true</Quiet>${named.join("")}</Delete>`;
  const headers = { "content-type": "application/xml", "x-amz-checksum-sha256": base64(sha256(utf8(body))) };
  const answer = await xml({ method: "POST", bucket, query: { delete: "" }, headers, body });
  const errors = answer.children("Error");
  const first = errors[0];
  if (first) {
    const others = errors.length > 1 ? ` ${errors.length - 1} more could not be deleted.` : "";
    throw new Refusal(first.text("Code"), `${first.text("Key")}: ${first.text("Message")}.${others}`, 403);
  }
}

/** Deletes all that lies below a prefix, and says how much is gone. */
export async function removeFolder(bucket: string, prefix: string, told: (gone: number) => void): Promise<void> {
  let gone = 0;
  for (;;) {
    const { items, next } = await objects({ bucket, prefix, isDeep: true, most: KEYS_MAX });
    if (items.length) await remove(bucket, items);
    gone += items.length;
    told(gone);
    if (!next) return;
  }
}

export async function tags(bucket: string, key?: string, versionId?: string): Promise<[string, string][]> {
  try {
    const answer = await xml({ bucket, ...(key !== undefined && { key }), query: { tagging: "", versionId } });
    const found = answer.child("TagSet").children("Tag");
    return found.map((tag) => [tag.text("Key"), tag.text("Value")]);
  } catch (error) {
    if (error instanceof Refusal && error.code === "NoSuchTagSet") return [];
    throw error;
  }
}

export async function setTags(
  bucket: string,
  key: string | undefined,
  all: [string, string][],
  versionId?: string,
): Promise<void> {
  const target = { bucket, ...(key !== undefined && { key }), query: { tagging: "", ...(versionId && { versionId }) } };
  if (!all.length) {
    await s3({ ...target, method: "DELETE" });
    return;
  }
  const set = all.map(([name, value]) => `<Tag><Key>${escaped(name)}</Key><Value>${escaped(value)}</Value></Tag>`);
  await put(target, `<Tagging><TagSet>${set.join("")}</TagSet></Tagging>`);
}

/** A document of a bucket or object; those in XML need a checksum. */
export async function put(target: { bucket: string; key?: string; query: Record<string, string> }, body: string) {
  const headers = { "content-type": "application/xml", "x-amz-checksum-sha256": base64(sha256(utf8(body))) };
  await s3({ ...target, method: "PUT", headers, body });
}
