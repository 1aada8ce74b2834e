import { deepEqual } from "node:assert/strict";
import { test } from "node:test";
import { parseCsv } from "../src/lib/csv.ts";

test("parses quoted fields and detects the delimiter", () => {
  deepEqual(parseCsv('a;"b;""c""\nd"\r\n1;2', 10), [
    ["a", 'b;"c"\nd'],
    ["1", "2"],
  ]);
  deepEqual(parseCsv("a,b\n1,2\n3,", 10, true), [
    ["a", "b"],
    ["1", "2"],
  ]);
  deepEqual(parseCsv("a\nb\nc\n", 2), [["a"], ["b"]]);
});
