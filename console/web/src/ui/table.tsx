// A data table, optionally with sortable columns.
import type { ComponentChildren } from "preact";
import { formatCount } from "../lib/format.ts";
import type { Sort } from "../lib/sort.ts";
import { SORTED_ITEMS_MAX } from "./load.ts";

export interface Column<Row> {
  label: string;
  cell: (row: Row) => ComponentChildren;
  class?: string;
  /** Makes the column sortable. The value identifies the column in `Sort.column`. */
  sortBy?: string;
  /** Replaces the label in the header. */
  header?: ComponentChildren;
}

interface TableProps<Row> {
  /**
   * Columns that are `false` are omitted. The first column, not counting a checkbox column (class `select`), holds the
   * row headers.
   */
  columns: (Column<Row> | false)[];
  rows: Row[];
  rowKey: (row: Row, index: number) => string | number;
  isSelected?: (row: Row) => boolean;
  sort?: Sort;
  onSort?: (sort: Sort) => void;
  /** Whether only the start of a long listing was sorted. */
  isPartial?: boolean;
}

/** A column of buttons at the end of each row. */
export function actionsColumn<Row>(cell: Column<Row>["cell"]): Column<Row> {
  return { label: "Actions", header: <span class="sr-only">Actions</span>, class: "row-actions", cell };
}

export function Table<Row>({ columns, rows, rowKey, isSelected, sort, onSort, isPartial }: TableProps<Row>) {
  if (!rows.length) return null;
  const shownColumns = columns.filter((column) => column !== false);
  const rowHeaderColumn = shownColumns.find((column) => column.class !== "select");
  const headerCell = ({ label, header, sortBy, class: className }: Column<Row>) => {
    const isSorted = sortBy !== undefined && sort?.column === sortBy;
    // The first click sorts names in ascending order, and sizes and dates in descending order.
    const isNextSortDescending = isSorted ? !sort.isDescending : sortBy !== "name";
    const order = isSorted ? (sort.isDescending ? "descending" : "ascending") : undefined;
    return (
      <th key={label} scope="col" class={className} aria-sort={order}>
        {sortBy && onSort ? (
          <button
            type="button"
            class="sort"
            onClick={() => onSort({ column: sortBy, isDescending: isNextSortDescending })}
          >
            {label}
          </button>
        ) : (
          (header ?? label)
        )}
      </th>
    );
  };
  return (
    <>
      {isPartial && (
        <p class="notice">
          Only the first {formatCount(SORTED_ITEMS_MAX)} names are sorted. Filter by prefix to sort others.
        </p>
      )}
      <div class="scrollable">
        <table>
          <thead>
            <tr>{shownColumns.map(headerCell)}</tr>
          </thead>
          <tbody>
            {rows.map((row, index) => (
              <tr key={rowKey(row, index)} class={isSelected?.(row) ? "is-selected" : undefined}>
                {shownColumns.map((column) =>
                  column === rowHeaderColumn ? (
                    <th key={column.label} scope="row" class={column.class}>
                      {column.cell(row)}
                    </th>
                  ) : (
                    <td key={column.label} class={column.class} data-label={column.label}>
                      {column.cell(row)}
                    </td>
                  ),
                )}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </>
  );
}
