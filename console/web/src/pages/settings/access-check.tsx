// Shows whether a user may perform an action, and which policy allows or denies it.
import { useState } from "preact/hooks";
import { type AccessDecision, explainAccess, type Whoami } from "../../lib/admin.ts";
import { ErrorNotice, Field, Status } from "../../ui/components.tsx";

const ACTIONS = [
  "s3:GetObject",
  "s3:PutObject",
  "s3:DeleteObject",
  "s3:ListBucket",
  "s3:GetBucketPolicy",
  "s3:PutBucketPolicy",
  "s3:DeleteBucket",
];
/** Whether the action's resource is the bucket rather than an object. */
const isBucketAction = (action: string): boolean => /Bucket/.test(action);

export function AccessCheck({ bucket, currentUser }: { bucket: string; currentUser: Whoami }) {
  const [user, setUser] = useState(currentUser.root ? "" : currentUser.user);
  const [action, setAction] = useState("s3:GetObject");
  const [key, setKey] = useState("");
  const [decision, setDecision] = useState<AccessDecision>();
  const [error, setError] = useState<unknown>();
  const resource = `arn:aws:s3:::${bucket}${isBucketAction(action) ? "" : `/${key || "*"}`}`;
  const submit = async (event: Event) => {
    event.preventDefault();
    setError(undefined);
    setDecision(undefined);
    await explainAccess(user, action, resource).then(setDecision, setError);
  };
  return (
    <section aria-labelledby="explain">
      <h2 id="explain">Check access</h2>
      <form class="toolbar" onSubmit={submit}>
        <Field label="User or access key" value={user} onInput={setUser} required />
        <Field label="Action" value={action} onInput={setAction} suggestions={ACTIONS} required />
        {!isBucketAction(action) && <Field label="Key" value={key} onInput={setKey} placeholder="any" />}
        <button type="submit">Explain</button>
      </form>
      <ErrorNotice error={error} />
      {decision && (
        <div class="notice" role="status">
          <p>
            <Status kind={decision.allowed ? "ok" : "critical"}>{decision.allowed ? "Allowed" : "Denied"}</Status>{" "}
            {decision.reason}
          </p>
          <p class="small muted">
            {decision.principal}, {decision.action}, {decision.resource}
          </p>
        </div>
      )}
    </section>
  );
}
