// Finds the objects that an upload or a copy would overwrite.
import { forEachConcurrently } from "./concurrency.ts";
import { parentFolder } from "./encode.ts";
import { KEYS_MAX, listAll, listObjects } from "./s3.ts";

/** Up to this many keys in a folder are looked up one by one; for more, the folder is listed. */
const LOOKUPS_MAX = 8;
const LISTED_KEYS_MAX = 20_000;

/**
 * Returns those of `keys` that exist. It misses keys in very large folders and in folders that the user may not list,
 * so writes to the other keys must still be conditional.
 */
export async function findExisting(bucket: string, keys: string[]): Promise<Set<string>> {
  const byFolder = new Map<string, string[]>();
  for (const key of keys) {
    const siblings = byFolder.get(parentFolder(key)) ?? [];
    byFolder.set(parentFolder(key), siblings);
    siblings.push(key);
  }
  const listings = [...byFolder].flatMap(([prefix, siblings]) => {
    // A listing of the parent does not show whether a folder has a marker object.
    const lookups = siblings.filter((key) => siblings.length <= LOOKUPS_MAX || key.endsWith("/"));
    const listFolder = () =>
      listAll((token) => listObjects({ bucket, prefix, token, limit: KEYS_MAX }), LISTED_KEYS_MAX);
    return [
      ...lookups.map((key) => () => listObjects({ bucket, prefix: key, limit: 1 })),
      ...(lookups.length < siblings.length ? [listFolder] : []),
    ];
  });
  const [wanted, existing] = [new Set(keys), new Set<string>()];
  await forEachConcurrently(listings, async (list) => {
    for (const { key, isFolder } of (await list()).items) if (!isFolder && wanted.has(key)) existing.add(key);
  }).catch(() => undefined);
  return existing;
}
