// A bucket's usage and quota.
import { useState } from "preact/hooks";
import { listBuckets, setQuota, type Usage } from "../../lib/admin.ts";
import { formatBytes, formatCount } from "../../lib/format.ts";
import { DetailList, Field, LoadStatus, Section, Select, showToast, UsageBar } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import { isAllowed } from "../props.ts";
import type { SettingProps } from "./props.ts";

const UNITS = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"].map((name, power): [string, string] => [
  String(1024 ** power),
  name,
]);

type BucketUsage = Usage & { isCache: boolean };

/** Loads a bucket's usage and quota. Returns null if the user may not see them. */
export async function loadUsage(bucket: string): Promise<BucketUsage | null> {
  const { items } = await listBuckets(bucket, undefined, 1);
  const item = items.find(({ name }) => name === bucket);
  return item?.usage ? { ...item.usage, isCache: Boolean(item.cache_expire_after_s) } : null;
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

export function Quota({ bucket, currentUser }: SettingProps) {
  const usageLoad = useLoad(() => loadUsage(bucket), ["usage", bucket]);
  const [isEditing, setEditing] = useState(false);
  const { value: usage } = usageLoad;
  return (
    <Section title="Quota">
      <p>
        {usage?.isCache
          ? "This bucket is a cache. At a limit, its oldest objects are deleted. Parity does not count."
          : "Uploads that would exceed a limit are rejected. All versions count; parity does not."}
      </p>
      <LoadStatus load={usageLoad} />
      {usage === null && <p class="notice">The bucket's usage is not available at the moment.</p>}
      {usage && (
        <div class="panel">
          <DetailList
            items={[
              ["Size", describeUsage(usage.bytes, usage.quota_bytes, formatBytes)],
              ["Objects", describeUsage(usage.objects, usage.quota_objects, formatCount)],
            ]}
          />
        </div>
      )}
      {usage && isAllowed(currentUser, "tenfour:ManageQuotas") && (
        <button type="button" onClick={() => setEditing(true)}>
          Change quota
        </button>
      )}
      {usage && isEditing && (
        <QuotaDialog bucket={bucket} usage={usage} onDone={usageLoad.reload} onClose={() => setEditing(false)} />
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
  usage: BucketUsage;
  onDone: () => void;
  onClose: () => void;
}) {
  const storedLimitBytes = usage.quota_bytes;
  // Start with the largest unit in which the stored limit is a whole number.
  const [unitBytes, setUnitBytes] = useState(
    () =>
      (storedLimitBytes ? UNITS.findLast(([bytes]) => storedLimitBytes % Number(bytes) === 0)?.[0] : undefined) ??
      String(2 ** 30),
  );
  const [sizeText, setSizeText] = useState(
    storedLimitBytes === null ? "" : String(storedLimitBytes / Number(unitBytes)),
  );
  const [objectCountText, setObjectCountText] = useState(String(usage.quota_objects ?? ""));
  const [maxBytes, maxObjects] = [
    sizeText ? Math.round(Number(sizeText) * Number(unitBytes)) : null,
    objectCountText ? Number(objectCountText) : null,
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
          value={sizeText}
          onInput={setSizeText}
          autofocus
        />
        <Select label="Unit" value={unitBytes} options={UNITS} onChange={setUnitBytes} />
      </div>
      <Field
        label="Maximum number of objects"
        type="number"
        min={0}
        placeholder="no limit"
        value={objectCountText}
        onInput={setObjectCountText}
      />
      {isExceeded && (
        <p class="notice">
          The bucket already exceeds this quota.{" "}
          {usage.isCache ? "Its oldest objects will be deleted." : "Nothing is deleted, but uploads are rejected."}
        </p>
      )}
    </ConfirmDialog>
  );
}
