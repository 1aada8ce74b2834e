// What a file is, as far as a preview has to know.

type PreviewKind = "image" | "video" | "audio" | "text";

/** By the type that it was stored with, and by its name where that says nothing. */
export function previewKind(type: string, key: string): PreviewKind {
  const isGenericType = !type || /octet-stream|x-www-form-urlencoded/.test(type);
  const extension = key.split(".").pop()?.toLowerCase() ?? "";
  if (/^image\//.test(type) || (isGenericType && /^(png|jpe?g|gif|webp|avif|bmp|ico|svg)$/.test(extension)))
    return "image";
  if (/^video\//.test(type) || (isGenericType && /^(mp4|webm|mov|m4v)$/.test(extension))) return "video";
  if (/^audio\//.test(type) || (isGenericType && /^(mp3|ogg|wav|flac|m4a)$/.test(extension))) return "audio";
  return "text";
}

/** The text, unless the bytes are none. The last character may be cut off. */
export function decodeText(bytes: Uint8Array, isTruncated: boolean): string | undefined {
  if (bytes.includes(0)) return undefined;
  for (let trimmed = 0; trimmed < (isTruncated ? 4 : 1); trimmed++) {
    try {
      return new TextDecoder("utf-8", { fatal: true }).decode(bytes.subarray(0, bytes.length - trimmed));
    } catch {
      // A character of up to four bytes may have been cut off.
    }
  }
  return undefined;
}
