// The list of buckets, with their usage.
import { useState } from "preact/hooks";
import { type Bucket, listBuckets } from "../lib/admin.ts";
import { formatBytes, formatCount, formatDateTime, formatDuration } from "../lib/format.ts";
import { href, navigate } from "../lib/route.ts";
import { createBucket } from "../lib/settings.ts";
import { BY_NAME } from "../lib/sort.ts";
import { Field, Heading, LoadStatus, Pager } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useDebounced, useSortedPages } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";
import { isAllowed, type PageProps } from "./props.ts";

const sortValue = ({ name, created_ms: created, usage }: Bucket, column: string) =>
  ({ name, created, objects: usage?.objects, size: usage?.bytes })[column];

function describeSize({ usage }: Bucket): string {
  if (!usage) return "–";
  return formatBytes(usage.bytes) + (usage.quota_bytes === null ? "" : ` of ${formatBytes(usage.quota_bytes)}`);
}

export function BucketList({ currentUser }: PageProps) {
  const [filter, setFilter] = useState("");
  const [sort, setSort] = useState(BY_NAME);
  const [isCreating, setCreating] = useState(false);
  const prefix = useDebounced(filter);
  const pages = useSortedPages(
    (token, limit) => listBuckets(prefix, token, limit),
    ["buckets", prefix],
    sort,
    sortValue,
  );
  const hasUsage = pages.items.some(({ usage }) => usage);
  const canCreate = isAllowed(currentUser, "s3:CreateBucket");
  const emptyText = canCreate
    ? "You have no buckets yet. Create one to upload files."
    : "No bucket has been shared with you. Ask an administrator for access.";
  return (
    <>
      <Heading>Buckets</Heading>
      <div class="toolbar">
        <Field label="Filter by prefix" type="search" value={filter} onInput={setFilter} />
        {canCreate && (
          <button type="button" class="primary" onClick={() => setCreating(true)}>
            New bucket
          </button>
        )}
      </div>
      <LoadStatus load={pages} />
      {pages.value && !pages.items.length && (
        <p class="empty">{prefix ? `No bucket name starts with “${prefix}”.` : emptyText}</p>
      )}
      <Table
        rows={pages.items}
        rowKey={({ name }) => name}
        sort={sort}
        onSort={setSort}
        isPartial={pages.isPartial}
        columns={[
          {
            label: "Name",
            sortBy: "name",
            class: "key",
            cell: ({ name }) => <a href={href("bucket", { bucket: name })}>{name}</a>,
          },
          hasUsage && {
            label: "Objects",
            sortBy: "objects",
            class: "number",
            cell: ({ usage }) => (usage ? formatCount(usage.objects) : "–"),
          },
          hasUsage && { label: "Size", sortBy: "size", class: "number", cell: describeSize },
          pages.items.some((bucket) => bucket.cache_expire_after_s) && {
            label: "Cache expiry",
            cell: ({ cache_expire_after_s: seconds }) => (seconds ? formatDuration(seconds) : "–"),
          },
          {
            label: "Created",
            sortBy: "created",
            class: "wide-only",
            cell: (bucket) => formatDateTime(new Date(bucket.created_ms)),
          },
        ]}
      />
      <Pager pages={pages} subject="buckets" />
      {isCreating && <NewBucketDialog onClose={() => setCreating(false)} />}
    </>
  );
}

function NewBucketDialog({ onClose }: { onClose: () => void }) {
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
