import type { KmsKey } from "../lib/admin.ts";
import { formatDateTime } from "../lib/format.ts";
import { href } from "../lib/route.ts";
import { DetailList, Heading, Pending, Status } from "../ui/components.tsx";
import { Table } from "../ui/table.tsx";
import { useCluster } from "./overview.tsx";
import type { PageProps } from "./props.ts";

const formatSeconds = (seconds: number | null): string => formatDateTime(new Date((seconds ?? 0) * 1000));
const lastRotation = (key: KmsKey): string => (key.versions > 1 ? formatSeconds(key.rotated_s) : "never");

function keyStatus({ state, delete_at_s: deleteAt }: KmsKey) {
  if (state === "pending-deletion")
    return (
      <Status kind="critical">{deleteAt ? `to be deleted on ${formatSeconds(deleteAt)}` : "pending deletion"}</Status>
    );
  return <Status kind={state === "enabled" ? "ok" : "warning"}>{state}</Status>;
}

export function Keys() {
  const cluster = useCluster();
  const keys = cluster.value?.encryption_keys;
  return (
    <>
      <Heading>Encryption keys</Heading>
      <p class="muted">
        The cluster's own keys, for SSE-S3 and SSE-KMS. Keys of Vault and AWS KMS are managed in those services.
      </p>
      <Pending load={cluster} />
      {keys?.length === 0 && (
        <p class="empty">No keys yet. The key “default” is created with the first encrypted object.</p>
      )}
      <Table
        rows={keys ?? []}
        rowKey={({ id }) => id}
        columns={[
          { label: "Key", class: "key", cell: ({ id }) => <a href={href("key", { id })}>{id}</a> },
          { label: "State", cell: keyStatus },
          { label: "Description", class: "wide-only key", cell: ({ description }) => description },
          { label: "Created", class: "wide-only nowrap", cell: (key) => formatSeconds(key.created_s) },
          { label: "Last rotated", cell: lastRotation },
        ]}
      />
    </>
  );
}

export function KeyPage({ params }: PageProps) {
  const id = params.id ?? "";
  const cluster = useCluster();
  const key = cluster.value?.encryption_keys.find((candidate) => candidate.id === id);
  return (
    <>
      <nav class="breadcrumbs" aria-label="Path">
        <a href={href("keys")}>Encryption keys</a>
      </nav>
      <Heading>{id}</Heading>
      <Pending load={cluster} />
      {cluster.value && !key && <p class="notice">This key does not exist.</p>}
      {key && (
        <div class="panel">
          <DetailList
            items={[
              ["State", keyStatus(key)],
              ["Description", key.description],
              [
                "May be used by",
                key.restricted ? "Users whose policies allow it" : "Everybody who may read or write the object",
              ],
              ["Created", formatSeconds(key.created_s)],
              ["Last rotated", lastRotation(key)],
              ["Versions", key.versions],
            ]}
          />
        </div>
      )}
    </>
  );
}
