import { equal } from "node:assert/strict";
import { test } from "node:test";
import { decodeText, previewKind } from "../src/lib/file-types.ts";

test("the content type overrides the extension, and HTML is shown as text", () => {
  equal(previewKind("image/png", "a.txt"), "image");
  equal(previewKind("application/octet-stream", "a.JPG"), "image");
  equal(previewKind("text/html", "a.png"), "text");
  equal(previewKind("", "a.mp4"), "video");
});

test("accepts only valid UTF-8, except for a truncated last character", () => {
  const bytes = new TextEncoder().encode("aü");
  equal(decodeText(bytes, false), "aü");
  equal(decodeText(bytes.subarray(0, 2), true), "a");
  equal(decodeText(bytes.subarray(0, 2), false), undefined);
  equal(decodeText(new Uint8Array([80, 75, 0, 1]), true), undefined);
});
