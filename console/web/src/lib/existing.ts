// Finds the objects that an upload or a copy would overwrite.
import { forEachConcurrently } from "./concurrency.ts";
import { parentFolder } from "./encode.ts";
import { KEYS_MAX, listAll, listObjects } from "./s3.ts";

/** Maximum number of keys per folder to look up individually. With more keys, the whole folder is listed. */
const LOOKUPS_MAX = 8;
const LISTED_KEYS_MAX = 20_000;

/**
 * Returns the subset of `keys` that exist. The result can miss keys in very large folders and in folders that the user
 * may not list. Writes to keys that are not in the result must therefore still be conditional.
 */
export async function findExisting(bucket: string, keys: string[]): Promise<Set<string>> {
  const keysByFolder = new Map<string, string[]>();
  for (const key of keys) {
    const siblings = keysByFolder.get(parentFolder(key)) ?? [];
    keysByFolder.set(parentFolder(key), siblings);
    siblings.push(key);
  }
  const listings = [...keysByFolder].flatMap(([prefix, siblings]) => {
    // Always look up folder keys individually: listing the parent does not show whether a folder has a marker object.
    const keysToLookUp = siblings.filter((key) => siblings.length <= LOOKUPS_MAX || key.endsWith("/"));
    const listFolder = () =>
      listAll((token) => listObjects({ bucket, prefix, token, limit: KEYS_MAX }), LISTED_KEYS_MAX);
    return [
      ...keysToLookUp.map((key) => () => listObjects({ bucket, prefix: key, limit: 1 })),
      ...(keysToLookUp.length < siblings.length ? [listFolder] : []),
    ];
  });
  const [requestedKeys, existing] = [new Set(keys), new Set<string>()];
  await forEachConcurrently(listings, async (list) => {
    for (const { key, isFolder } of (await list()).items) if (!isFolder && requestedKeys.has(key)) existing.add(key);
  }).catch(() => undefined);
  return existing;
}
