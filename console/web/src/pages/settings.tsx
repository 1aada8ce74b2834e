// What a bucket is set to: who may use it, versions, tags.
import { useState } from "preact/hooks";
import { go, href } from "../lib/route.ts";
import { setTags, tags } from "../lib/s3.ts";
import { isBlocked, policy, removeBucket, setBlocked, setPolicy, setVersioning, versioning } from "../lib/settings.ts";
import { Ask } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { Failure, Field, Heading, State, say, Waiting } from "../ui/parts.tsx";
import { Explain } from "./explain.tsx";
import { Path } from "./path.tsx";
import { may, type PageProps } from "./props.ts";
import { Tags } from "./tags.tsx";

export function Settings({ of, me }: PageProps) {
  const bucket = of.bucket ?? "";
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await removeBucket(bucket);
    say(`Deleted bucket ${bucket}.`);
    go("buckets");
  };
  return (
    <>
      <Path bucket={bucket} inside="" />
      <Heading>Settings for {bucket}</Heading>
      <Access bucket={bucket} />
      {may(me, "tenfour:GetCluster") && <Explain bucket={bucket} me={me} />}
      <Versions bucket={bucket} />
      <Tags of={bucket} load={() => tags(bucket)} save={(all) => setTags(bucket, undefined, all)} most={50} />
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
        <Ask
          title={`Delete bucket ${bucket}?`}
          verb="Delete"
          isDangerous
          act={remove}
          onClose={() => setDeleting(false)}
        >
          <p>Its policy and settings are deleted too, and its name becomes available to others.</p>
        </Ask>
      )}
    </>
  );
}

/** What people want most often, to begin with. */
function samples(bucket: string): Record<string, unknown> {
  const statement = (who: unknown, write: boolean) => ({
    Version: "2012-10-17",
    Statement: [
      { Effect: "Allow", Principal: who, Action: "s3:ListBucket", Resource: `arn:aws:s3:::${bucket}` },
      {
        Effect: "Allow",
        Principal: who,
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

function Access({ bucket }: { bucket: string }) {
  const known = useLoad(() => policy(bucket), ["policy", bucket]);
  const block = useLoad(() => isBlocked(bucket), ["block", bucket]);
  const [edited, setEdited] = useState<string>();
  const [error, setError] = useState<unknown>();
  const text = edited ?? known.value ?? "";
  const change = async (work: Promise<void>, words: string) => {
    setError(undefined);
    try {
      await work;
      say(words);
      setEdited(undefined);
      known.reload();
      block.reload();
    } catch (refused) {
      setError(refused);
    }
  };
  const save = (event: Event) => {
    event.preventDefault();
    void change(setPolicy(bucket, text), text.trim() ? "Policy saved." : "Policy removed.");
  };
  return (
    <section aria-labelledby="access">
      <h2 id="access">Permissions</h2>
      <p>The bucket's owner has full access. A bucket policy grants or denies access to others.</p>
      <Failure error={known.error} />
      {known.isLoading && known.value === undefined && <Waiting />}
      {known.value !== undefined && (
        <form onSubmit={save}>
          <Field
            label="Policy"
            value={text}
            rows={text ? 16 : 4}
            onInput={setEdited}
            hint="An IAM policy in JSON. Leave it empty to remove the policy."
          />
          <p class="tools">
            <span>Templates:</span>
            {Object.entries(samples(bucket)).map(([words, sample]) => (
              <button type="button" key={words} onClick={() => setEdited(JSON.stringify(sample, null, 2))}>
                {words}
              </button>
            ))}
          </p>
          <Failure error={error} />
          {edited !== undefined && edited !== known.value && (
            <p class="tools">
              <button type="submit" class="main">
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
        <label class="tick">
          <input
            type="checkbox"
            checked={block.value}
            onChange={(event) =>
              change(
                setBlocked(bucket, event.currentTarget.checked),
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

function Versions({ bucket }: { bucket: string }) {
  const known = useLoad(() => versioning(bucket), ["versioning", bucket]);
  const [isAsked, setAsked] = useState(false);
  const isOn = known.value === "Enabled";
  const act = async () => {
    await setVersioning(bucket, isOn ? "Suspended" : "Enabled");
    known.reload();
  };
  return (
    <section aria-labelledby="versions">
      <h2 id="versions">Versioning</h2>
      <Failure error={known.error} />
      {known.value !== undefined && (
        <p class="tools">
          <State kind={isOn ? "ok" : "plain"}>{isOn ? "enabled" : known.value ? "suspended" : "disabled"}</State>
          <span>
            {isOn
              ? "Overwritten and deleted files can be restored."
              : "Overwritten and deleted files cannot be restored."}
          </span>
          <button type="button" onClick={() => setAsked(true)}>
            {isOn ? "Suspend versioning" : "Enable versioning"}
          </button>
        </p>
      )}
      {isAsked && (
        <Ask
          title={isOn ? "Suspend versioning?" : "Enable versioning?"}
          verb={isOn ? "Suspend" : "Enable"}
          act={act}
          onClose={() => setAsked(false)}
        >
          <p>
            {isOn
              ? "Existing versions are kept and can still be restored. Files written from now on are lost when they are overwritten or deleted."
              : "Overwritten and deleted files will be kept as noncurrent versions. They use capacity until you or a lifecycle rule delete them."}
          </p>
        </Ask>
      )}
    </section>
  );
}
