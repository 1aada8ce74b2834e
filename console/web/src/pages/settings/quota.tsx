// A bucket's usage and quota.
import { useState } from "preact/hooks";
import { listBuckets, setQuota, type Usage } from "../../lib/admin.ts";
import { formatBytes, formatCount } from "../../lib/format.ts";
import { DetailList, Field, Pending, Section, Select, showToast, UsageBar } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import { isAllowed } from "../props.ts";
import type { SettingProps } from "./props.ts";

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"].map((name, power): [string, string] => [
  String(1024 ** power),
  name,
]);

/** Loads a bucket's usage and quota. Returns null if the user may not see them. */
export async function loadUsage(bucket: string): Promise<Usage | null> {
  const { items } = await listBuckets(bucket, undefined, 1);
  return items.find(({ name }) => name === bucket)?.usage ?? null;
}

function describeUsage(used: number, limit: number | null, format: (value: number) => string) {
  if (limit === null) return `${format(used)}, no limit`;
  const label = `${format(used)} of ${format(limit)}`;
  return (
    <>
      <UsageBar percent={limit ? (used / limit) * 100 : 100} label={label} /> {label}
    </>
  );
}

export function Quota({ bucket, me }: SettingProps) {
  const usage = useLoad(() => loadUsage(bucket), ["usage", bucket]);
  const [isEditing, setEditing] = useState(false);
  const { value } = usage;
  return (
    <Section title="Quota">
      <p>Uploads that would exceed a limit are rejected. All versions count; parity does not.</p>
      <Pending load={usage} />
      {value === null && <p class="notice">The bucket's usage is not available at the moment.</p>}
      {value && (
        <div class="panel">
          <DetailList
            items={[
              ["Size", describeUsage(value.bytes, value.quota_bytes, formatBytes)],
              ["Objects", describeUsage(value.objects, value.quota_objects, formatCount)],
            ]}
          />
        </div>
      )}
      {value && isAllowed(me, "tenfour:ManageQuotas") && (
        <button type="button" onClick={() => setEditing(true)}>
          Change quota
        </button>
      )}
      {value && isEditing && (
        <QuotaDialog bucket={bucket} usage={value} onDone={usage.reload} onClose={() => setEditing(false)} />
      )}
    </Section>
  );
}

function QuotaDialog({
  bucket,
  usage,
  onDone,
  onClose,
}: {
  bucket: string;
  usage: Usage;
  onDone: () => void;
  onClose: () => void;
}) {
  const savedBytes = usage.quota_bytes;
  // Start with the largest unit in which the saved limit is a whole number.
  const [unit, setUnit] = useState(
    () =>
      (savedBytes ? UNITS.findLast(([bytes]) => savedBytes % Number(bytes) === 0)?.[0] : undefined) ?? String(2 ** 30),
  );
  const [size, setSize] = useState(savedBytes === null ? "" : String(savedBytes / Number(unit)));
  const [objects, setObjects] = useState(String(usage.quota_objects ?? ""));
  const [maxBytes, maxObjects] = [
    size ? Math.round(Number(size) * Number(unit)) : null,
    objects ? Number(objects) : null,
  ];
  const save = async () => {
    await setQuota(bucket, maxBytes, maxObjects);
    showToast("Quota saved.");
    onDone();
  };
  const isExceeded = usage.bytes > (maxBytes ?? usage.bytes) || usage.objects > (maxObjects ?? usage.objects);
  return (
    <ConfirmDialog title={`Quota of ${bucket}`} confirmLabel="Save" onConfirm={save} onClose={onClose}>
      <div class="field-grid">
        <Field
          label="Maximum size"
          type="number"
          min={0}
          step="any"
          placeholder="no limit"
          value={size}
          onInput={setSize}
          autofocus
        />
        <Select label="Unit" value={unit} options={UNITS} onChange={setUnit} />
      </div>
      <Field
        label="Maximum number of objects"
        type="number"
        min={0}
        placeholder="no limit"
        value={objects}
        onInput={setObjects}
      />
      {isExceeded && <p class="notice">The bucket already holds more. Nothing is deleted, but uploads are rejected.</p>}
    </ConfirmDialog>
  );
}
