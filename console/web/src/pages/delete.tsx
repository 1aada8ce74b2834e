// The confirmation dialog for deleting files, folders or versions.
import { useState } from "preact/hooks";
import { baseName, formatCount, pluralize } from "../lib/format.ts";
import { deleteObjects, deletePrefix, type Entry, KEYS_MAX, listObjects } from "../lib/s3.ts";
import { getVersioning } from "../lib/settings.ts";
import { showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";

interface DeleteDialogProps {
  bucket: string;
  entries: Entry[];
  onDone: () => void;
  onClose: () => void;
}

/** Returns the folders' object count as text. Lists only one page per folder, so large counts are a lower bound. */
async function describeObjectCount(bucket: string, folders: Entry[]): Promise<string> {
  let objectCount = 0;
  for (const { key } of folders) {
    const { items, next } = await listObjects({ bucket, prefix: key, recursive: true, limit: KEYS_MAX });
    objectCount += items.length;
    if (next) return `more than ${formatCount(KEYS_MAX)} objects`;
  }
  return pluralize(objectCount, "object");
}

export function DeleteDialog({ bucket, entries, onDone, onClose }: DeleteDialogProps) {
  const [deletedCount, setDeletedCount] = useState(0);
  const folders = entries.filter(({ isFolder }) => isFolder);
  const files = entries.filter(({ isFolder }) => !isFolder);
  const isPermanent = files.some(({ version }) => version);
  const folderContents = useLoad(
    () => describeObjectCount(bucket, folders),
    ["object-count", bucket, folders.map(({ key }) => key)],
  );
  const versioningStatus = useLoad(() => getVersioning(bucket), ["versioning", bucket]);
  const onConfirm = async () => {
    for (let start = 0; start < files.length; start += KEYS_MAX)
      await deleteObjects(bucket, files.slice(start, start + KEYS_MAX));
    for (const { key } of folders) await deletePrefix(bucket, key, setDeletedCount);
    showToast("Deleted.");
    onDone();
  };
  const first = entries[0];
  const subject =
    entries.length === 1 && first ? `“${baseName(first.key)}”` : pluralize(entries.length, "entry", "entries");
  return (
    <ConfirmDialog
      title={`Delete ${subject}?`}
      confirmLabel="Delete"
      isDangerous
      onConfirm={onConfirm}
      onClose={onClose}
    >
      {folders.length > 0 && (
        <p>
          This deletes everything in the {folders.length === 1 ? "folder" : "folders"}:{" "}
          {folderContents.value ?? "counting…"}.
        </p>
      )}
      <p>
        {isPermanent
          ? "These versions are deleted permanently. Deleting a delete marker restores its file."
          : versioningStatus.value === "Enabled"
            ? "Versioning is enabled, so you can restore deleted files under “Show versions”."
            : versioningStatus.value === undefined
              ? "Unless versioning is enabled for this bucket, this cannot be undone."
              : "This cannot be undone: versioning is not enabled for this bucket."}
      </p>
      {deletedCount > 0 && <p role="status">{formatCount(deletedCount)} deleted…</p>}
    </ConfirmDialog>
  );
}
