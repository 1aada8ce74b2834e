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

/** Whether a browser can request this key. Browsers remove `.` and `..` path segments, even if percent-encoded. */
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

/** Escapes text for use in XML or HTML, as element content or as a quoted attribute value. */
export function escapeXml(text: string): string {
  return text.replace(/[&<>"']/g, (char) => ENTITIES[char] ?? char).replaceAll("\r", "&#13;");
}

/** An XML element that contains `text`, or the empty string if `text` is empty. */
export const xmlText = (name: string, text: string): string => (text ? `<${name}>${escapeXml(text)}</${name}>` : "");

/** An XML element that contains the already serialized `children`, or the empty string if all are empty. */
export const xmlGroup = (name: string, ...children: string[]): string =>
  children.some(Boolean) ? `<${name}>${children.join("")}</${name}>` : "";

/** The prefix of the folder that contains an object or a subfolder. It is either empty or ends with a slash. */
export const parentFolder = (key: string): string => key.replace(/[^/]*\/?$/, "");

/** Quotes a word for a command that people paste into a shell. */
export const shellQuote = (word: string): string =>
  /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
