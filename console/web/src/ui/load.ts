// Hooks that load data from the gateway: once, periodically or page by page.
import { type Inputs, useCallback, useEffect, useMemo, useRef, useState } from "preact/hooks";
import { getPermissions, type PermissionScope } from "../lib/admin.ts";
import { KEYS_MAX, listAll, PAGE_SIZE, type Page } from "../lib/s3.ts";
import { type Sort, sortRows } from "../lib/sort.ts";

export interface Loaded<T> {
  /** The latest result. Kept while a reload is in flight. */
  value: T | undefined;
  error: unknown;
  isLoading: boolean;
  reload: () => void;
}

/** Loads whenever an input changes. If `intervalMs` is set, also polls at that interval while the tab is visible. */
export function useLoad<T>(load: (signal: AbortSignal) => Promise<T>, inputs: Inputs, intervalMs = 0): Loaded<T> {
  const [state, setState] = useState<{ key: string; value?: T; error?: unknown; isLoading: boolean }>({
    key: "",
    isLoading: true,
  });
  const [reloadCount, setReloadCount] = useState(0);
  const key = JSON.stringify(inputs);
  useEffect(() => {
    const controller = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const poll = async () => {
      timer = undefined;
      // In a hidden tab, skip only polls. A one-time load must run, because nothing would retry it.
      if (!document.hidden || !intervalMs) {
        setState((previous) => (previous.key === key ? { ...previous, isLoading: true } : { key, isLoading: true }));
        try {
          const value = await load(controller.signal);
          if (!controller.signal.aborted) setState({ key, value, isLoading: false });
        } catch (error) {
          if (!controller.signal.aborted) setState((previous) => ({ ...previous, key, error, isLoading: false }));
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
  }, [key, reloadCount, intervalMs]);
  const reload = useCallback(() => setReloadCount((count) => count + 1), []);
  const isCurrent = state.key === key;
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

export type Pages<T> = Loaded<Page<T>> & Paging<T>;

/** A paginated listing. Returns to the first page when an input changes. */
export function usePages<T>(load: (token: string | undefined) => Promise<Page<T>>, inputs: Inputs): Pages<T> {
  const key = JSON.stringify(inputs);
  const firstPage = { token: undefined as string | undefined, offset: 0 };
  const [position, setPosition] = useState({ key, visited: [firstPage] });
  const visited = position.key === key ? position.visited : [firstPage];
  const { token, offset } = visited.at(-1) ?? firstPage;
  const loaded = useLoad(() => load(token), [key, token]);
  const { items, next } = loaded.value ?? { items: [] };
  return {
    ...loaded,
    items,
    offset,
    next: next
      ? () => setPosition({ key, visited: [...visited, { token: next, offset: offset + items.length }] })
      : undefined,
    previous: visited.length > 1 ? () => setPosition({ key, visited: visited.slice(0, -1) }) : undefined,
  };
}

/** Pages through a list that is in memory. Returns to the first page when an input changes. */
export function useLocalPages<T>(all: T[], size: number, inputs: Inputs): Paging<T> {
  const key = JSON.stringify(inputs);
  const [position, setPosition] = useState({ key, offset: 0 });
  const offset = position.key === key && position.offset < all.length ? position.offset : 0;
  return {
    items: useMemo(() => all.slice(offset, offset + size), [all, offset, size]),
    offset,
    next: offset + size < all.length ? () => setPosition({ key, offset: offset + size }) : undefined,
    previous: offset > 0 ? () => setPosition({ key, offset: offset - size }) : undefined,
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
    (token) => (isServerOrder ? load(token, PAGE_SIZE) : listAll((next) => load(next, KEYS_MAX), SORTED_ITEMS_MAX)),
    [inputs, isServerOrder],
  );
  const sorted = useMemo(() => (isServerOrder ? [] : sortRows(pages.items, sort, sortValue)), [pages.value, sort]);
  const sortedPages = useLocalPages(sorted, PAGE_SIZE, [inputs, sort]);
  return isServerOrder
    ? { ...pages, isPartial: false }
    : { ...pages, ...sortedPages, isPartial: Boolean(pages.value?.next) };
}

/** Whether the user may perform an action. */
export type Can = (action: string) => boolean;

/**
 * What the user may do in a bucket, or with a user, group or role. `can` returns false until the permissions have
 * loaded.
 */
export function usePermissions(scope: PermissionScope) {
  const loaded = useLoad(() => getPermissions(scope), ["permissions", scope]);
  const can: Can = (action) => loaded.value?.actions.includes(action) ?? false;
  return { ...loaded, can };
}

/** Returns the last error, for display, and a function that runs a change and calls `onDone` if it succeeds. */
export function useAction(onDone: () => void): [unknown, (change: () => Promise<unknown>) => Promise<void>] {
  const [error, setError] = useState<unknown>();
  const run = async (change: () => Promise<unknown>) => {
    setError(undefined);
    await change().then(onDone, setError);
  };
  return [error, run];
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
