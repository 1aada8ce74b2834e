// Hooks that load data from the gateway: once, periodically or page by page.
import { type Inputs, useCallback, useEffect, useMemo, useRef, useState } from "preact/hooks";
import { getPermissions, type PermissionScope } from "../lib/admin.ts";
import { KEYS_PER_REQUEST_MAX, listUpTo, PAGE_SIZE, type Page } from "../lib/s3.ts";
import { type Sort, sortRows } from "../lib/sort.ts";

export interface LoadState<T> {
  /** The latest result. Kept while a reload is in flight. */
  value: T | undefined;
  error: unknown;
  isLoading: boolean;
  reload: () => void;
}

/**
 * Calls `load` on mount and whenever one of `inputs` changes. If `intervalMs` is set, also polls at that interval while
 * the tab is visible.
 */
export function useLoad<T>(load: (signal: AbortSignal) => Promise<T>, inputs: Inputs, intervalMs = 0): LoadState<T> {
  const [state, setState] = useState<{ inputsKey: string; value?: T; error?: unknown; isLoading: boolean }>({
    inputsKey: "",
    isLoading: true,
  });
  const [reloadCount, setReloadCount] = useState(0);
  const inputsKey = JSON.stringify(inputs);
  useEffect(() => {
    const controller = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const poll = async () => {
      timer = undefined;
      // Skip polling while the tab is hidden. A one-time load still runs, because nothing would retry it.
      if (!document.hidden || !intervalMs) {
        setState((previous) =>
          previous.inputsKey === inputsKey ? { ...previous, isLoading: true } : { inputsKey, isLoading: true },
        );
        try {
          const value = await load(controller.signal);
          if (!controller.signal.aborted) setState({ inputsKey, value, isLoading: false });
        } catch (error) {
          if (!controller.signal.aborted) setState((previous) => ({ ...previous, inputsKey, error, isLoading: false }));
        }
      }
      if (intervalMs && !controller.signal.aborted) timer = setTimeout(poll, intervalMs);
    };
    const onVisible = () => {
      if (!document.hidden && timer) {
        clearTimeout(timer);
        void poll();
      }
    };
    void poll();
    document.addEventListener("visibilitychange", onVisible);
    return () => {
      controller.abort();
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", onVisible);
    };
  }, [inputsKey, reloadCount, intervalMs]);
  const reload = useCallback(() => setReloadCount((count) => count + 1), []);
  const isCurrent = state.inputsKey === inputsKey;
  return {
    value: isCurrent ? state.value : undefined,
    error: isCurrent ? state.error : undefined,
    isLoading: !isCurrent || state.isLoading,
    reload,
  };
}

export interface Paging<T> {
  items: T[];
  /** The number of items on earlier pages. */
  offset: number;
  next?: (() => void) | undefined;
  previous?: (() => void) | undefined;
}

export type Pages<T> = LoadState<Page<T>> & Paging<T>;

/** A paginated listing. Returns to the first page when an input changes. */
export function usePages<T>(load: (token: string | undefined) => Promise<Page<T>>, inputs: Inputs): Pages<T> {
  const inputsKey = JSON.stringify(inputs);
  const firstPage = { token: undefined as string | undefined, offset: 0 };
  const [position, setPosition] = useState({ key: inputsKey, visited: [firstPage] });
  const visited = position.key === inputsKey ? position.visited : [firstPage];
  const { token, offset } = visited.at(-1) ?? firstPage;
  const loaded = useLoad(() => load(token), [inputsKey, token]);
  const { items, next } = loaded.value ?? { items: [] };
  return {
    ...loaded,
    items,
    offset,
    next: next
      ? () => setPosition({ key: inputsKey, visited: [...visited, { token: next, offset: offset + items.length }] })
      : undefined,
    previous: visited.length > 1 ? () => setPosition({ key: inputsKey, visited: visited.slice(0, -1) }) : undefined,
  };
}

/** Pages through a list that is in memory. Returns to the first page when an input changes. */
export function useLocalPages<T>(allItems: T[], pageSize: number, inputs: Inputs): Paging<T> {
  const inputsKey = JSON.stringify(inputs);
  const [position, setPosition] = useState({ key: inputsKey, offset: 0 });
  const offset = position.key === inputsKey && position.offset < allItems.length ? position.offset : 0;
  return {
    items: useMemo(() => allItems.slice(offset, offset + pageSize), [allItems, offset, pageSize]),
    offset,
    next:
      offset + pageSize < allItems.length
        ? () => setPosition({ key: inputsKey, offset: offset + pageSize })
        : undefined,
    previous: offset > 0 ? () => setPosition({ key: inputsKey, offset: offset - pageSize }) : undefined,
  };
}

/**
 * Maximum number of items to load for sorting. The server lists only by name, so the console must load the whole
 * listing to sort it in any other order.
 */
export const SORTED_ITEMS_MAX = 10_000;

/** Like `usePages`, but sorted by `sort`. `isPartial` is set if the listing was too long to sort completely. */
export function useSortedPages<T>(
  load: (token: string | undefined, limit: number) => Promise<Page<T>>,
  inputs: Inputs,
  sort: Sort,
  sortValue: (item: T, column: string) => number | string | undefined,
): Pages<T> & { isPartial: boolean } {
  const isServerOrder = sort.column === "name" && !sort.isDescending;
  const pages = usePages(
    (token) =>
      isServerOrder ? load(token, PAGE_SIZE) : listUpTo((next) => load(next, KEYS_PER_REQUEST_MAX), SORTED_ITEMS_MAX),
    [inputs, isServerOrder],
  );
  const sorted = useMemo(() => (isServerOrder ? [] : sortRows(pages.items, sort, sortValue)), [pages.value, sort]);
  const sortedPages = useLocalPages(sorted, PAGE_SIZE, [inputs, sort]);
  return isServerOrder
    ? { ...pages, isPartial: false }
    : { ...pages, ...sortedPages, isPartial: Boolean(pages.value?.next) };
}

/** Whether the user may perform an action. */
export type PermissionCheck = (action: string) => boolean;

/**
 * What the user may do in a bucket, or with a user, group or role. `can` returns false until the permissions have
 * loaded.
 */
export function usePermissions(scope: PermissionScope) {
  const loaded = useLoad(() => getPermissions(scope), ["permissions", scope]);
  const can: PermissionCheck = (action) => loaded.value?.actions.includes(action) ?? false;
  return { ...loaded, can };
}

/**
 * Returns `[error, runAction]`. `runAction` runs a change and calls `onDone` if it succeeds. If the change fails,
 * `error` holds the failure.
 */
export function useAction(onDone: () => void): [unknown, (change: () => Promise<unknown>) => Promise<void>] {
  const [error, setError] = useState<unknown>();
  const runAction = async (change: () => Promise<unknown>) => {
    setError(undefined);
    await change().then(onDone, setError);
  };
  return [error, runAction];
}

/** Returns the value once it has been stable for `ms`, so that typing does not send a request per keystroke. */
export function useDebounced<T>(value: T, ms = 250): T {
  const [debounced, setDebounced] = useState(value);
  const isFirstRender = useRef(true);
  useEffect(() => {
    if (isFirstRender.current) {
      isFirstRender.current = false;
      return;
    }
    const timer = setTimeout(() => setDebounced(value), ms);
    return () => clearTimeout(timer);
  }, [value, ms]);
  return debounced;
}
