// A bucket's default encryption.
import { useState } from "preact/hooks";
import { getCluster, type Whoami } from "../../lib/admin.ts";
import { type Encryption, getEncryption, setEncryption } from "../../lib/settings.ts";
import { Checkbox, DetailList, Field, LoadStatus, Section, Select, showToast } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import { isAllowed } from "../props.ts";
import type { SettingProps } from "./props.ts";

const ALGORITHMS: Record<string, string> = {
  "": "None",
  AES256: "SSE-S3, with the cluster's default key",
  "aws:kms": "SSE-KMS, with a named key",
};

export function EncryptionSettings({ bucket, currentUser, can }: SettingProps) {
  const encryptionLoad = useLoad(() => getEncryption(bucket), ["encryption", bucket]);
  const [isEditing, setEditing] = useState(false);
  const save = async (encryption: Encryption) => {
    await setEncryption(bucket, encryption);
    const isEnforcedByCluster = !encryption.algorithm && (await getEncryption(bucket)).algorithm;
    showToast(
      isEnforcedByCluster
        ? "Default removed. SSE-S3 still applies, because this cluster encrypts every object."
        : "Default encryption saved.",
    );
    encryptionLoad.reload();
  };
  const { value: storedEncryption } = encryptionLoad;
  const isKms = storedEncryption?.algorithm === "aws:kms";
  return (
    <Section title="Default encryption">
      <p>
        Applies to new objects that are uploaded without encryption headers. To encrypt existing objects, an operator
        runs <code>tenfour admin encrypt --bucket {bucket}</code>.
      </p>
      <LoadStatus load={encryptionLoad} />
      {storedEncryption && (
        <div class="panel">
          <DetailList
            items={[
              ["Encryption", ALGORITHMS[storedEncryption.algorithm] ?? storedEncryption.algorithm],
              ["Key", isKms && (storedEncryption.keyId || "default")],
              ["Bucket key", isKms && (storedEncryption.usesBucketKey ? "Enabled" : "Disabled")],
              ["SSE-C uploads", storedEncryption.blocksCustomerKeys ? "Rejected" : "Allowed"],
            ]}
          />
        </div>
      )}
      {storedEncryption && can("s3:PutEncryptionConfiguration") && (
        <button type="button" onClick={() => setEditing(true)}>
          Change encryption
        </button>
      )}
      {storedEncryption && isEditing && (
        <EncryptionDialog
          currentUser={currentUser}
          storedEncryption={storedEncryption}
          onSave={save}
          onClose={() => setEditing(false)}
        />
      )}
    </Section>
  );
}

interface EncryptionDialogProps {
  currentUser: Whoami;
  storedEncryption: Encryption;
  onSave: (encryption: Encryption) => Promise<void>;
  onClose: () => void;
}

function EncryptionDialog({ currentUser, storedEncryption, onSave, onClose }: EncryptionDialogProps) {
  const [draft, setDraft] = useState(storedEncryption);
  const update = (change: Partial<Encryption>) => setDraft({ ...draft, ...change });
  const kmsKeys = useLoad(
    async () => (isAllowed(currentUser, "tenfour:GetCluster") ? (await getCluster()).encryption_keys : []),
    ["keys"],
  );
  const keyIds = kmsKeys.value?.filter(({ state }) => state === "enabled").map(({ id }) => id) ?? [];
  return (
    <ConfirmDialog title="Default encryption" confirmLabel="Save" onConfirm={() => onSave(draft)} onClose={onClose}>
      <Select
        label="Encryption"
        value={draft.algorithm}
        options={Object.entries(ALGORITHMS)}
        onChange={(algorithm) => update({ algorithm })}
      />
      {draft.algorithm === "aws:kms" && (
        <>
          <Field
            label="Key"
            value={draft.keyId}
            onInput={(keyId) => update({ keyId })}
            suggestions={keyIds}
            placeholder="default"
            hint="The id of a key stored in this cluster, Vault or AWS KMS."
          />
          <Checkbox checked={draft.usesBucketKey} onChange={(usesBucketKey) => update({ usesBucketKey })}>
            Use a bucket key, for fewer requests to an external key service
          </Checkbox>
        </>
      )}
      {draft.algorithm && (
        <Checkbox checked={draft.blocksCustomerKeys} onChange={(blocksCustomerKeys) => update({ blocksCustomerKeys })}>
          Reject uploads with the client's own key (SSE-C)
        </Checkbox>
      )}
      {!draft.algorithm && storedEncryption.blocksCustomerKeys && (
        <p class="notice">SSE-C uploads will be allowed again.</p>
      )}
    </ConfirmDialog>
  );
}
