// Asks before files, folders or versions are deleted.
import { useState } from "preact/hooks";
import { type Entry, KEYS_MAX, objects, remove, removeFolder } from "../lib/s3.ts";
import { versioning } from "../lib/settings.ts";
import { count, counted, nameOf } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { say } from "../ui/parts.tsx";

interface DeleteProps {
  bucket: string;
  entries: Entry[];
  done: () => void;
  onClose: () => void;
}

/** How many objects are in folders; of many it is enough to know that they are many. */
async function inside(bucket: string, folders: Entry[]): Promise<string> {
  let sum = 0;
  for (const { key } of folders) {
    const { items, next } = await objects({ bucket, prefix: key, isDeep: true, most: KEYS_MAX });
    sum += items.length;
    if (next) return `more than ${count(KEYS_MAX)} objects`;
  }
  return counted(sum, "object");
}

export function Delete({ bucket, entries, done, onClose }: DeleteProps) {
  const [gone, setGone] = useState(0);
  const folders = entries.filter(({ isFolder }) => isFolder);
  const files = entries.filter(({ isFolder }) => !isFolder);
  const isForGood = files.some(({ version }) => version);
  const holds = useLoad(() => inside(bucket, folders), ["inside", bucket, folders.map(({ key }) => key)]);
  const keeps = useLoad(() => versioning(bucket), ["versioning", bucket]);
  const act = async () => {
    for (let start = 0; start < files.length; start += KEYS_MAX)
      await remove(bucket, files.slice(start, start + KEYS_MAX));
    for (const { key } of folders) await removeFolder(bucket, key, setGone);
    say("Deleted.");
    done();
  };
  const first = entries[0];
  const what = entries.length === 1 && first ? `“${nameOf(first.key)}”` : counted(entries.length, "entry", "entries");
  return (
    <Ask title={`Delete ${what}?`} verb="Delete" isDangerous act={act} onClose={onClose}>
      {folders.length > 0 && (
        <p>
          This deletes everything in the {folders.length === 1 ? "folder" : "folders"}: {holds.value ?? "counting…"}.
        </p>
      )}
      <p>
        {isForGood
          ? "These versions are deleted permanently. Deleting a delete marker restores its file."
          : keeps.value === "Enabled"
            ? "Versioning is enabled, so you can restore deleted files under “Show versions”."
            : "This cannot be undone: versioning is not enabled for this bucket."}
      </p>
      {gone > 0 && <p role="status">{count(gone)} deleted…</p>}
    </Ask>
  );
}
