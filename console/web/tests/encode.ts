import { equal } from "node:assert/strict";
import { test } from "node:test";
import { crc32 } from "../src/lib/crc32.ts";
import {
  decodeListingKey,
  escapeXml,
  isAddressable,
  parentFolder,
  s3Path,
  shellQuote,
  uriEncode,
  utf8,
} from "../src/lib/encode.ts";
import { href, parseRoute } from "../src/lib/route.ts";

const HOSTILE_KEY = "a b+c/<img src=x onerror=alert(1)>'\"&%41 ü\u{1f600}#?=";

test("keys are encoded for signing and survive a round trip through a route", () => {
  equal(s3Path("b", "a b/c+(d)*'!~.txt"), "/b/a%20b/c%2B%28d%29%2A%27%21~.txt");
  equal(decodeURIComponent(uriEncode(HOSTILE_KEY)), HOSTILE_KEY);
  equal(decodeListingKey("a+b%2Bc%01"), "a b+c\u0001");
  equal(parseRoute(href("object", { bucket: "b", key: HOSTILE_KEY })).params.key, HOSTILE_KEY);
  equal(parseRoute("").page, "overview");
});

test("detects keys that browsers would normalize", () => {
  equal(["a/../b", "./a", "a/.", ".."].some(isAddressable), false);
  equal(["a..b/c", "...", "a//b"].every(isAddressable), true);
});

test("escapes text for XML and HTML", () => {
  equal(escapeXml('<a href="x">&\'</a>\r'), "&lt;a href=&quot;x&quot;&gt;&amp;&#39;&lt;/a&gt;&#13;");
});

test("finds the folder of a key or a folder", () => {
  equal(["a/b/c.txt", "a/b/", "a/", "a", "a//", "a//b"].map(parentFolder).join(), "a/b/,a/,,,a/,a//");
});

test("CRC-32 matches the check value and can be computed incrementally", () => {
  equal(crc32(utf8("123456789")), 0xcbf43926);
  const bytes = new Uint8Array(1000).map((_, index) => (index * 7) % 251);
  equal(crc32(bytes.subarray(333), crc32(bytes.subarray(0, 333))), crc32(bytes));
});

test("quotes words for a shell", () => {
  equal(["/mnt/disk-1", "a b", "it's $x"].map(shellQuote).join(" "), `/mnt/disk-1 'a b' 'it'\\''s $x'`);
});
