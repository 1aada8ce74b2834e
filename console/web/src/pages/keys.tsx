// The cluster's encryption keys, for SSE-S3 and SSE-KMS.
import { useState } from "preact/hooks";
import { createKmsKey, type KeyAction, type KmsKey, updateKmsKey } from "../lib/admin.ts";
import { formatDateTime } from "../lib/format.ts";
import { href } from "../lib/route.ts";
import { DetailList, Field, Heading, LoadStatus, Section, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { Table } from "../ui/table.tsx";
import { AdminCommand } from "./advice.tsx";
import { useCluster } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";

const MANAGE_KEYS_ACTION = "tenfour:ManageKeys";

const formatUnixTime = (seconds: number | null): string => formatDateTime(new Date((seconds ?? 0) * 1000));
const formatLastRotation = (key: KmsKey): string => (key.versions > 1 ? formatUnixTime(key.rotated_s) : "never");

function keyStatus({ state, delete_at_s: deleteAtSeconds }: KmsKey) {
  if (state === "pending-deletion")
    return (
      <Status kind="critical">
        {deleteAtSeconds ? `to be deleted on ${formatUnixTime(deleteAtSeconds)}` : "pending deletion"}
      </Status>
    );
  return <Status kind={state === "enabled" ? "ok" : "warning"}>{state}</Status>;
}

export function EncryptionKeyList({ currentUser }: PageProps) {
  const cluster = useCluster();
  const [draft, setDraft] = useState<{ id: string; description: string }>();
  const keys = cluster.value?.encryption_keys;
  const create = async (id: string, description: string) => {
    await createKmsKey(id, description);
    showToast(`Created key ${id}.`);
    cluster.reload();
  };
  return (
    <>
      <Heading>Encryption keys</Heading>
      <p class="muted">
        The cluster's own keys, for SSE-S3 and SSE-KMS. Vault and AWS KMS keys are managed in those services.
      </p>
      {isAllowed(currentUser, MANAGE_KEYS_ACTION) && (
        <div class="toolbar">
          <button type="button" class="primary" onClick={() => setDraft({ id: "", description: "" })}>
            New key
          </button>
        </div>
      )}
      <LoadStatus load={cluster} />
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
          { label: "Created", class: "wide-only nowrap", cell: (key) => formatUnixTime(key.created_s) },
          { label: "Last rotated", cell: formatLastRotation },
        ]}
      />
      {draft && (
        <ConfirmDialog
          title="New key"
          confirmLabel="Create"
          isIncomplete={!draft.id}
          onConfirm={() => create(draft.id, draft.description)}
          onClose={() => setDraft(undefined)}
        >
          <Field
            label="Key id"
            value={draft.id}
            onInput={(id) => setDraft({ ...draft, id })}
            hint="Letters, digits, hyphens, underscores and dots. Requests refer to the key by this id."
            autofocus
            required
          />
          <Field
            label="Description"
            value={draft.description}
            onInput={(description) => setDraft({ ...draft, description })}
            placeholder="optional"
          />
        </ConfirmDialog>
      )}
    </>
  );
}

const ACTIONS: Record<KeyAction, { label: string; effect: string; isDangerous?: boolean }> = {
  rotate: { label: "Rotate", effect: "New objects use new key material. Existing objects stay readable." },
  enable: { label: "Enable", effect: "Objects that use this key can be read and written again." },
  disable: {
    label: "Disable",
    effect: "Objects that use this key cannot be read or written until it is enabled again.",
    isDangerous: true,
  },
  restrict: {
    label: "Restrict",
    effect: "With SSE-KMS, users then need kms:GenerateDataKey to write and kms:Decrypt to read.",
  },
  unrestrict: { label: "Remove restriction", effect: "Everybody who may read or write an object may use its key." },
  delete: {
    label: "Schedule deletion",
    effect:
      "The key is disabled now and deleted in 30 days. All objects that use it then become permanently unreadable.",
    isDangerous: true,
  },
  "cancel-deletion": { label: "Cancel deletion", effect: "The key is kept. It stays disabled until you enable it." },
};

function availableActions({ state, restricted }: KmsKey): KeyAction[] {
  if (state === "pending-deletion") return ["cancel-deletion"];
  const restriction = restricted ? "unrestrict" : "restrict";
  return state === "enabled" ? ["rotate", restriction, "disable", "delete"] : ["enable", restriction, "delete"];
}

export function EncryptionKeyPage({ params, currentUser }: PageProps) {
  const id = params.id ?? "";
  const cluster = useCluster();
  const [pendingAction, setPendingAction] = useState<KeyAction>();
  const [typedId, setTypedId] = useState("");
  const key = cluster.value?.encryption_keys.find((candidate) => candidate.id === id);
  const apply = async (action: KeyAction) => {
    await updateKmsKey(id, action);
    showToast(`Updated key ${id}.`);
    cluster.reload();
  };
  const close = () => {
    setPendingAction(undefined);
    setTypedId("");
  };
  return (
    <>
      <nav class="breadcrumbs" aria-label="Path">
        <a href={href("keys")}>Encryption keys</a>
      </nav>
      <Heading>{id}</Heading>
      <LoadStatus load={cluster} />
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
              ["Created", formatUnixTime(key.created_s)],
              ["Last rotated", formatLastRotation(key)],
              ["Versions", key.versions],
            ]}
          />
        </div>
      )}
      {key && isAllowed(currentUser, MANAGE_KEYS_ACTION) && (
        <Section title="Actions">
          <ul class="action-list">
            {availableActions(key).map((action) => (
              <li key={action}>
                <button
                  type="button"
                  class={ACTIONS[action].isDangerous ? "danger" : ""}
                  onClick={() => setPendingAction(action)}
                >
                  {ACTIONS[action].label}
                </button>
                <span>{ACTIONS[action].effect}</span>
              </li>
            ))}
          </ul>
        </Section>
      )}
      {pendingAction && (
        <ConfirmDialog
          title={`${ACTIONS[pendingAction].label}: ${id}`}
          confirmLabel={ACTIONS[pendingAction].label}
          isDangerous={Boolean(ACTIONS[pendingAction].isDangerous)}
          isIncomplete={pendingAction === "delete" && typedId !== id}
          onConfirm={() => apply(pendingAction)}
          onClose={close}
        >
          <p>{ACTIONS[pendingAction].effect}</p>
          {pendingAction === "delete" && (
            <>
              <p>
                To count the objects that use this key, run:
                <AdminCommand words={["kms", "usage", id]} />
              </p>
              <Field
                label="Type the key's id to confirm"
                value={typedId}
                onInput={setTypedId}
                hint="Scheduling can take half a minute."
                autofocus
              />
            </>
          )}
        </ConfirmDialog>
      )}
    </>
  );
}
