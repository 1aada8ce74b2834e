// Asks what to do with files that an upload or a copy would overwrite.
import { useState } from "preact/hooks";
import { formatCount, pluralize } from "../lib/format.ts";
import { getVersioning } from "../lib/settings.ts";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";

const SHOWN_KEYS_MAX = 5;

interface ConflictProps {
  bucket: string;
  existingKeys: Set<string>;
  shouldReplace: boolean;
  onChange: (shouldReplace: boolean) => void;
}

export function ConflictChoice({ bucket, existingKeys, shouldReplace, onChange }: ConflictProps) {
  const versioning = useLoad(() => getVersioning(bucket), ["versioning", bucket]).value;
  const pronoun = existingKeys.size === 1 ? "it" : "them";
  const replacementNote =
    versioning === "Enabled"
      ? "Versioning is enabled, so replaced files can be restored."
      : versioning === undefined
        ? "Replaced files are lost unless versioning is enabled."
        : "Replaced files are lost: versioning is not enabled for this bucket.";
  return (
    <>
      <p>
        {pluralize(existingKeys.size, "file already exists", "files already exist")} in {bucket}:
      </p>
      <ul class="key">
        {[...existingKeys]
          .sort()
          .slice(0, SHOWN_KEYS_MAX)
          .map((key) => (
            <li key={key}>{key}</li>
          ))}
        {existingKeys.size > SHOWN_KEYS_MAX && (
          <li class="muted">and {formatCount(existingKeys.size - SHOWN_KEYS_MAX)} more</li>
        )}
      </ul>
      <div class="choice" role="radiogroup" aria-label="Existing files">
        {[false, true].map((isReplace) => (
          <label key={String(isReplace)}>
            <input
              type="radio"
              name="conflict"
              checked={shouldReplace === isReplace}
              onChange={() => onChange(isReplace)}
            />
            {isReplace ? "Replace" : "Skip"} {pronoun}
          </label>
        ))}
      </div>
      <p class="muted">{replacementNote}</p>
    </>
  );
}

interface OverwriteDialogProps {
  bucket: string;
  existingKeys: Set<string>;
  onConfirm: (shouldReplace: boolean) => void;
  onClose: () => void;
}

export function OverwriteDialog({ bucket, existingKeys, onConfirm, onClose }: OverwriteDialogProps) {
  const [shouldReplace, setShouldReplace] = useState(false);
  return (
    <ConfirmDialog
      title="Replace existing files?"
      confirmLabel="Continue"
      isDangerous={shouldReplace}
      onConfirm={async () => onConfirm(shouldReplace)}
      onClose={onClose}
    >
      <ConflictChoice {...{ bucket, existingKeys, shouldReplace }} onChange={setShouldReplace} />
    </ConfirmDialog>
  );
}
