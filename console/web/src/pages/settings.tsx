// The settings of a bucket: permissions, versioning and tags.
import { useState } from "preact/hooks";
import { href, navigate } from "../lib/route.ts";
import { getTags, putTags } from "../lib/s3.ts";
import {
  deleteBucket,
  isBlocked,
  policy,
  setPolicy,
  setPublicAccessBlock,
  setVersioning,
  versioning,
} from "../lib/settings.ts";
import { ErrorNotice, Field, Heading, Loading, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { AccessCheck } from "./access-check.tsx";
import { Breadcrumbs } from "./breadcrumbs.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { Tags } from "./tags.tsx";

export function Settings({ params, me }: PageProps) {
  const bucket = params.bucket ?? "";
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await deleteBucket(bucket);
    showToast(`Deleted bucket ${bucket}.`);
    navigate("buckets");
  };
  return (
    <>
      <Breadcrumbs bucket={bucket} parent="" />
      <Heading>Settings for {bucket}</Heading>
      <Permissions bucket={bucket} />
      {isAllowed(me, "tenfour:GetCluster") && <AccessCheck bucket={bucket} me={me} />}
      <VersioningSettings bucket={bucket} />
      <Tags cacheKey={bucket} load={() => getTags(bucket)} save={(all) => putTags(bucket, undefined, all)} limit={50} />
      <section aria-labelledby="remove">
        <h2 id="remove">Delete bucket</h2>
        <p>
          Only an empty bucket can be deleted: <a href={href("bucket", { bucket })}>view its contents</a>.
        </p>
        <button type="button" class="danger" onClick={() => setDeleting(true)}>
          Delete {bucket}
        </button>
      </section>
      {isDeleting && (
        <ConfirmDialog
          title={`Delete bucket ${bucket}?`}
          confirmLabel="Delete"
          isDangerous
          onConfirm={remove}
          onClose={() => setDeleting(false)}
        >
          <p>Its policy and settings are deleted too, and its name becomes available to others.</p>
        </ConfirmDialog>
      )}
    </>
  );
}

function policyTemplates(bucket: string): Record<string, unknown> {
  const statement = (principal: unknown, write: boolean) => ({
    Version: "2012-10-17",
    Statement: [
      { Effect: "Allow", Principal: principal, Action: "s3:ListBucket", Resource: `arn:aws:s3:::${bucket}` },
      {
        Effect: "Allow",
        Principal: principal,
        Action: write ? ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"] : "s3:GetObject",
        Resource: `arn:aws:s3:::${bucket}/*`,
      },
    ],
  });
  const user = { AWS: "arn:aws:iam::000000000000:user/NAME" };
  return {
    "Read-only for one user": statement(user, false),
    "Read and write for one user": statement(user, true),
    "Public read": statement("*", false),
  };
}

function Permissions({ bucket }: { bucket: string }) {
  const saved = useLoad(() => policy(bucket), ["policy", bucket]);
  const block = useLoad(() => isBlocked(bucket), ["block", bucket]);
  const [edited, setEdited] = useState<string>();
  const [error, setError] = useState<unknown>();
  const text = edited ?? saved.value ?? "";
  const apply = async (request: Promise<void>, label: string) => {
    setError(undefined);
    try {
      await request;
      showToast(label);
      setEdited(undefined);
      saved.reload();
      block.reload();
    } catch (cause) {
      setError(cause);
    }
  };
  const save = (event: Event) => {
    event.preventDefault();
    void apply(setPolicy(bucket, text), text.trim() ? "Policy saved." : "Policy removed.");
  };
  return (
    <section aria-labelledby="access">
      <h2 id="access">Permissions</h2>
      <p>The bucket's owner has full access. A bucket policy grants or denies access to others.</p>
      <ErrorNotice error={saved.error} />
      {saved.isLoading && saved.value === undefined && <Loading />}
      {saved.value !== undefined && (
        <form onSubmit={save}>
          <Field
            label="Policy"
            value={text}
            rows={text ? 16 : 4}
            onInput={setEdited}
            hint="An IAM policy in JSON. Leave it empty to remove the policy."
          />
          <p class="toolbar">
            <span>Templates:</span>
            {Object.entries(policyTemplates(bucket)).map(([label, template]) => (
              <button type="button" key={label} onClick={() => setEdited(JSON.stringify(template, null, 2))}>
                {label}
              </button>
            ))}
          </p>
          <ErrorNotice error={error} />
          {edited !== undefined && edited !== saved.value && (
            <p class="toolbar">
              <button type="submit" class="primary">
                Save policy
              </button>
              <button type="button" onClick={() => setEdited(undefined)}>
                Discard changes
              </button>
            </p>
          )}
        </form>
      )}
      {block.value !== undefined && (
        <label class="checkbox">
          <input
            type="checkbox"
            checked={block.value}
            onChange={(event) =>
              apply(
                setPublicAccessBlock(bucket, event.currentTarget.checked),
                event.currentTarget.checked ? "Public access blocked." : "Public access unblocked.",
              )
            }
          />
          Block public access, regardless of the policy
        </label>
      )}
    </section>
  );
}

function VersioningSettings({ bucket }: { bucket: string }) {
  const saved = useLoad(() => versioning(bucket), ["versioning", bucket]);
  const [isConfirming, setConfirming] = useState(false);
  const isEnabled = saved.value === "Enabled";
  const onConfirm = async () => {
    await setVersioning(bucket, isEnabled ? "Suspended" : "Enabled");
    saved.reload();
  };
  return (
    <section aria-labelledby="versions">
      <h2 id="versions">Versioning</h2>
      <ErrorNotice error={saved.error} />
      {saved.value !== undefined && (
        <p class="toolbar">
          <Status kind={isEnabled ? "ok" : "plain"}>
            {isEnabled ? "enabled" : saved.value ? "suspended" : "disabled"}
          </Status>
          <span>
            {isEnabled
              ? "Overwritten and deleted files can be restored."
              : "Overwritten and deleted files cannot be restored."}
          </span>
          <button type="button" onClick={() => setConfirming(true)}>
            {isEnabled ? "Suspend versioning" : "Enable versioning"}
          </button>
        </p>
      )}
      {isConfirming && (
        <ConfirmDialog
          title={isEnabled ? "Suspend versioning?" : "Enable versioning?"}
          confirmLabel={isEnabled ? "Suspend" : "Enable"}
          onConfirm={onConfirm}
          onClose={() => setConfirming(false)}
        >
          <p>
            {isEnabled
              ? "Existing versions are kept and can still be restored. Files written from now on are lost when they are overwritten or deleted."
              : "Overwritten and deleted files will be kept as noncurrent versions. They use capacity until you or a lifecycle rule delete them."}
          </p>
        </ConfirmDialog>
      )}
    </section>
  );
}
