import { deepEqual, equal } from "node:assert/strict";
import { test } from "node:test";
import { bytes, counted, duration, latency, nameOf } from "../src/lib/words.ts";

test("formats sizes, durations, latencies and counts", () => {
  deepEqual([0, 1, 1023, 1024, 15_000_000, 2 ** 40].map(bytes), [
    "0 bytes",
    "1 byte",
    "1023 bytes",
    "1.0 KiB",
    "14 MiB",
    "1.0 TiB",
  ]);
  deepEqual([0.2, 61, 91, 7200, 200_000].map(duration), ["1 second", "61 seconds", "2 minutes", "2 hours", "3 days"]);
  deepEqual([0.0012, 0.5, 2.34, null].map(latency), ["1.2 ms", "500 ms", "2.3 s", "–"]);
  equal(counted(1234, "file"), "1,234 files");
});

test("the base name is the last segment of a key", () => {
  deepEqual(["a/b.txt", "a/b/", "b", ""].map(nameOf), ["b.txt", "b/", "b", "/"]);
});
