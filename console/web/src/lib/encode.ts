// Text as URLs, signatures and XML want it.
import { bytesToHex, utf8ToBytes } from "@noble/hashes/utils.js";

export { bytesToHex as hex, utf8ToBytes as utf8 };

/** Percent-encodes all but letters, digits and `-._~`, as signatures want it. */
export function uriEncode(text: string): string {
  return encodeURIComponent(text.toWellFormed()).replace(
    /[!'()*]/g,
    (char) => `%${char.charCodeAt(0).toString(16).toUpperCase()}`,
  );
}

/** The path of a bucket, or of an object in it. */
export function s3Path(bucket?: string, key?: string): string {
  if (!bucket) return "/";
  return key === undefined ? `/${bucket}` : `/${bucket}/${key.split("/").map(uriEncode).join("/")}`;
}

/** Browsers take parts of a path that are `.` or `..` out of it, however they are encoded: they cannot ask for such keys. */
export function isAddressable(key: string): boolean {
  return !key.split("/").some((part) => part === "." || part === "..");
}

/** What a listing with `encoding-type=url` says: a plus is a space there. */
export function decodeListingKey(text: string): string {
  return decodeURIComponent(text.replaceAll("+", "%20"));
}

export function base64(bytes: Uint8Array): string {
  let text = "";
  for (const byte of bytes) text += String.fromCharCode(byte);
  return btoa(text);
}

const ENTITIES: Record<string, string> = { "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#39;" };

/** For XML and HTML, in text and in quoted attributes. */
export function escapeXml(text: string): string {
  return text.replace(/[&<>"']/g, (char) => ENTITIES[char] ?? char).replaceAll("\r", "&#13;");
}

/** What bucket names are made of, in their order. */
const BUCKET_NAME_CHARS = "-.0123456789abcdefghijklmnopqrstuvwxyz";
const BUCKET_NAME_MAX = 63;

/** The greatest name that a bucket could have before this one. Two dots in a row are in none. */
export function precedingBucketName(name: string): string {
  const [start, last] = [name.slice(0, -1), name.slice(-1)];
  const lower = BUCKET_NAME_CHARS[BUCKET_NAME_CHARS.indexOf(last) - 1] ?? "-";
  const letter = lower === "." && start.endsWith(".") ? "-" : lower;
  return `${start}${letter}`.padEnd(BUCKET_NAME_MAX, "z");
}
