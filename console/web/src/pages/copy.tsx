// The dialog for copying, moving and renaming files and folders.
import { useEffect, useRef, useState } from "preact/hooks";
import { listBuckets } from "../lib/admin.ts";
import { planCopy, runCopy } from "../lib/copy.ts";
import { findExistingKeys } from "../lib/existing.ts";
import { formatCount, pluralize } from "../lib/format.ts";
import { KEYS_PER_REQUEST_MAX, type ListingEntry } from "../lib/s3.ts";
import { Field, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { ConflictChoice } from "./overwrite.tsx";

interface CopyDialogProps {
  bucket: string;
  /** The folder that contains `entries`. */
  folder: string;
  entries: ListingEntry[];
  isMove: boolean;
  /**
   * Called when objects may have changed, even after a failure. `isComplete` is true if every object was copied or
   * moved.
   */
  onChanged: (isComplete: boolean) => void;
  onClose: () => void;
}

export function CopyDialog({ bucket, folder, entries, isMove, onChanged, onClose }: CopyDialogProps) {
  const singleEntry = entries.length === 1 ? entries[0] : undefined;
  const originalName = singleEntry?.key.slice(folder.length, singleEntry.isFolder ? -1 : undefined) ?? "";
  const [destination, setDestination] = useState({ bucket, folder, name: originalName });
  const [conflictingKeys, setConflictingKeys] = useState<Set<string>>();
  const [shouldReplace, setShouldReplace] = useState(false);
  const [progressText, setProgressText] = useState("");
  const buckets = useLoad(() => listBuckets("", undefined, KEYS_PER_REQUEST_MAX), ["buckets"]);
  const controller = useRef(new AbortController()).current;
  useEffect(() => () => controller.abort(), []);
  const updateDestination = (change: Partial<typeof destination>) => {
    setDestination({ ...destination, ...change });
    setConflictingKeys(undefined);
    setShouldReplace(false);
  };
  const destinationPrefix = destination.folder.replace(/^\/+/, "").replace(/([^/])$/, "$1/");
  const toDestinationKey = (key: string) =>
    destinationPrefix + destination.name + key.slice(folder.length + originalName.length);
  const [verb, pastTense] = isMove ? ["Move", "Moved"] : ["Copy", "Copied"];
  const confirm = async () => {
    const plan = await planCopy(bucket, entries, destination.bucket, toDestinationKey);
    const existingKeys = await findExistingKeys(
      destination.bucket,
      plan.objects.map((object) => object.destination),
    );
    if ([...existingKeys].some((key) => !conflictingKeys?.has(key))) {
      setConflictingKeys(existingKeys);
      return false;
    }
    const objects = plan.objects.filter((object) => shouldReplace || !existingKeys.has(object.destination));
    let doneCount = 0;
    try {
      await runCopy({ ...plan, objects }, { isMove, replaceableKeys: existingKeys, signal: controller.signal }, () =>
        setProgressText(`${pastTense} ${formatCount(++doneCount)} of ${pluralize(objects.length, "object")}.`),
      );
    } catch (error) {
      if (controller.signal.aborted) showToast(`Cancelled after ${pluralize(doneCount, "object")}.`);
      if (doneCount) onChanged(false);
      throw error;
    }
    const skippedCount = plan.objects.length - objects.length;
    showToast(
      `${pastTense} ${pluralize(doneCount, "object")}${skippedCount ? `, skipped ${formatCount(skippedCount)}` : ""}.`,
    );
    onChanged(skippedCount === 0);
    return true;
  };
  return (
    <ConfirmDialog
      title={`${verb} ${singleEntry ? `“${originalName}”` : pluralize(entries.length, "entry", "entries")}`}
      confirmLabel={verb}
      isDangerous={shouldReplace}
      isIncomplete={!destination.bucket || (Boolean(originalName) && !destination.name)}
      onConfirm={confirm}
      onClose={onClose}
    >
      <Field
        label="Destination bucket"
        value={destination.bucket}
        onInput={(name) => updateDestination({ bucket: name.trim() })}
        suggestions={buckets.value?.items.map(({ name }) => name) ?? []}
        required
      />
      <Field
        label="Destination folder"
        value={destination.folder}
        onInput={(path) => updateDestination({ folder: path })}
        placeholder="top level"
        autofocus
      />
      {singleEntry && <Field label="Name" value={destination.name} onInput={(name) => updateDestination({ name })} />}
      {conflictingKeys ? (
        <ConflictChoice
          bucket={destination.bucket}
          existingKeys={conflictingKeys}
          shouldReplace={shouldReplace}
          onChange={setShouldReplace}
        />
      ) : (
        <p class="muted small">
          Metadata, tags and encryption are kept. Older versions, ACLs and locks are not copied.
        </p>
      )}
      {progressText && <p role="status">{progressText}</p>}
    </ConfirmDialog>
  );
}
