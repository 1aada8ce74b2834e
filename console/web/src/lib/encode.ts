// Encoding helpers for URLs, signatures and XML.
import { bytesToHex, utf8ToBytes } from "@noble/hashes/utils.js";

export { bytesToHex as hex, utf8ToBytes as utf8 };

/** Percent-encodes everything except letters, digits and `-._~`, as SigV4 requires. */
export function uriEncode(text: string): string {
  return encodeURIComponent(text.toWellFormed()).replace(
    /[!'()*]/g,
    (char) => `%${char.charCodeAt(0).toString(16).toUpperCase()}`,
  );
}

/** The URL path of a bucket or an object. */
export function s3Path(bucket?: string, key?: string): string {
  if (!bucket) return "/";
  return key === undefined ? `/${bucket}` : `/${bucket}/${key.split("/").map(uriEncode).join("/")}`;
}

/** Browsers remove `.` and `..` path segments however they are encoded, so they cannot request such keys. */
export function isAddressable(key: string): boolean {
  return !key.split("/").some((part) => part === "." || part === "..");
}

/** Decodes a key from a listing with `encoding-type=url`, where `+` means a space. */
export function decodeListingKey(text: string): string {
  return decodeURIComponent(text.replaceAll("+", "%20"));
}

export function base64(bytes: Uint8Array): string {
  let text = "";
  for (const byte of bytes) text += String.fromCharCode(byte);
  return btoa(text);
}

const ENTITIES: Record<string, string> = { "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#39;" };

/** Safe for XML and HTML, in text and in quoted attributes. */
export function escapeXml(text: string): string {
  return text.replace(/[&<>"']/g, (char) => ENTITIES[char] ?? char).replaceAll("\r", "&#13;");
}

/** The characters of bucket names, in sort order. */
const BUCKET_NAME_CHARS = "-.0123456789abcdefghijklmnopqrstuvwxyz";
const BUCKET_NAME_MAX = 63;

/** The greatest valid bucket name that sorts before `name`. Names cannot contain consecutive dots. */
export function precedingBucketName(name: string): string {
  const [start, last] = [name.slice(0, -1), name.slice(-1)];
  const lower = BUCKET_NAME_CHARS[BUCKET_NAME_CHARS.indexOf(last) - 1] ?? "-";
  const letter = lower === "." && start.endsWith(".") ? "-" : lower;
  return `${start}${letter}`.padEnd(BUCKET_NAME_MAX, "z");
}
