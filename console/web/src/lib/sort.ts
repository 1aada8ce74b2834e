// Sorting of table rows.

export interface Sort {
  column: string;
  isDescending: boolean;
}

export const BY_NAME: Sort = { column: "name", isDescending: false };

/**
 * Sorts rows stably. Rows without a sort value, such as folders when sorting by size, come first in either direction.
 */
export function sortRows<T>(
  rows: T[],
  sort: Sort,
  sortValue: (row: T, column: string) => number | string | undefined,
): T[] {
  const direction = sort.isDescending ? -1 : 1;
  return rows.toSorted((a, b) => {
    const [left, right] = [sortValue(a, sort.column), sortValue(b, sort.column)];
    if (left === undefined || right === undefined) return Number(right === undefined) - Number(left === undefined);
    return left < right ? -direction : left > right ? direction : 0;
  });
}
