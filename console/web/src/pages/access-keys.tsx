// The access keys of a user.
import { useState } from "preact/hooks";
import { formatDateTime } from "../lib/format.ts";
import { type AccessKey, createAccessKey, deleteAccessKey, listAccessKeys, setAccessKeyActive } from "../lib/iam.ts";
import { CopyField, ErrorNotice, LoadStatus, Section, Status } from "../ui/components.tsx";
import { ConfirmDialog, Dialog } from "../ui/dialog.tsx";
import { type PermissionCheck, useAction, useLoad } from "../ui/load.ts";

const KEYS_PER_USER_MAX = 2;

export function AccessKeys({ userName, can }: { userName: string; can: PermissionCheck }) {
  const keysLoad = useLoad(() => listAccessKeys(userName), ["keys", userName]);
  const { value: keys, reload } = keysLoad;
  const [newKey, setNewKey] = useState<{ id: string; secret: string }>();
  const [keyToDelete, setKeyToDelete] = useState<AccessKey>();
  const [error, runAction] = useAction(reload);
  return (
    <Section title="Access keys">
      <LoadStatus load={keysLoad} />
      <ErrorNotice error={error} />
      {keys && !keys.length && <p>No access keys. The user needs one to sign in or send requests.</p>}
      {keys && keys.length > 0 && (
        <ul class="item-list">
          {keys.map((key) => (
            <li key={key.id}>
              <span>
                {key.id} {key.isActive ? <Status kind="ok">active</Status> : <Status kind="warning">disabled</Status>}
                <span class="muted small key-use">
                  {key.lastUsed
                    ? `last used ${formatDateTime(key.lastUsed)}`
                    : can("iam:GetAccessKeyLastUsed") && "never used"}
                </span>
              </span>
              <span class="row-actions">
                {can("iam:UpdateAccessKey") && (
                  <button
                    type="button"
                    onClick={() => runAction(() => setAccessKeyActive(userName, key.id, !key.isActive))}
                  >
                    {key.isActive ? "Disable" : "Enable"}
                  </button>
                )}
                {can("iam:DeleteAccessKey") && (
                  <button type="button" class="danger" onClick={() => setKeyToDelete(key)}>
                    Delete
                  </button>
                )}
              </span>
            </li>
          ))}
        </ul>
      )}
      {keys &&
        can("iam:CreateAccessKey") &&
        (keys.length < KEYS_PER_USER_MAX ? (
          <button type="button" onClick={() => runAction(async () => setNewKey(await createAccessKey(userName)))}>
            New access key
          </button>
        ) : (
          <p class="muted small">A user can have at most two access keys, which allows for key rotation.</p>
        ))}
      {newKey && (
        <Dialog title={`New access key for ${userName}`} onClose={() => setNewKey(undefined)}>
          <p>
            <strong>The secret key is shown only once.</strong> Send both keys to the user over a secure channel.
          </p>
          <CopyField label="Access key" text={newKey.id} />
          <CopyField label="Secret key" text={newKey.secret} />
        </Dialog>
      )}
      {keyToDelete && (
        <ConfirmDialog
          title={`Delete access key ${keyToDelete.id}?`}
          confirmLabel="Delete"
          isDangerous
          onConfirm={async () => {
            await deleteAccessKey(userName, keyToDelete.id);
            reload();
          }}
          onClose={() => setKeyToDelete(undefined)}
        >
          <p>Clients that use this key lose access immediately. To test the effect first, disable the key.</p>
        </ConfirmDialog>
      )}
    </Section>
  );
}
