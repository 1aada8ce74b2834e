// An observable value.
import { useEffect, useState } from "preact/hooks";

export class Store<T> {
  private readonly watchers = new Set<() => void>();

  constructor(private current: T) {}

  get value(): T {
    return this.current;
  }

  set value(next: T) {
    this.current = next;
    this.notify();
  }

  /** Notifies the watchers. Call it after mutating the value in place. */
  notify(): void {
    for (const watcher of [...this.watchers]) watcher();
  }

  watch(watcher: () => void): () => void {
    this.watchers.add(watcher);
    return () => this.watchers.delete(watcher);
  }
}

/** Returns the store's value, and re-renders the component when it changes. */
export function useStore<T>(store: Store<T>): T {
  const [, rerender] = useState(0);
  useEffect(() => {
    rerender((count) => count + 1);
    return store.watch(() => rerender((count) => count + 1));
  }, [store]);
  return store.value;
}
