import { listBuckets, type Usage } from "../../lib/admin.ts";
import { formatBytes, formatCount } from "../../lib/format.ts";
import { DetailList, Pending, Section, UsageBar } from "../../ui/components.tsx";
import { useLoad } from "../../ui/load.ts";
import type { SettingProps } from "./props.ts";

/** Null if the user may not see the bucket's usage. */
export async function loadUsage(bucket: string): Promise<Usage | null> {
  const { items } = await listBuckets(bucket, undefined, 1);
  return items.find(({ name }) => name === bucket)?.usage ?? null;
}

function describeUse(used: number, limit: number | null, format: (value: number) => string) {
  if (limit === null) return `${format(used)}, no limit`;
  const label = `${format(used)} of ${format(limit)}`;
  return (
    <>
      <UsageBar percent={limit ? (used / limit) * 100 : 100} label={label} /> {label}
    </>
  );
}

export function Quota({ bucket }: SettingProps) {
  const usage = useLoad(() => loadUsage(bucket), ["usage", bucket]);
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
              ["Size", describeUse(value.bytes, value.quota_bytes, formatBytes)],
              ["Objects", describeUse(value.objects, value.quota_objects, formatCount)],
            ]}
          />
        </div>
      )}
    </Section>
  );
}
