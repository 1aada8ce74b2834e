// The users that IAM knows.
import { useState } from "preact/hooks";
import { createUser, Locked, users } from "../lib/iam.ts";
import { go, href } from "../lib/route.ts";
import { when } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { usePages } from "../ui/load.ts";
import { Failure, Field, Heading, Pager, Waiting } from "../ui/parts.tsx";
import { Unlock } from "../ui/unlock.tsx";
import type { PageProps } from "./props.ts";

export const WHY_LOCKED =
  "Managing users and keys requires your secret key. The console does not store it, so enter it again after reloading the page.";

export function Users({ me }: PageProps) {
  const pages = usePages(users, ["users"]);
  const [isMaking, setMaking] = useState(false);
  const [name, setName] = useState("");
  if (pages.error instanceof Locked) {
    return (
      <>
        <Heading>Users</Heading>
        <Unlock why={WHY_LOCKED} onDone={pages.reload} />
      </>
    );
  }
  const act = async () => {
    await createUser(name.trim());
    go("user", { name: name.trim() });
  };
  return (
    <>
      <Heading>Users</Heading>
      <div class="tools">
        <button type="button" class="main" onClick={() => setMaking(true)} disabled={!pages.value}>
          New user
        </button>
        {!me.root && (
          <a class="button" href={href("user", { name: me.user })}>
            My access keys
          </a>
        )}
      </div>
      <Failure error={pages.error} retry={pages.reload} />
      {!pages.value && !pages.error && <Waiting />}
      {pages.value && !pages.items.length && <p>There are no users besides root.</p>}
      {pages.items.length > 0 && (
        <div class="scrolls">
          <table>
            <thead>
              <tr>
                <th scope="col">Name</th>
                <th scope="col" class="aside">
                  Created
                </th>
              </tr>
            </thead>
            <tbody>
              {pages.items.map((user) => (
                <tr key={user.arn}>
                  <th scope="row">
                    <a href={href("user", { name: user.name })}>{user.name}</a>
                  </th>
                  <td class="aside">{when(user.created)}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Pager pages={pages} size={200} what="users" />
      {isMaking && (
        <Ask title="New user" verb="Create" act={act} onClose={() => setMaking(false)} isMissing={!name.trim()}>
          <Field
            label="Name"
            value={name}
            onInput={setName}
            hint="A new user has no access until you attach a policy and create an access key."
            autofocus
            required
          />
        </Ask>
      )}
    </>
  );
}
