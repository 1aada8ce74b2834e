// Hooks that load data from the gateway: once, periodically or page by page.
import { type Inputs, useCallback, useEffect, useRef, useState } from "preact/hooks";
import type { Page } from "../lib/s3.ts";

export interface Loaded<T> {
  /** The latest result. Kept while a reload is in flight. */
  value: T | undefined;
  error: unknown;
  isLoading: boolean;
  reload: () => void;
}

/** Loads whenever an input changes, and every `intervalMs` if that is set. Pauses while the tab is hidden. */
export function useLoad<T>(load: (signal: AbortSignal) => Promise<T>, inputs: Inputs, intervalMs = 0): Loaded<T> {
  const [state, setState] = useState<{ key: string; value?: T; error?: unknown; isLoading: boolean }>({
    key: "",
    isLoading: true,
  });
  const [attempt, setAttempt] = useState(0);
  const key = JSON.stringify(inputs);
  useEffect(() => {
    const controller = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const poll = async () => {
      timer = undefined;
      if (!document.hidden) {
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
  }, [key, attempt, intervalMs]);
  const reload = useCallback(() => setAttempt((count) => count + 1), []);
  const isCurrent = state.key === key;
  return {
    value: isCurrent ? state.value : undefined,
    error: isCurrent ? state.error : undefined,
    isLoading: !isCurrent || state.isLoading,
    reload,
  };
}

export interface Pages<T> extends Loaded<Page<T>> {
  items: T[];
  /** Zero-based. */
  page: number;
  next?: (() => void) | undefined;
  previous?: (() => void) | undefined;
}

/** A paginated listing. Returns to the first page when an input changes. */
export function usePages<T>(load: (token: string | undefined) => Promise<Page<T>>, inputs: Inputs): Pages<T> {
  const key = JSON.stringify(inputs);
  const [position, setPosition] = useState<{ key: string; tokens: (string | undefined)[] }>({
    key,
    tokens: [undefined],
  });
  const tokens = position.key === key ? position.tokens : [undefined];
  const loaded = useLoad(() => load(tokens.at(-1)), [key, tokens]);
  const { value } = loaded;
  return {
    ...loaded,
    items: value?.items ?? [],
    page: tokens.length - 1,
    next: value?.next ? () => setPosition({ key, tokens: [...tokens, value.next] }) : undefined,
    previous: tokens.length > 1 ? () => setPosition({ key, tokens: tokens.slice(0, -1) }) : undefined,
  };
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
