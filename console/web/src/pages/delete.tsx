// The confirmation dialog for deleting files, folders or versions.
import { useState } from "preact/hooks";
import { baseName, formatCount, pluralize } from "../lib/format.ts";
import { deleteObjects, deletePrefix, KEYS_PER_REQUEST_MAX, type ListingEntry, listObjects } from "../lib/s3.ts";
import { getVersioning } from "../lib/settings.ts";
import { showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";

interface DeleteDialogProps {
  bucket: string;
  entries: ListingEntry[];
  onDone: () => void;
  onClose: () => void;
}

/**
 * Returns the number of objects in `folders`, as text. Lists only one page per folder, so a large count is a lower
 * bound.
 */
async function describeObjectCount(bucket: string, folders: ListingEntry[]): Promise<string> {
  let objectCount = 0;
  for (const { key } of folders) {
    const { items, next } = await listObjects({ bucket, prefix: key, recursive: true, limit: KEYS_PER_REQUEST_MAX });
    objectCount += items.length;
    if (next) return `more than ${formatCount(KEYS_PER_REQUEST_MAX)} objects`;
  }
  return pluralize(objectCount, "object");
}

export function DeleteDialog({ bucket, entries, onDone, onClose }: DeleteDialogProps) {
  const [deletedCount, setDeletedCount] = useState(0);
  const folders = entries.filter(({ isFolder }) => isFolder);
  const files = entries.filter(({ isFolder }) => !isFolder);
  const isPermanent = files.some(({ versionId }) => versionId);
  const objectCountText = useLoad(
    () => describeObjectCount(bucket, folders),
    ["object-count", bucket, folders.map(({ key }) => key)],
  );
  const versioningStatus = useLoad(() => getVersioning(bucket), ["versioning", bucket]);
  const onConfirm = async () => {
    for (let start = 0; start < files.length; start += KEYS_PER_REQUEST_MAX)
      await deleteObjects(bucket, files.slice(start, start + KEYS_PER_REQUEST_MAX));
    for (const { key } of folders) await deletePrefix(bucket, key, setDeletedCount);
    showToast("Deleted.");
    onDone();
  };
  const firstEntry = entries[0];
  const subject =
    entries.length === 1 && firstEntry
      ? `“${baseName(firstEntry.key)}”`
      : pluralize(entries.length, "entry", "entries");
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
          {objectCountText.value ?? "counting…"}.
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
