import { deepEqual, equal, match } from "node:assert/strict";
import { test } from "node:test";
import {
  baseName,
  formatBytes,
  formatDateTime,
  formatDuration,
  formatLatency,
  formatTimestamp,
  pluralize,
} from "../src/lib/format.ts";

test("formats sizes, durations, latencies and counts", () => {
  deepEqual([0, 1, 1023, 1024, 15_000_000, 2 ** 40].map(formatBytes), [
    "0 bytes",
    "1 byte",
    "1023 bytes",
    "1.0 KiB",
    "14 MiB",
    "1.0 TiB",
  ]);
  deepEqual([0.2, 61, 91, 7200, 200_000].map(formatDuration), [
    "1 second",
    "61 seconds",
    "2 minutes",
    "2 hours",
    "3 days",
  ]);
  deepEqual([0.0012, 0.5, 2.34, null].map(formatLatency), ["1.2 ms", "500 ms", "2.3 s", "–"]);
  equal(pluralize(1234, "file"), "1,234 files");
});

test("the base name is the last segment of a key", () => {
  deepEqual(["a/b.txt", "a/b/", "b", ""].map(baseName), ["b.txt", "b/", "b", "/"]);
});

test("an unknown time is not shown as 1970, and timestamps have seconds", () => {
  deepEqual([new Date(0), new Date(Number.NaN), undefined].map(formatDateTime), ["–", "–", "–"]);
  match(formatTimestamp(new Date(2026, 0, 2, 3, 4, 5)), /03:04:05$/);
});
