// Runs many requests, a few at a time.

/** Browsers open six connections per host, and the page needs some of them for its other requests. */
const CONCURRENCY = 4;

/**
 * Runs `work` on each item. After an error, starts no further items, waits for those in progress, and throws the first
 * error.
 */
export async function forEachConcurrently<T>(items: T[], work: (item: T) => Promise<void>): Promise<void> {
  const remaining = items.values();
  const errors: unknown[] = [];
  const worker = async () => {
    for (const item of remaining) {
      if (errors.length) return;
      await work(item).catch((error: unknown) => errors.push(error));
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, worker));
  if (errors.length) throw errors[0];
}
