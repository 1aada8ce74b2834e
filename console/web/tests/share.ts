import { doesNotMatch, equal, match } from "node:assert/strict";
import { test } from "node:test";
import { isSharePage, renderSharePage, sharePageName } from "../src/lib/share.ts";

test("a share page escapes file names and is recognized by its name", () => {
  const expires = new Date(2026, 11, 25, 5, 40);
  const name = "<img src=x onerror=alert(1)>.png";
  const html = renderSharePage("a & b", [{ name, bytes: 2048, url: "http://h/b/k?a=1&b='\"" }], expires);
  match(html, /&lt;img src=x onerror=alert\(1\)&gt;\.png<\/a>/);
  match(html, /href="http:\/\/h\/b\/k\?a=1&amp;b=&#39;&quot;"/);
  match(html, /<h1>a &amp; b<\/h1>/);
  doesNotMatch(html, /<img|<script/);
  equal(sharePageName(expires), "shared until 2026-12-25 05.40.html");
  equal(isSharePage(`x/${sharePageName(expires)}`) && !isSharePage("x/shared until tomorrow.html"), true);
});
