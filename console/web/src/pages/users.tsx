// The list of IAM users.
import { useState } from "preact/hooks";
import { formatDateTime } from "../lib/format.ts";
import { createUser, listUsers, SecretKeyRequired } from "../lib/iam.ts";
import { href, navigate } from "../lib/route.ts";
import { ErrorNotice, Field, Heading, Loading, Pager } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { usePages } from "../ui/load.ts";
import { Unlock } from "../ui/unlock.tsx";
import type { PageProps } from "./props.ts";

export const UNLOCK_REASON =
  "Managing users and keys requires your secret key. The console does not store it, so enter it again after reloading the page.";

export function Users({ me }: PageProps) {
  const pages = usePages(listUsers, ["users"]);
  const [isCreating, setCreating] = useState(false);
  const [name, setName] = useState("");
  if (pages.error instanceof SecretKeyRequired) {
    return (
      <>
        <Heading>Users</Heading>
        <Unlock reason={UNLOCK_REASON} onDone={pages.reload} />
      </>
    );
  }
  const onConfirm = async () => {
    await createUser(name.trim());
    navigate("user", { name: name.trim() });
  };
  return (
    <>
      <Heading>Users</Heading>
      <div class="toolbar">
        <button type="button" class="primary" onClick={() => setCreating(true)} disabled={!pages.value}>
          New user
        </button>
        {!me.root && (
          <a class="button" href={href("user", { name: me.user })}>
            My access keys
          </a>
        )}
      </div>
      <ErrorNotice error={pages.error} retry={pages.reload} />
      {!pages.value && !pages.error && <Loading />}
      {pages.value && !pages.items.length && <p>There are no users besides root.</p>}
      {pages.items.length > 0 && (
        <div class="scrollable">
          <table>
            <thead>
              <tr>
                <th scope="col">Name</th>
                <th scope="col" class="wide-only">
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
                  <td class="wide-only">{formatDateTime(user.created)}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Pager pages={pages} size={200} what="users" />
      {isCreating && (
        <ConfirmDialog
          title="New user"
          confirmLabel="Create"
          onConfirm={onConfirm}
          onClose={() => setCreating(false)}
          isIncomplete={!name.trim()}
        >
          <Field
            label="Name"
            value={name}
            onInput={setName}
            hint="A new user has no access until you attach a policy and create an access key."
            autofocus
            required
          />
        </ConfirmDialog>
      )}
    </>
  );
}
