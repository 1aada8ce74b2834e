// A bucket's versioning.
import { useState } from "preact/hooks";
import { getVersioning, setVersioning } from "../../lib/settings.ts";
import { LoadStatus, Section, Status } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import type { SettingProps } from "./props.ts";

export function VersioningSettings({ bucket, can }: SettingProps) {
  const versioningStatus = useLoad(() => getVersioning(bucket), ["versioning", bucket]);
  const [isConfirming, setConfirming] = useState(false);
  const isEnabled = versioningStatus.value === "Enabled";
  const onConfirm = async () => {
    await setVersioning(bucket, isEnabled ? "Suspended" : "Enabled");
    versioningStatus.reload();
  };
  return (
    <Section title="Versioning">
      <LoadStatus load={versioningStatus} />
      {versioningStatus.value !== undefined && (
        <p class="toolbar">
          <Status kind={isEnabled ? "ok" : "plain"}>
            {isEnabled ? "enabled" : versioningStatus.value ? "suspended" : "disabled"}
          </Status>
          <span>
            {isEnabled
              ? "Overwritten and deleted files can be restored."
              : "Overwritten and deleted files cannot be restored."}
          </span>
          {can("s3:PutBucketVersioning") && (
            <button type="button" onClick={() => setConfirming(true)}>
              {isEnabled ? "Suspend versioning" : "Enable versioning"}
            </button>
          )}
        </p>
      )}
      {isConfirming && (
        <ConfirmDialog
          title={isEnabled ? "Suspend versioning?" : "Enable versioning?"}
          confirmLabel={isEnabled ? "Suspend" : "Enable"}
          onConfirm={onConfirm}
          onClose={() => setConfirming(false)}
        >
          <p>
            {isEnabled
              ? "Existing versions are kept and can still be restored. Files written from now on are lost when they are overwritten or deleted."
              : "Overwritten and deleted files will be kept as noncurrent versions. They use capacity until you or a lifecycle rule delete them."}
          </p>
        </ConfirmDialog>
      )}
    </Section>
  );
}
