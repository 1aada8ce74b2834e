// A bucket's policy and public access block.
import { useState } from "preact/hooks";
import { getPolicy, isPublicAccessBlocked, setPolicy, setPublicAccessBlock } from "../../lib/settings.ts";
import { Checkbox, ErrorNotice, Field, LoadStatus, Section, showToast } from "../../ui/components.tsx";
import { useAction, useLoad } from "../../ui/load.ts";
import { isAllowed } from "../props.ts";
import { AccessCheck } from "./access-check.tsx";
import type { SettingProps } from "./props.ts";

function policyTemplates(bucket: string): Record<string, unknown> {
  const policyFor = (principal: unknown, allowsWrite: boolean) => ({
    Version: "2012-10-17",
    Statement: [
      { Effect: "Allow", Principal: principal, Action: "s3:ListBucket", Resource: `arn:aws:s3:::${bucket}` },
      {
        Effect: "Allow",
        Principal: principal,
        Action: allowsWrite ? ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"] : "s3:GetObject",
        Resource: `arn:aws:s3:::${bucket}/*`,
      },
    ],
  });
  const userPrincipal = { AWS: "arn:aws:iam::000000000000:user/NAME" };
  return {
    "Read-only for one user": policyFor(userPrincipal, false),
    "Read and write for one user": policyFor(userPrincipal, true),
    "Public read": policyFor("*", false),
  };
}

export function Permissions({ bucket, currentUser, can }: SettingProps) {
  return (
    <>
      {can("s3:GetBucketPolicy") && <BucketPolicy bucket={bucket} canEdit={can("s3:PutBucketPolicy")} />}
      {can("s3:GetBucketPublicAccessBlock") && (
        <PublicAccess bucket={bucket} canEdit={can("s3:PutBucketPublicAccessBlock")} />
      )}
      {isAllowed(currentUser, "tenfour:GetCluster") && <AccessCheck bucket={bucket} currentUser={currentUser} />}
    </>
  );
}

function BucketPolicy({ bucket, canEdit }: { bucket: string; canEdit: boolean }) {
  const storedPolicy = useLoad(() => getPolicy(bucket), ["policy", bucket]);
  const [draftText, setDraftText] = useState<string>();
  const text = draftText ?? storedPolicy.value ?? "";
  const [error, runAction] = useAction(() => {
    showToast(text.trim() ? "Policy saved." : "Policy removed.");
    setDraftText(undefined);
    storedPolicy.reload();
  });
  const save = (event: Event) => {
    event.preventDefault();
    void runAction(() => setPolicy(bucket, text));
  };
  return (
    <Section title="Bucket policy">
      <p>The bucket's owner has full access. A bucket policy grants or denies access to others.</p>
      <LoadStatus load={storedPolicy} />
      {storedPolicy.value !== undefined &&
        !canEdit &&
        (text ? <pre class="panel">{text}</pre> : <p class="empty">This bucket has no policy.</p>)}
      {storedPolicy.value !== undefined && canEdit && (
        <form onSubmit={save}>
          <Field
            label="Policy"
            value={text}
            rows={text ? 16 : 4}
            onInput={setDraftText}
            hint="An IAM policy in JSON. Leave it empty to remove the policy."
          />
          <p class="toolbar">
            <span>Templates:</span>
            {Object.entries(policyTemplates(bucket)).map(([label, template]) => (
              <button type="button" key={label} onClick={() => setDraftText(JSON.stringify(template, null, 2))}>
                {label}
              </button>
            ))}
          </p>
          <ErrorNotice error={error} />
          {draftText !== undefined && draftText !== storedPolicy.value && (
            <p class="toolbar">
              <button type="submit" class="primary">
                Save policy
              </button>
              <button type="button" onClick={() => setDraftText(undefined)}>
                Discard changes
              </button>
            </p>
          )}
        </form>
      )}
    </Section>
  );
}

function PublicAccess({ bucket, canEdit }: { bucket: string; canEdit: boolean }) {
  const publicAccessBlock = useLoad(() => isPublicAccessBlocked(bucket), ["public-access", bucket]);
  const [error, runAction] = useAction(publicAccessBlock.reload);
  const saveBlock = async (isBlocked: boolean) => {
    await setPublicAccessBlock(bucket, isBlocked);
    showToast(isBlocked ? "Public access blocked." : "Public access unblocked.");
  };
  return (
    <Section title="Public access">
      <LoadStatus load={publicAccessBlock} />
      <ErrorNotice error={error} />
      {publicAccessBlock.value !== undefined && (
        <Checkbox
          checked={publicAccessBlock.value}
          disabled={!canEdit}
          onChange={(isBlocked) => runAction(() => saveBlock(isBlocked))}
        >
          Block public access, regardless of the policy
        </Checkbox>
      )}
    </Section>
  );
}
