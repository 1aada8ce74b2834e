// A user: its access keys, and what it may do.
import { useState } from "preact/hooks";
import {
  type AccessKey,
  accessKeys,
  attach,
  attached,
  createKey,
  deleteInline,
  deleteKey,
  deleteUser,
  detach,
  groups,
  inline,
  inlinePolicy,
  Locked,
  policies,
  putInline,
  setActive,
} from "../lib/iam.ts";
import { go, href } from "../lib/route.ts";
import { when } from "../lib/words.ts";
import { Ask, Dialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { Choice, Copied, Failure, Field, Heading, State, say, Waiting } from "../ui/parts.tsx";
import { Unlock } from "../ui/unlock.tsx";
import type { PageProps } from "./props.ts";
import { WHY_LOCKED } from "./users.tsx";

export function UserPage({ of, me }: PageProps) {
  const name = of.name ?? "";
  const keys = useLoad(() => accessKeys(name), ["keys", name]);
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await deleteUser(name);
    say(`Deleted user ${name}.`);
    go("users");
  };
  return (
    <>
      <nav class="path" aria-label="Path">
        <a href={href("users")}>Users</a>
      </nav>
      <Heading>{name}</Heading>
      {keys.error instanceof Locked ? (
        <Unlock why={WHY_LOCKED} onDone={keys.reload} />
      ) : (
        <>
          <Keys name={name} keys={keys.value} error={keys.error} reload={keys.reload} />
          <Rights name={name} />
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
        <Ask title={`Delete ${name}?`} verb="Delete" isDangerous act={remove} onClose={() => setDeleting(false)}>
          <p>The user's access keys and sessions stop working. Objects that the user stored are kept.</p>
        </Ask>
      )}
    </>
  );
}

interface KeysProps {
  name: string;
  keys: AccessKey[] | undefined;
  error: unknown;
  reload: () => void;
}

function Keys({ name, keys, error, reload }: KeysProps) {
  const [made, setMade] = useState<{ id: string; secret: string }>();
  const [asked, setAsked] = useState<AccessKey>();
  const [failure, setFailure] = useState<unknown>();
  const attempt = async (work: () => Promise<unknown>) => {
    setFailure(undefined);
    await work().then(reload, setFailure);
  };
  return (
    <section aria-labelledby="keys">
      <h2 id="keys">Access keys</h2>
      <Failure error={error ?? failure} />
      {!keys && !error && <Waiting />}
      {keys && !keys.length && <p>No access keys. The user needs one to sign in or send requests.</p>}
      {keys && keys.length > 0 && (
        <ul class="rights">
          {keys.map((key) => (
            <li key={key.id}>
              <span>
                {key.id} {key.isActive ? <State kind="ok">active</State> : <State kind="warning">disabled</State>}
                <span class="quiet small"> {key.lastUsed ? `last used ${when(key.lastUsed)}` : "never used"}</span>
              </span>
              <span>
                <button type="button" onClick={() => attempt(() => setActive(name, key.id, !key.isActive))}>
                  {key.isActive ? "Disable" : "Enable"}
                </button>{" "}
                <button type="button" class="danger" onClick={() => setAsked(key)}>
                  Delete
                </button>
              </span>
            </li>
          ))}
        </ul>
      )}
      <button
        type="button"
        onClick={() => attempt(async () => setMade(await createKey(name)))}
        disabled={!keys || keys.length >= 2}
      >
        New access key
      </button>
      {keys && keys.length >= 2 && (
        <p class="quiet small">A user can have at most two access keys, which allows for key rotation.</p>
      )}
      {made && (
        <Dialog title={`New access key for ${name}`} onClose={() => setMade(undefined)}>
          <p>
            <strong>The secret key is shown only once.</strong> Send both keys to the user over a secure channel.
          </p>
          <Copied label="Access key" text={made.id} />
          <Copied label="Secret key" text={made.secret} />
        </Dialog>
      )}
      {asked && (
        <Ask
          title={`Delete access key ${asked.id}?`}
          verb="Delete"
          isDangerous
          act={async () => {
            await deleteKey(name, asked.id);
            reload();
          }}
          onClose={() => setAsked(undefined)}
        >
          <p>Clients that use this key lose access immediately. To test the effect first, disable the key.</p>
        </Ask>
      )}
    </section>
  );
}

async function rights(name: string) {
  const [given, own, member, all] = await Promise.all([
    attached(name),
    inline(name),
    groups(name),
    policies().catch(() => []),
  ]);
  return { given, own, member, all };
}

function Rights({ name }: { name: string }) {
  const { value, error, reload } = useLoad(() => rights(name), ["rights", name]);
  const [chosen, setChosen] = useState("");
  const [failure, setFailure] = useState<unknown>();
  const [edited, setEdited] = useState<{ policy: string; text: string; isNew: boolean }>();
  const attempt = async (work: () => Promise<unknown>) => {
    setFailure(undefined);
    await work().then(reload, setFailure);
  };
  const open = async (policy: string) => {
    setFailure(undefined);
    await inlinePolicy(name, policy).then((text) => setEdited({ policy, text, isNew: false }), setFailure);
  };
  const free = value?.all.filter(({ arn }) => !value.given.some((one) => one.arn === arn)) ?? [];
  const fresh = {
    Version: "2012-10-17",
    Statement: [{ Effect: "Allow", Action: "s3:GetObject", Resource: "arn:aws:s3:::BUCKET/*" }],
  };
  return (
    <section aria-labelledby="rights">
      <h2 id="rights">Permissions</h2>
      <Failure error={error ?? failure} />
      {!value && !error && <Waiting />}
      {value && (
        <>
          {value.given.length + value.own.length + value.member.length === 0 && (
            <p>No permissions yet. Attach a policy, or create an inline policy.</p>
          )}
          <ul class="rights">
            {value.given.map(({ name: policy, arn }) => (
              <li key={arn}>
                <span>{policy}</span>
                <button type="button" aria-label={`Remove ${policy}`} onClick={() => attempt(() => detach(name, arn))}>
                  Remove
                </button>
              </li>
            ))}
            {value.own.map((policy) => (
              <li key={policy}>
                <span>{policy} (inline)</span>
                <span>
                  <button type="button" aria-label={`Edit ${policy}`} onClick={() => open(policy)}>
                    Edit
                  </button>{" "}
                  <button
                    type="button"
                    aria-label={`Remove ${policy}`}
                    onClick={() => attempt(() => deleteInline(name, policy))}
                  >
                    Remove
                  </button>
                </span>
              </li>
            ))}
            {value.member.map((group) => (
              <li key={group}>
                <span>Inherited from group {group}</span>
              </li>
            ))}
          </ul>
          <div class="tools">
            {free.length > 0 && (
              <>
                <Choice
                  label="Policy"
                  value={chosen}
                  choices={[["", "Select a policy"], ...free.map((one): [string, string] => [one.arn, one.name])]}
                  onChoose={setChosen}
                />
                <button
                  type="button"
                  disabled={!chosen}
                  onClick={() => attempt(() => attach(name, chosen).then(() => setChosen("")))}
                >
                  Attach
                </button>
              </>
            )}
            <button
              type="button"
              onClick={() => setEdited({ policy: "", text: JSON.stringify(fresh, null, 2), isNew: true })}
            >
              Create inline policy
            </button>
          </div>
        </>
      )}
      {edited && (
        <Ask
          title={edited.isNew ? `New inline policy for ${name}` : `Edit ${edited.policy} for ${name}`}
          verb="Save"
          isWide
          isMissing={!edited.policy}
          act={async () => {
            await putInline(name, edited.policy, edited.text);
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
        </Ask>
      )}
    </section>
  );
}
