// The page of one user: access keys and permissions.
import { useState } from "preact/hooks";
import { formatDateTime } from "../lib/format.ts";
import {
  type AccessKey,
  attachPolicy,
  createKey,
  deleteInlinePolicy,
  deleteKey,
  deleteUser,
  detachPolicy,
  getInlinePolicy,
  listAccessKeys,
  listAttachedPolicies,
  listGroups,
  listInlinePolicies,
  listPolicies,
  putInlinePolicy,
  SecretKeyRequired,
  setActive,
} from "../lib/iam.ts";
import { href, navigate } from "../lib/route.ts";
import { CopyField, ErrorNotice, Field, Heading, Loading, Select, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog, Dialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { Unlock } from "../ui/unlock.tsx";
import type { PageProps } from "./props.ts";
import { UNLOCK_REASON } from "./users.tsx";

export function UserPage({ params, me }: PageProps) {
  const name = params.name ?? "";
  const keys = useLoad(() => listAccessKeys(name), ["keys", name]);
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await deleteUser(name);
    showToast(`Deleted user ${name}.`);
    navigate("users");
  };
  return (
    <>
      <nav class="breadcrumbs" aria-label="Path">
        <a href={href("users")}>Users</a>
      </nav>
      <Heading>{name}</Heading>
      {keys.error instanceof SecretKeyRequired ? (
        <Unlock reason={UNLOCK_REASON} onDone={keys.reload} />
      ) : (
        <>
          <AccessKeys name={name} keys={keys.value} error={keys.error} reload={keys.reload} />
          <Permissions name={name} />
          {me.user !== name && (
            <section aria-labelledby="remove">
              <h2 id="remove">Delete user</h2>
              <button type="button" class="danger" onClick={() => setDeleting(true)}>
                Delete {name}
              </button>
            </section>
          )}
        </>
      )}
      {isDeleting && (
        <ConfirmDialog
          title={`Delete ${name}?`}
          confirmLabel="Delete"
          isDangerous
          onConfirm={remove}
          onClose={() => setDeleting(false)}
        >
          <p>The user's access keys and sessions stop working. Objects that the user stored are kept.</p>
        </ConfirmDialog>
      )}
    </>
  );
}

interface AccessKeysProps {
  name: string;
  keys: AccessKey[] | undefined;
  error: unknown;
  reload: () => void;
}

function AccessKeys({ name, keys, error, reload }: AccessKeysProps) {
  const [created, setCreated] = useState<{ id: string; secret: string }>();
  const [keyToDelete, setKeyToDelete] = useState<AccessKey>();
  const [failure, setFailure] = useState<unknown>();
  const attempt = async (work: () => Promise<unknown>) => {
    setFailure(undefined);
    await work().then(reload, setFailure);
  };
  return (
    <section aria-labelledby="keys">
      <h2 id="keys">Access keys</h2>
      <ErrorNotice error={error ?? failure} />
      {!keys && !error && <Loading />}
      {keys && !keys.length && <p>No access keys. The user needs one to sign in or send requests.</p>}
      {keys && keys.length > 0 && (
        <ul class="permissions">
          {keys.map((key) => (
            <li key={key.id}>
              <span>
                {key.id} {key.isActive ? <Status kind="ok">active</Status> : <Status kind="warning">disabled</Status>}
                <span class="muted small">
                  {" "}
                  {key.lastUsed ? `last used ${formatDateTime(key.lastUsed)}` : "never used"}
                </span>
              </span>
              <span>
                <button type="button" onClick={() => attempt(() => setActive(name, key.id, !key.isActive))}>
                  {key.isActive ? "Disable" : "Enable"}
                </button>{" "}
                <button type="button" class="danger" onClick={() => setKeyToDelete(key)}>
                  Delete
                </button>
              </span>
            </li>
          ))}
        </ul>
      )}
      <button
        type="button"
        onClick={() => attempt(async () => setCreated(await createKey(name)))}
        disabled={!keys || keys.length >= 2}
      >
        New access key
      </button>
      {keys && keys.length >= 2 && (
        <p class="muted small">A user can have at most two access keys, which allows for key rotation.</p>
      )}
      {created && (
        <Dialog title={`New access key for ${name}`} onClose={() => setCreated(undefined)}>
          <p>
            <strong>The secret key is shown only once.</strong> Send both keys to the user over a secure channel.
          </p>
          <CopyField label="Access key" text={created.id} />
          <CopyField label="Secret key" text={created.secret} />
        </Dialog>
      )}
      {keyToDelete && (
        <ConfirmDialog
          title={`Delete access key ${keyToDelete.id}?`}
          confirmLabel="Delete"
          isDangerous
          onConfirm={async () => {
            await deleteKey(name, keyToDelete.id);
            reload();
          }}
          onClose={() => setKeyToDelete(undefined)}
        >
          <p>Clients that use this key lose access immediately. To test the effect first, disable the key.</p>
        </ConfirmDialog>
      )}
    </section>
  );
}

async function loadPermissions(name: string) {
  const [attached, inline, groups, all] = await Promise.all([
    listAttachedPolicies(name),
    listInlinePolicies(name),
    listGroups(name),
    listPolicies().catch(() => []),
  ]);
  return { attached, inline, groups, all };
}

function Permissions({ name }: { name: string }) {
  const { value, error, reload } = useLoad(() => loadPermissions(name), ["rights", name]);
  const [selectedArn, setSelectedArn] = useState("");
  const [failure, setFailure] = useState<unknown>();
  const [edited, setEdited] = useState<{ policy: string; text: string; isNew: boolean }>();
  const attempt = async (work: () => Promise<unknown>) => {
    setFailure(undefined);
    await work().then(reload, setFailure);
  };
  const open = async (policy: string) => {
    setFailure(undefined);
    await getInlinePolicy(name, policy).then((text) => setEdited({ policy, text, isNew: false }), setFailure);
  };
  const attachable = value?.all.filter(({ arn }) => !value.attached.some((candidate) => candidate.arn === arn)) ?? [];
  const template = {
    Version: "2012-10-17",
    Statement: [{ Effect: "Allow", Action: "s3:GetObject", Resource: "arn:aws:s3:::BUCKET/*" }],
  };
  return (
    <section aria-labelledby="permissions">
      <h2 id="permissions">Permissions</h2>
      <ErrorNotice error={error ?? failure} />
      {!value && !error && <Loading />}
      {value && (
        <>
          {value.attached.length + value.inline.length + value.groups.length === 0 && (
            <p>No permissions yet. Attach a policy, or create an inline policy.</p>
          )}
          <ul class="permissions">
            {value.attached.map(({ name: policy, arn }) => (
              <li key={arn}>
                <span>{policy}</span>
                <button
                  type="button"
                  aria-label={`Remove ${policy}`}
                  onClick={() => attempt(() => detachPolicy(name, arn))}
                >
                  Remove
                </button>
              </li>
            ))}
            {value.inline.map((policy) => (
              <li key={policy}>
                <span>{policy} (inline)</span>
                <span>
                  <button type="button" aria-label={`Edit ${policy}`} onClick={() => open(policy)}>
                    Edit
                  </button>{" "}
                  <button
                    type="button"
                    aria-label={`Remove ${policy}`}
                    onClick={() => attempt(() => deleteInlinePolicy(name, policy))}
                  >
                    Remove
                  </button>
                </span>
              </li>
            ))}
            {value.groups.map((group) => (
              <li key={group}>
                <span>Inherited from group {group}</span>
              </li>
            ))}
          </ul>
          <div class="toolbar">
            {attachable.length > 0 && (
              <>
                <Select
                  label="Policy"
                  value={selectedArn}
                  options={[
                    ["", "Select a policy"],
                    ...attachable.map((candidate): [string, string] => [candidate.arn, candidate.name]),
                  ]}
                  onChange={setSelectedArn}
                />
                <button
                  type="button"
                  disabled={!selectedArn}
                  onClick={() => attempt(() => attachPolicy(name, selectedArn).then(() => setSelectedArn("")))}
                >
                  Attach
                </button>
              </>
            )}
            <button
              type="button"
              onClick={() => setEdited({ policy: "", text: JSON.stringify(template, null, 2), isNew: true })}
            >
              Create inline policy
            </button>
          </div>
        </>
      )}
      {edited && (
        <ConfirmDialog
          title={edited.isNew ? `New inline policy for ${name}` : `Edit ${edited.policy} for ${name}`}
          confirmLabel="Save"
          isWide
          isIncomplete={!edited.policy}
          onConfirm={async () => {
            await putInlinePolicy(name, edited.policy, edited.text);
            reload();
          }}
          onClose={() => setEdited(undefined)}
        >
          {edited.isNew && (
            <Field
              label="Name"
              value={edited.policy}
              onInput={(policy) => setEdited({ ...edited, policy })}
              autofocus
            />
          )}
          <Field label="Policy" rows={14} value={edited.text} onInput={(text) => setEdited({ ...edited, text })} />
        </ConfirmDialog>
      )}
    </section>
  );
}
