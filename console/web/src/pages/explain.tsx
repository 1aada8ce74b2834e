// Whether somebody may do something, and what says so.
import { useState } from "preact/hooks";
import { type Explained, explain, type Whoami } from "../lib/admin.ts";
import { Failure, Field, State } from "../ui/parts.tsx";

const ACTIONS = [
  "s3:GetObject",
  "s3:PutObject",
  "s3:DeleteObject",
  "s3:ListBucket",
  "s3:GetBucketPolicy",
  "s3:PutBucketPolicy",
  "s3:DeleteBucket",
];
/** What is asked of the bucket itself, not of an object in it. */
const isOfBucket = (action: string): boolean => /Bucket/.test(action);

export function Explain({ bucket, me }: { bucket: string; me: Whoami }) {
  const [user, setUser] = useState(me.root ? "" : me.user);
  const [action, setAction] = useState("s3:GetObject");
  const [key, setKey] = useState("");
  const [told, setTold] = useState<Explained>();
  const [error, setError] = useState<unknown>();
  const resource = `arn:aws:s3:::${bucket}${isOfBucket(action) ? "" : `/${key || "*"}`}`;
  const submit = async (event: Event) => {
    event.preventDefault();
    setError(undefined);
    setTold(undefined);
    await explain(user, action, resource).then(setTold, setError);
  };
  return (
    <section aria-labelledby="explain">
      <h2 id="explain">Check access</h2>
      <form class="tools" onSubmit={submit}>
        <Field label="User or access key" value={user} onInput={setUser} required />
        <Field label="Action" value={action} onInput={setAction} list={ACTIONS} required />
        {!isOfBucket(action) && <Field label="Key" value={key} onInput={setKey} placeholder="any" />}
        <button type="submit">Explain</button>
      </form>
      <Failure error={error} />
      {told && (
        <div class="notice" role="status">
          <p>
            <State kind={told.allowed ? "ok" : "critical"}>{told.allowed ? "Allowed" : "Denied"}</State> {told.reason}
          </p>
          <p class="small quiet">
            {told.principal}, {told.action}, {told.resource}
          </p>
        </div>
      )}
    </section>
  );
}
