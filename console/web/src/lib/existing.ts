// Finds the objects that an upload or a copy would overwrite.
import { forEachConcurrently } from "./concurrency.ts";
import { parentFolder } from "./encode.ts";
import { KEYS_PER_REQUEST_MAX, listObjects, listUpTo } from "./s3.ts";

/** Maximum number of keys per folder to look up individually. With more keys, the whole folder is listed. */
const LOOKUPS_MAX = 8;
const LISTED_KEYS_MAX = 20_000;

/**
 * Returns the subset of `keys` that exist. The result can miss keys in very large folders and in folders that the user
 * may not list. Writes to keys that are not in the result must therefore still be conditional.
 */
export async function findExistingKeys(bucket: string, keys: string[]): Promise<Set<string>> {
  const keysByFolder = new Map<string, string[]>();
  for (const key of keys) {
    const siblings = keysByFolder.get(parentFolder(key)) ?? [];
    keysByFolder.set(parentFolder(key), siblings);
    siblings.push(key);
  }
  const listingTasks = [...keysByFolder].flatMap(([prefix, siblings]) => {
    // Always look up folder keys individually: listing the parent does not show whether a folder has a marker object.
    const keysToLookUp = siblings.filter((key) => siblings.length <= LOOKUPS_MAX || key.endsWith("/"));
    const listFolder = () =>
      listUpTo((token) => listObjects({ bucket, prefix, token, limit: KEYS_PER_REQUEST_MAX }), LISTED_KEYS_MAX);
    return [
      ...keysToLookUp.map((key) => () => listObjects({ bucket, prefix: key, limit: 1 })),
      ...(keysToLookUp.length < siblings.length ? [listFolder] : []),
    ];
  });
  const [requestedKeys, existingKeys] = [new Set(keys), new Set<string>()];
  await forEachConcurrently(listingTasks, async (list) => {
    for (const { key, isFolder } of (await list()).items)
      if (!isFolder && requestedKeys.has(key)) existingKeys.add(key);
  }).catch(() => undefined);
  return existingKeys;
}
