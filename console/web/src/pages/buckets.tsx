// The list of buckets, with their usage.
import { useState } from "preact/hooks";
import { getUsage, type Usage } from "../lib/admin.ts";
import { precedingBucketName } from "../lib/encode.ts";
import { formatBytes, formatCount, formatDateTime } from "../lib/format.ts";
import { href, navigate } from "../lib/route.ts";
import { type Bucket, listBuckets, PAGE_SIZE } from "../lib/s3.ts";
import { createBucket } from "../lib/settings.ts";
import { ErrorNotice, Field, Heading, Loading, Pager } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useDebounced, useLoad, usePages } from "../ui/load.ts";
import { isAllowed, type PageProps } from "./props.ts";

async function loadUsage(visible: Bucket[]): Promise<Map<string, Usage>> {
  const first = visible[0];
  const all = first ? await getUsage(precedingBucketName(first.name), PAGE_SIZE) : [];
  return new Map(all.map((entry) => [entry.name, entry]));
}

export function BucketList({ me }: PageProps) {
  const [filter, setFilter] = useState("");
  const [isCreating, setCreating] = useState(false);
  const prefix = useDebounced(filter);
  const pages = usePages((token) => listBuckets(prefix, token), ["buckets", prefix]);
  const canSeeUsage = isAllowed(me, "tenfour:GetCluster");
  const names = pages.items.map(({ name }) => name);
  const usageByBucket = useLoad(
    () => (canSeeUsage ? loadUsage(pages.items) : Promise.resolve(new Map<string, Usage>())),
    ["usage", names, canSeeUsage],
  );
  const cell = (name: string, format: (entry: Usage) => string) => {
    const entry = usageByBucket.value?.get(name);
    return entry ? format(entry) : "";
  };
  const isEmpty = Boolean(pages.value) && !pages.items.length;
  return (
    <>
      <Heading>Buckets</Heading>
      <div class="toolbar">
        <Field label="Filter by prefix" type="search" value={filter} onInput={setFilter} />
        <button type="button" class="primary" onClick={() => setCreating(true)}>
          New bucket
        </button>
      </div>
      <ErrorNotice error={pages.error} retry={pages.reload} />
      {!pages.value && !pages.error && <Loading />}
      {isEmpty && (
        <p>
          {prefix ? `No bucket name starts with “${prefix}”.` : "You have no buckets yet. Create one to upload files."}
        </p>
      )}
      {pages.items.length > 0 && (
        <div class="scrollable">
          <table>
            <thead>
              <tr>
                <th scope="col">Name</th>
                {canSeeUsage && (
                  <>
                    <th scope="col" class="number">
                      Objects
                    </th>
                    <th scope="col" class="number">
                      Size
                    </th>
                  </>
                )}
                <th scope="col" class="wide-only">
                  Created
                </th>
              </tr>
            </thead>
            <tbody>
              {pages.items.map(({ name, created }) => (
                <tr key={name}>
                  <th scope="row" class="key">
                    <a href={href("bucket", { bucket: name })}>{name}</a>
                  </th>
                  {canSeeUsage && (
                    <>
                      <td class="number">{cell(name, (entry) => formatCount(entry.objects))}</td>
                      <td class="number">
                        {cell(name, (entry) =>
                          entry.quota_bytes
                            ? `${formatBytes(entry.bytes)} of ${formatBytes(entry.quota_bytes)}`
                            : formatBytes(entry.bytes),
                        )}
                      </td>
                    </>
                  )}
                  <td class="wide-only">{formatDateTime(created)}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Pager pages={pages} size={PAGE_SIZE} what="buckets" />
      {isCreating && <NewBucket onClose={() => setCreating(false)} />}
    </>
  );
}

function NewBucket({ onClose }: { onClose: () => void }) {
  const [name, setName] = useState("");
  const onConfirm = async () => {
    await createBucket(name);
    navigate("bucket", { bucket: name });
  };
  return (
    <ConfirmDialog
      title="New bucket"
      confirmLabel="Create"
      onConfirm={onConfirm}
      onClose={onClose}
      isIncomplete={!name}
    >
      <Field
        label="Name"
        value={name}
        onInput={setName}
        hint="3 to 63 lower-case letters, digits, dots and hyphens. A bucket cannot be renamed."
        autofocus
        required
      />
    </ConfirmDialog>
  );
}
