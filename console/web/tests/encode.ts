import { equal } from "node:assert/strict";
import { test } from "node:test";
import { crc32 } from "../src/lib/crc32.ts";
import { before, decoded, encode, escaped, isReachable, pathOf, utf8 } from "../src/lib/encode.ts";
import { href, read } from "../src/lib/route.ts";

const NASTY = "a b+c/<img src=x onerror=alert(1)>'\"&%41 ü\u{1f600}#?=";

test("keys are encoded for signing and survive a round trip through a route", () => {
  equal(pathOf("b", "a b/c+(d)*'!~.txt"), "/b/a%20b/c%2B%28d%29%2A%27%21~.txt");
  equal(decodeURIComponent(encode(NASTY)), NASTY);
  equal(decoded("a+b%2Bc%01"), "a b+c\u0001");
  equal(read(href("object", { bucket: "b", key: NASTY })).of.key, NASTY);
  equal(read("").page, "overview");
});

test("detects keys that browsers would normalize", () => {
  equal(["a/../b", "./a", "a/.", ".."].some(isReachable), false);
  equal(["a..b/c", "...", "a//b"].every(isReachable), true);
});

test("escapes text for XML and HTML", () => {
  equal(escaped('<a href="x">&\'</a>\r'), "&lt;a href=&quot;x&quot;&gt;&amp;&#39;&lt;/a&gt;&#13;");
});

test("computes the valid bucket name that immediately precedes another", () => {
  equal(before("photos"), `photor${"z".repeat(57)}`);
  equal(before("team-0"), `team-.${"z".repeat(57)}`);
  equal(before("a.0"), `a.-${"z".repeat(60)}`);
});

test("CRC-32 matches the check value and can be computed incrementally", () => {
  equal(crc32(utf8("123456789")), 0xcbf43926);
  const bytes = new Uint8Array(1000).map((_, index) => (index * 7) % 251);
  equal(crc32(bytes.subarray(333), crc32(bytes.subarray(0, 333))), crc32(bytes));
});
