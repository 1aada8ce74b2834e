// File type detection for previews.

type PreviewKind = "image" | "video" | "audio" | "text";

/** Chooses the preview by content type, or by file extension if the content type is generic. */
export function previewKind(contentType: string, key: string): PreviewKind {
  const isGenericType = !contentType || /octet-stream|x-www-form-urlencoded/.test(contentType);
  const extension = key.split(".").pop()?.toLowerCase() ?? "";
  if (/^image\//.test(contentType) || (isGenericType && /^(png|jpe?g|gif|webp|avif|bmp|ico|svg)$/.test(extension)))
    return "image";
  if (/^video\//.test(contentType) || (isGenericType && /^(mp4|webm|mov|m4v)$/.test(extension))) return "video";
  if (/^audio\//.test(contentType) || (isGenericType && /^(mp3|ogg|wav|flac|m4a)$/.test(extension))) return "audio";
  return "text";
}

/** Decodes UTF-8, or returns undefined for binary data. If `isTruncated`, the last character may be incomplete. */
export function decodeText(bytes: Uint8Array, isTruncated: boolean): string | undefined {
  if (bytes.includes(0)) return undefined;
  for (let trimmedBytes = 0; trimmedBytes < (isTruncated ? 4 : 1); trimmedBytes++) {
    try {
      return new TextDecoder("utf-8", { fatal: true }).decode(bytes.subarray(0, bytes.length - trimmedBytes));
    } catch {
      // Retry with one byte less: a character has up to four bytes.
    }
  }
  return undefined;
}
