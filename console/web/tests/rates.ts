import { deepEqual, equal } from "node:assert/strict";
import { test } from "node:test";
import { requestRates } from "../src/lib/rates.ts";

const sample = (uptime: number, gets: number, errors: number, gateway = "g") => ({
  gateway,
  uptime_seconds: uptime,
  counters: {},
  requests: [
    { operation: "GetObject", status: "2xx", count: gets, seconds: { mean: 1, p50: 0.5, p99: 2 } },
    { operation: "GetObject", status: "5xx", count: errors, seconds: { mean: 9, p50: 9, p99: 9 } },
  ],
});

test("computes rates from two samples of one gateway", () => {
  const [row] = requestRates(sample(10, 100, 0), sample(12, 140, 2));
  deepEqual([row?.perSecond, row?.errorsPerSecond, row?.p50, row?.requestCount], [21, 1, 0.5, 142]);
});

test("ignores the previous sample after a restart or from another gateway", () => {
  equal(requestRates(sample(100, 1000, 0), sample(10, 20, 0))[0]?.perSecond, 2);
  equal(requestRates(sample(5, 10, 0, "other"), sample(10, 20, 0))[0]?.perSecond, 2);
});

test("excludes the console's own polling", () => {
  const polling = { operation: "Other", status: "2xx", count: 9, seconds: { mean: 1, p50: 1, p99: 1 } };
  deepEqual(requestRates(undefined, { ...sample(10, 0, 0), requests: [polling] }), []);
});
