// The dialog for copying, moving and renaming files and folders.
import { useEffect, useRef, useState } from "preact/hooks";
import { listBuckets } from "../lib/admin.ts";
import { planCopy, runCopy } from "../lib/copy.ts";
import { findExisting } from "../lib/existing.ts";
import { formatCount, pluralize } from "../lib/format.ts";
import { type Entry, KEYS_MAX } from "../lib/s3.ts";
import { Field, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { ConflictChoice } from "./overwrite.tsx";

interface CopyDialogProps {
  bucket: string;
  /** The folder that contains `entries`. */
  folder: string;
  entries: Entry[];
  isMove: boolean;
  /** Called when objects may have changed, even if the job failed. `isComplete` is true if every object was copied or moved. */
  onChanged: (isComplete: boolean) => void;
  onClose: () => void;
}

export function CopyDialog({ bucket, folder, entries, isMove, onChanged, onClose }: CopyDialogProps) {
  const singleEntry = entries.length === 1 ? entries[0] : undefined;
  const originalName = singleEntry?.key.slice(folder.length, singleEntry.isFolder ? -1 : undefined) ?? "";
  const [destination, setDestination] = useState({ bucket, folder, name: originalName });
  const [conflicts, setConflicts] = useState<Set<string>>();
  const [shouldReplace, setShouldReplace] = useState(false);
  const [progress, setProgress] = useState("");
  const buckets = useLoad(() => listBuckets("", undefined, KEYS_MAX), ["buckets"]);
  const controller = useRef(new AbortController()).current;
  useEffect(() => () => controller.abort(), []);
  const update = (change: Partial<typeof destination>) => {
    setDestination({ ...destination, ...change });
    setConflicts(undefined);
    setShouldReplace(false);
  };
  const prefix = destination.folder.replace(/^\/+/, "").replace(/([^/])$/, "$1/");
  const toDestinationKey = (key: string) => prefix + destination.name + key.slice(folder.length + originalName.length);
  const [verb, pastTense] = isMove ? ["Move", "Moved"] : ["Copy", "Copied"];
  const confirm = async () => {
    const plan = await planCopy(bucket, entries, destination.bucket, toDestinationKey);
    const existing = await findExisting(
      destination.bucket,
      plan.objects.map((object) => object.destination),
    );
    if ([...existing].some((key) => !conflicts?.has(key))) {
      setConflicts(existing);
      return false;
    }
    const objects = plan.objects.filter((object) => shouldReplace || !existing.has(object.destination));
    let doneCount = 0;
    try {
      await runCopy({ ...plan, objects }, { isMove, replaceable: existing, signal: controller.signal }, () =>
        setProgress(`${pastTense} ${formatCount(++doneCount)} of ${pluralize(objects.length, "object")}.`),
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
        onInput={(name) => update({ bucket: name.trim() })}
        list={buckets.value?.items.map(({ name }) => name) ?? []}
        required
      />
      <Field
        label="Destination folder"
        value={destination.folder}
        onInput={(path) => update({ folder: path })}
        placeholder="top level"
        autofocus
      />
      {singleEntry && <Field label="Name" value={destination.name} onInput={(name) => update({ name })} />}
      {conflicts ? (
        <ConflictChoice
          bucket={destination.bucket}
          existing={conflicts}
          shouldReplace={shouldReplace}
          onChange={setShouldReplace}
        />
      ) : (
        <p class="muted small">
          Metadata, tags and encryption are kept. Older versions, ACLs and locks are not copied.
        </p>
      )}
      {progress && <p role="status">{progress}</p>}
    </ConfirmDialog>
  );
}
