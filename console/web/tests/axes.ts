import { deepEqual } from "node:assert/strict";
import { test } from "node:test";
import { timeTicks, valueTicks } from "../src/lib/axes.ts";

test("value ticks are round, start at zero and cover the maximum", () => {
  deepEqual(valueTicks(37), [0, 10, 20, 30, 40]);
  deepEqual(valueTicks(0.3), [0, 0.1, 0.2, 0.3]);
  deepEqual(
    valueTicks(700 * 1024, true).map((bytes) => bytes / 1024),
    [0, 256, 512, 768],
  );
  deepEqual(
    valueTicks(1.2 * 2 ** 30, true).map((bytes) => bytes / 2 ** 20),
    [0, 512, 1024, 1536],
  );
});

test("time ticks are round in the local time zone", () => {
  const hourMs = 3_600_000;
  deepEqual(
    timeTicks(0, 24 * hourMs, 5, 5.5 * hourMs).map((ms) => ms / hourMs),
    [0.5, 6.5, 12.5, 18.5],
  );
});
