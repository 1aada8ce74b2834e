// A bucket's default encryption.
import { useState } from "preact/hooks";
import { getCluster, type Whoami } from "../../lib/admin.ts";
import { type Encryption, getEncryption, setEncryption } from "../../lib/settings.ts";
import { Checkbox, DetailList, Field, Pending, Section, Select, showToast } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import { isAllowed } from "../props.ts";
import type { SettingProps } from "./props.ts";

const ALGORITHMS: Record<string, string> = {
  "": "None",
  AES256: "SSE-S3, with the cluster's default key",
  "aws:kms": "SSE-KMS, with a named key",
};

export function EncryptionSettings({ bucket, me, can }: SettingProps) {
  const saved = useLoad(() => getEncryption(bucket), ["encryption", bucket]);
  const [isEditing, setEditing] = useState(false);
  const save = async (encryption: Encryption) => {
    await setEncryption(bucket, encryption);
    const isEnforcedByCluster = !encryption.algorithm && (await getEncryption(bucket)).algorithm;
    showToast(
      isEnforcedByCluster
        ? "Default removed. SSE-S3 still applies, because this cluster encrypts every object."
        : "Default encryption saved.",
    );
    saved.reload();
  };
  const { value } = saved;
  const isKms = value?.algorithm === "aws:kms";
  return (
    <Section title="Default encryption">
      <p>
        Applies to new objects whose upload names no encryption. To encrypt existing objects, an operator runs{" "}
        <code>tenfour admin encrypt --bucket {bucket}</code>.
      </p>
      <Pending load={saved} />
      {value && (
        <div class="panel">
          <DetailList
            items={[
              ["Encryption", ALGORITHMS[value.algorithm] ?? value.algorithm],
              ["Key", isKms && (value.keyId || "default")],
              ["Bucket key", isKms && (value.usesBucketKey ? "Enabled" : "Disabled")],
              ["SSE-C uploads", value.blocksCustomerKeys ? "Rejected" : "Allowed"],
            ]}
          />
        </div>
      )}
      {value && can("s3:PutEncryptionConfiguration") && (
        <button type="button" onClick={() => setEditing(true)}>
          Change encryption
        </button>
      )}
      {value && isEditing && <EncryptionDialog me={me} saved={value} onSave={save} onClose={() => setEditing(false)} />}
    </Section>
  );
}

interface EncryptionDialogProps {
  me: Whoami;
  saved: Encryption;
  onSave: (encryption: Encryption) => Promise<void>;
  onClose: () => void;
}

function EncryptionDialog({ me, saved, onSave, onClose }: EncryptionDialogProps) {
  const [draft, setDraft] = useState(saved);
  const update = (change: Partial<Encryption>) => setDraft({ ...draft, ...change });
  const keys = useLoad(
    async () => (isAllowed(me, "tenfour:GetCluster") ? (await getCluster()).encryption_keys : []),
    ["keys"],
  );
  const keyIds = keys.value?.filter(({ state }) => state === "enabled").map(({ id }) => id) ?? [];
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
            list={keyIds}
            placeholder="default"
            hint="A key of the cluster, of Vault or of AWS KMS."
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
      {!draft.algorithm && saved.blocksCustomerKeys && <p class="notice">SSE-C uploads will be allowed again.</p>}
    </ConfirmDialog>
  );
}
