// The lists of IAM users, groups and roles.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import type { Whoami } from "../lib/admin.ts";
import { formatDateTime } from "../lib/format.ts";
import { createEntity, type EntityKind, type EntityRef, listEntities } from "../lib/iam.ts";
import { href, navigate } from "../lib/route.ts";
import { getSignInCredentials } from "../lib/session.ts";
import { Field, Heading, LoadStatus, Pager, Tabs } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { usePages, usePermissions } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";
import { SecretKeyPrompt } from "../ui/unlock.tsx";
import { isAllowed } from "./props.ts";

const KINDS: EntityKind[] = ["User", "Group", "Role"];
const EMPTY_TEXTS = {
  User: "There are no users besides root.",
  Group: "No groups yet. A group gives its policies to all its members.",
  Role: "No roles yet. A role gives temporary credentials to the users, jobs or identity providers that it trusts.",
};
const NAME_HINTS = {
  User: "A new user has no access until you attach a policy and create an access key.",
  Group: "Add members and attach policies next.",
  Role: "A new role has no access until you attach a policy.",
};
const TRUST_POLICY_TEMPLATE = {
  Version: "2012-10-17",
  Statement: [{ Effect: "Allow", Principal: { AWS: "arn:aws:iam::000000000000:user/NAME" }, Action: "sts:AssumeRole" }],
};

export const listPageName = (kind: EntityKind): string => `${kind.toLowerCase()}s`;
export const entityHref = ({ kind, name }: EntityRef): string => href(kind.toLowerCase(), { name });
export const listableKinds = (currentUser: Whoami): EntityKind[] =>
  KINDS.filter((kind) => isAllowed(currentUser, `iam:List${kind}s`));
export const canManageOwnKeys = (currentUser: Whoami): boolean =>
  currentUser.arn.includes(":user/") && isAllowed(currentUser, "iam:ListAccessKeys");

/** Renders `children` once the secret key is available. IAM pages need it, because IAM rejects session credentials. */
export function WithSecretKey({ children }: { children: ComponentChildren }) {
  const [, rerender] = useState(0);
  if (getSignInCredentials()) return <>{children}</>;
  return (
    <SecretKeyPrompt
      reason="Managing users, groups and roles requires your secret key. The console does not store it, so enter it again after reloading the page."
      onDone={() => rerender((count) => count + 1)}
    />
  );
}

export function Identities({ kind, currentUser }: { kind: EntityKind; currentUser: Whoami }) {
  const tabs = listableKinds(currentUser).map((tabKind) => ({
    label: `${tabKind}s`,
    href: href(listPageName(tabKind)),
    isCurrent: tabKind === kind,
  }));
  return (
    <>
      <Heading>{kind}s</Heading>
      <Tabs label="Identities" tabs={tabs} />
      <WithSecretKey>
        <EntityList kind={kind} currentUser={currentUser} />
      </WithSecretKey>
    </>
  );
}

function EntityList({ kind, currentUser }: { kind: EntityKind; currentUser: Whoami }) {
  const noun = kind.toLowerCase();
  const pages = usePages((marker) => listEntities(kind, marker), [kind]);
  const { can } = usePermissions({ [noun]: "*" });
  const [isCreating, setCreating] = useState(false);
  return (
    <>
      <div class="toolbar">
        {can(`iam:Create${kind}`) && (
          <button type="button" class="primary" onClick={() => setCreating(true)}>
            New {noun}
          </button>
        )}
        {kind === "User" && canManageOwnKeys(currentUser) && (
          <a class="button" href={entityHref({ kind, name: currentUser.user })}>
            My access keys
          </a>
        )}
      </div>
      <LoadStatus load={pages} />
      {pages.value && !pages.items.length && <p class="empty">{EMPTY_TEXTS[kind]}</p>}
      <Table
        rows={pages.items}
        rowKey={({ arn }) => arn}
        columns={[
          { label: "Name", class: "key", cell: (entity) => <a href={entityHref(entity)}>{entity.name}</a> },
          kind === "Role" && { label: "Description", class: "key", cell: ({ description }) => description },
          { label: "ARN", class: "wide-only key muted", cell: ({ arn }) => arn },
          { label: "Created", class: "nowrap", cell: ({ created }) => formatDateTime(created) },
        ]}
      />
      <Pager pages={pages} subject={`${noun}s`} />
      {isCreating && <NewEntityDialog kind={kind} onClose={() => setCreating(false)} />}
    </>
  );
}

function NewEntityDialog({ kind, onClose }: { kind: EntityKind; onClose: () => void }) {
  const [name, setName] = useState("");
  const [trustPolicy, setTrustPolicy] = useState(JSON.stringify(TRUST_POLICY_TEMPLATE, null, 2));
  const isRole = kind === "Role";
  const create = async () => {
    await createEntity({ kind, name: name.trim() }, isRole ? trustPolicy : undefined);
    navigate(kind.toLowerCase(), { name: name.trim() });
  };
  return (
    <ConfirmDialog
      title={`New ${kind.toLowerCase()}`}
      confirmLabel="Create"
      onConfirm={create}
      onClose={onClose}
      isIncomplete={!name.trim()}
      isWide={isRole}
    >
      <Field label="Name" value={name} onInput={setName} hint={NAME_HINTS[kind]} autofocus required />
      {isRole && (
        <Field
          label="Trust policy"
          rows={13}
          value={trustPolicy}
          onInput={setTrustPolicy}
          hint="Who may assume the role. Replace NAME with a user's name."
        />
      )}
    </ConfirmDialog>
  );
}
