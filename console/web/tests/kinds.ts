import { equal } from "node:assert/strict";
import { test } from "node:test";
import { kindOf, textOf } from "../src/lib/kinds.ts";

test("the content type overrides the extension, and HTML is shown as text", () => {
  equal(kindOf("image/png", "a.txt"), "image");
  equal(kindOf("application/octet-stream", "a.JPG"), "image");
  equal(kindOf("text/html", "a.png"), "text");
  equal(kindOf("", "a.mp4"), "video");
});

test("accepts only valid UTF-8, except for a truncated last character", () => {
  const bytes = new TextEncoder().encode("aü");
  equal(textOf(bytes, false), "aü");
  equal(textOf(bytes.subarray(0, 2), true), "a");
  equal(textOf(bytes.subarray(0, 2), false), undefined);
  equal(textOf(new Uint8Array([80, 75, 0, 1]), true), undefined);
});
