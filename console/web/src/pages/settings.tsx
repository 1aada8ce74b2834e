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
    say(`The bucket ${bucket} is deleted.`);
    go("buckets");
  };
  return (
    <>
      <Path bucket={bucket} inside="" />
      <Heading>Settings of {bucket}</Heading>
      <Access bucket={bucket} />
      {may(me, "tenfour:GetCluster") && <Explain bucket={bucket} me={me} />}
      <Versions bucket={bucket} />
      <Tags of={bucket} load={() => tags(bucket)} save={(all) => setTags(bucket, undefined, all)} most={50} />
      <section aria-labelledby="remove">
        <h2 id="remove">Delete the bucket</h2>
        <p>
          Only an empty bucket can be deleted: <a href={href("bucket", { bucket })}>look what is in it</a>.
        </p>
        <button type="button" class="danger" onClick={() => setDeleting(true)}>
          Delete {bucket}
        </button>
      </section>
      {isDeleting && (
        <Ask
          title={`Delete the bucket ${bucket}?`}
          verb="Delete"
          isDangerous
          act={remove}
          onClose={() => setDeleting(false)}
        >
          <p>Its policy and settings go with it, and its name is free for others.</p>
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
    "A user may read": statement(user, false),
    "A user may read and write": statement(user, true),
    "Everybody may read, without keys": statement("*", false),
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
    void change(setPolicy(bucket, text), text.trim() ? "The policy is in force." : "The bucket has no policy now.");
  };
  return (
    <section aria-labelledby="access">
      <h2 id="access">Who may use it</h2>
      <p>The bucket's owner may do everything here. A policy lets others in, or keeps them out.</p>
      <Failure error={known.error} />
      {known.isLoading && known.value === undefined && <Waiting />}
      {known.value !== undefined && (
        <form onSubmit={save}>
          <Field
            label="Policy"
            value={text}
            rows={text ? 16 : 4}
            onInput={setEdited}
            hint="JSON, in the language of Amazon's IAM. Empty: no policy."
          />
          <p class="tools">
            <span>Begin with:</span>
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
                Save the policy
              </button>
              <button type="button" onClick={() => setEdited(undefined)}>
                Forget the changes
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
                event.currentTarget.checked ? "The public is kept out." : "A policy may let the public in now.",
              )
            }
          />
          Keep the public out, whatever the policy says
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
      <h2 id="versions">Versions</h2>
      <Failure error={known.error} />
      {known.value !== undefined && (
        <p class="tools">
          <State kind={isOn ? "ok" : "plain"}>{isOn ? "kept" : known.value ? "no longer kept" : "not kept"}</State>
          <span>
            {isOn ? "Files that are replaced or deleted can be brought back." : "What is replaced or deleted is gone."}
          </span>
          <button type="button" onClick={() => setAsked(true)}>
            {isOn ? "Stop keeping them" : "Keep versions"}
          </button>
        </p>
      )}
      {isAsked && (
        <Ask
          title={isOn ? "Stop keeping versions?" : "Keep versions?"}
          verb={isOn ? "Stop" : "Keep them"}
          act={act}
          onClose={() => setAsked(false)}
        >
          <p>
            {isOn
              ? "Versions that are there stay, and can still be brought back. What is replaced from now on is gone."
              : "From now on, files that are replaced or deleted stay as older versions. They take room until they are deleted, or until a lifecycle rule removes them."}
          </p>
        </Ask>
      )}
    </section>
  );
}
