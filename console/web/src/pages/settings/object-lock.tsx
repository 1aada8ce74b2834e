// A bucket's object lock and default retention.
import { useState } from "preact/hooks";
import { pluralize } from "../../lib/format.ts";
import { getObjectLock, getVersioning, type ObjectLock, setObjectLock, setVersioning } from "../../lib/settings.ts";
import { DetailList, Field, LoadStatus, Section, Select, Status, showToast } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import type { SettingProps } from "./props.ts";

const MODES: Record<string, string> = { "": "None", GOVERNANCE: "Governance", COMPLIANCE: "Compliance" };
const MODE_EFFECTS: Record<string, string> = {
  "": "New versions are locked only if their upload requests it.",
  GOVERNANCE: "Only users with s3:BypassGovernanceRetention can delete a new version before its retention ends.",
  COMPLIANCE: "Nobody, not even root, can delete a new version or free its space before its retention ends.",
};

const describeRetention = ({ mode, period, unit }: ObjectLock): string =>
  mode ? `${MODES[mode] ?? mode}, ${pluralize(Number(period), unit === "Years" ? "year" : "day")}` : "None";

export function ObjectLockSettings({ bucket, can }: SettingProps) {
  const lockLoad = useLoad(() => getObjectLock(bucket), ["object-lock", bucket]);
  const [draft, setDraft] = useState<ObjectLock>();
  const save = async (lock: ObjectLock) => {
    const needsVersioning =
      !lock.isEnabled && can("s3:GetBucketVersioning") && (await getVersioning(bucket)) !== "Enabled";
    if (needsVersioning) await setVersioning(bucket, "Enabled");
    await setObjectLock(bucket, lock);
    showToast("Object lock saved.");
    lockLoad.reload();
  };
  const { value: storedLock } = lockLoad;
  return (
    <Section title="Object lock">
      <p>Protects versions from deletion for a retention period, or while they are under a legal hold.</p>
      <LoadStatus load={lockLoad} />
      {storedLock && (
        <div class="panel">
          <DetailList
            items={[
              [
                "Object lock",
                <Status key="state" kind={storedLock.isEnabled ? "ok" : "plain"}>
                  {storedLock.isEnabled ? "enabled" : "disabled"}
                </Status>,
              ],
              ["Default retention", storedLock.isEnabled && describeRetention(storedLock)],
            ]}
          />
        </div>
      )}
      {storedLock && can("s3:PutBucketObjectLockConfiguration") && (
        <button type="button" onClick={() => setDraft(storedLock)}>
          {storedLock.isEnabled ? "Change default retention" : "Enable object lock"}
        </button>
      )}
      {draft && (
        <ConfirmDialog
          title={draft.isEnabled ? "Default retention" : "Enable object lock?"}
          confirmLabel={draft.isEnabled ? "Save" : "Enable permanently"}
          isDangerous={!draft.isEnabled || draft.mode === "COMPLIANCE"}
          onConfirm={() => save(draft)}
          onClose={() => setDraft(undefined)}
        >
          {!draft.isEnabled && <p>This also enables versioning. Neither can be turned off again for this bucket.</p>}
          <Select
            label="Default retention mode"
            value={draft.mode}
            options={Object.entries(MODES)}
            onChange={(mode) => setDraft({ ...draft, mode })}
          />
          {draft.mode && (
            <div class="field-grid">
              <Field
                label="Period"
                type="number"
                min={1}
                required
                value={draft.period}
                onInput={(period) => setDraft({ ...draft, period })}
              />
              <Select
                label="Unit"
                value={draft.unit}
                options={[
                  ["Days", "Days"],
                  ["Years", "Years"],
                ]}
                onChange={(unit) => setDraft({ ...draft, unit })}
              />
            </div>
          )}
          <p class="notice">{MODE_EFFECTS[draft.mode]} Existing versions are not affected.</p>
        </ConfirmDialog>
      )}
    </Section>
  );
}
