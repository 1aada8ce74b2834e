// The page of one user, group or role.
import { useState } from "preact/hooks";
import type { Whoami } from "../lib/admin.ts";
import { formatDateTime, formatDuration } from "../lib/format.ts";
import {
  addMember,
  deleteEntity,
  type EntityKind,
  type EntityRef,
  getRole,
  listEntities,
  listGroups,
  listMembers,
  removeMember,
  setTrustPolicy,
  updateRole,
} from "../lib/iam.ts";
import { href, navigate } from "../lib/route.ts";
import { KEYS_MAX } from "../lib/s3.ts";
import { DetailList, ErrorNotice, Field, Heading, Pager, Pending, Section, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { type Can, useAction, useLoad, usePages, usePermissions } from "../ui/load.ts";
import { AccessKeys } from "./access-keys.tsx";
import { entityHref, listableKinds, listPage, WithSecretKey } from "./identities.tsx";
import { Policies } from "./policies.tsx";

const DELETION_EFFECTS = {
  User: "The user's access keys and sessions stop working. Objects that the user stored are kept.",
  Group: "Its members lose the group's permissions. The users themselves are kept.",
  Role: "Its sessions stop working, and nobody can assume it any more.",
};

export function Identity({ entity, me }: { entity: EntityRef; me: Whoami }) {
  const { kind, name } = entity;
  const noun = kind.toLowerCase();
  const permissions = usePermissions({ [noun]: name });
  const { can } = permissions;
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await deleteEntity(entity);
    showToast(`Deleted ${noun} ${name}.`);
    navigate(listPage(kind));
  };
  return (
    <>
      {listableKinds(me).includes(kind) && (
        <nav class="breadcrumbs" aria-label="Path">
          <a href={href(listPage(kind))}>{kind}s</a>
        </nav>
      )}
      <Heading>{name}</Heading>
      <Pending load={permissions} />
      <WithSecretKey>
        {kind === "User" && can("iam:ListAccessKeys") && <AccessKeys name={name} can={can} />}
        {kind === "User" && can("iam:ListGroupsForUser") && <Memberships entity={entity} can={can} />}
        {kind === "Group" && can("iam:GetGroup") && <Memberships entity={entity} can={can} />}
        {kind === "Role" && can("iam:GetRole") && <RoleSettings name={name} can={can} />}
        {can(`iam:ListAttached${kind}Policies`) && can(`iam:List${kind}Policies`) && (
          <Policies entity={entity} can={can} />
        )}
        {can(`iam:Delete${kind}`) && !(kind === "User" && me.user === name) && (
          <Section title={`Delete ${noun}`}>
            <button type="button" class="danger" onClick={() => setDeleting(true)}>
              Delete {name}
            </button>
          </Section>
        )}
      </WithSecretKey>
      {isDeleting && (
        <ConfirmDialog
          title={`Delete ${name}?`}
          confirmLabel="Delete"
          isDangerous
          onConfirm={remove}
          onClose={() => setDeleting(false)}
        >
          <p>{DELETION_EFFECTS[kind]}</p>
        </ConfirmDialog>
      )}
    </>
  );
}

/** The groups of a user, or the members of a group. */
function Memberships({ entity: { kind, name }, can }: { entity: EntityRef; can: Can }) {
  const isGroup = kind === "Group";
  const otherKind: EntityKind = isGroup ? "User" : "Group";
  const pages = usePages(
    async (marker) => {
      if (!isGroup) return { items: await listGroups(name) };
      const { items, next } = await listMembers(name, marker);
      return { items: items.map((user) => user.name), next };
    },
    ["memberships", kind, name],
  );
  const canAdd = can("iam:AddUserToGroup");
  const candidates = useLoad(
    async () =>
      canAdd && can(`iam:List${otherKind}s`) ? (await listEntities(otherKind, undefined, KEYS_MAX)).items : [],
    ["candidates", otherKind],
  );
  const [nameToAdd, setNameToAdd] = useState("");
  const [error, run] = useAction(pages.reload);
  const groupAndUser = (other: string): [string, string] => (isGroup ? [name, other] : [other, name]);
  const add = (event: Event) => {
    event.preventDefault();
    void run(() => addMember(...groupAndUser(nameToAdd.trim())).then(() => setNameToAdd("")));
  };
  return (
    <Section title={isGroup ? "Members" : "Groups"}>
      <Pending load={pages} />
      <ErrorNotice error={error} />
      {pages.value && !pages.items.length && <p>{isGroup ? "No members yet." : "Not a member of any group."}</p>}
      <ul class="item-list">
        {pages.items.map((other) => (
          <li key={other}>
            <a href={entityHref({ kind: otherKind, name: other })}>{other}</a>
            {can("iam:RemoveUserFromGroup") && (
              <button
                type="button"
                aria-label={`Remove ${other}`}
                onClick={() => run(() => removeMember(...groupAndUser(other)))}
              >
                Remove
              </button>
            )}
          </li>
        ))}
      </ul>
      <Pager pages={pages} subject="members" />
      {canAdd && (
        <form class="toolbar" onSubmit={add}>
          <Field
            label={otherKind}
            value={nameToAdd}
            onInput={setNameToAdd}
            list={candidates.value?.map((other) => other.name).filter((other) => !pages.items.includes(other)) ?? []}
          />
          <button type="submit" disabled={!nameToAdd.trim()}>
            {isGroup ? "Add member" : "Add to group"}
          </button>
        </form>
      )}
    </Section>
  );
}

function RoleSettings({ name, can }: { name: string; can: Can }) {
  const loadedRole = useLoad(() => getRole(name), ["role", name]);
  const [settings, setSettings] = useState<{ description: string; seconds: string }>();
  const [trustDraft, setTrustDraft] = useState<string>();
  const role = loadedRole.value;
  if (!role) return <Pending load={loadedRole} />;
  return (
    <>
      <div class="panel">
        <DetailList
          items={[
            ["ARN", role.arn],
            ["Description", role.description],
            ["Longest session", formatDuration(role.maxSessionSeconds)],
            ["Created", formatDateTime(role.created)],
          ]}
        />
      </div>
      {can("iam:UpdateRole") && (
        <button
          type="button"
          onClick={() => setSettings({ description: role.description, seconds: String(role.maxSessionSeconds) })}
        >
          Edit role
        </button>
      )}
      <Section title="Trust policy">
        <pre class="panel">{role.trustPolicy}</pre>
        {can("iam:UpdateAssumeRolePolicy") && (
          <button type="button" onClick={() => setTrustDraft(role.trustPolicy)}>
            Edit trust policy
          </button>
        )}
      </Section>
      {settings && (
        <ConfirmDialog
          title={`Edit ${name}`}
          confirmLabel="Save"
          onConfirm={() => updateRole(name, settings.description, Number(settings.seconds)).then(loadedRole.reload)}
          onClose={() => setSettings(undefined)}
        >
          <Field
            label="Description"
            value={settings.description}
            onInput={(description) => setSettings({ ...settings, description })}
            autofocus
          />
          <Field
            label="Longest session (seconds)"
            type="number"
            min={3600}
            required
            value={settings.seconds}
            onInput={(seconds) => setSettings({ ...settings, seconds })}
            hint="From 3600 (1 hour) to 43200 (12 hours)."
          />
        </ConfirmDialog>
      )}
      {trustDraft !== undefined && (
        <ConfirmDialog
          title={`Trust policy of ${name}`}
          confirmLabel="Save"
          isWide
          onConfirm={() => setTrustPolicy(name, trustDraft).then(loadedRole.reload)}
          onClose={() => setTrustDraft(undefined)}
        >
          <Field label="Trust policy" rows={14} value={trustDraft} onInput={setTrustDraft} />
        </ConfirmDialog>
      )}
    </>
  );
}
