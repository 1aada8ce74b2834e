import { deepEqual } from "node:assert/strict";
import { test } from "node:test";
import { sortRows } from "../src/lib/sort.ts";

test("rows without a value come first in both directions", () => {
  const rows = [{ size: 10 }, { size: undefined }, { size: 9 }];
  const sizes = (isDescending: boolean) =>
    sortRows(rows, { column: "size", isDescending }, ({ size }) => size).map(({ size }) => size);
  deepEqual(sizes(false), [undefined, 9, 10]);
  deepEqual(sizes(true), [undefined, 10, 9]);
});
