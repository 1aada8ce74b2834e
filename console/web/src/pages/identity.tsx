// The page of one user, group or role.
import { useState } from "preact/hooks";
import type { Whoami } from "../lib/admin.ts";
import { formatDateTime, formatDuration } from "../lib/format.ts";
import {
  addUserToGroup,
  deleteEntity,
  type EntityKind,
  type EntityRef,
  getRole,
  listEntities,
  listGroupMembers,
  listGroupsForUser,
  removeUserFromGroup,
  setTrustPolicy,
  updateRole,
} from "../lib/iam.ts";
import { href, navigate } from "../lib/route.ts";
import { KEYS_PER_REQUEST_MAX } from "../lib/s3.ts";
import { DetailList, ErrorNotice, Field, Heading, LoadStatus, Pager, Section, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { type PermissionCheck, useAction, useLoad, usePages, usePermissions } from "../ui/load.ts";
import { AccessKeys } from "./access-keys.tsx";
import { entityHref, listableKinds, listPageName, WithSecretKey } from "./identities.tsx";
import { Policies } from "./policies.tsx";

const DELETION_EFFECTS = {
  User: "The user's access keys and sessions stop working. Objects that the user stored are kept.",
  Group: "Its members lose the group's permissions. The users themselves are kept.",
  Role: "Its sessions stop working, and nobody can assume it any more.",
};

export function Identity({ entity, currentUser }: { entity: EntityRef; currentUser: Whoami }) {
  const { kind, name } = entity;
  const noun = kind.toLowerCase();
  const permissions = usePermissions({ [noun]: name });
  const { can } = permissions;
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await deleteEntity(entity);
    showToast(`Deleted ${noun} ${name}.`);
    navigate(listPageName(kind));
  };
  return (
    <>
      {listableKinds(currentUser).includes(kind) && (
        <nav class="breadcrumbs" aria-label="Path">
          <a href={href(listPageName(kind))}>{kind}s</a>
        </nav>
      )}
      <Heading>{name}</Heading>
      <LoadStatus load={permissions} />
      <WithSecretKey>
        {kind === "User" && can("iam:ListAccessKeys") && <AccessKeys userName={name} can={can} />}
        {kind === "User" && can("iam:ListGroupsForUser") && <Memberships entity={entity} can={can} />}
        {kind === "Group" && can("iam:GetGroup") && <Memberships entity={entity} can={can} />}
        {kind === "Role" && can("iam:GetRole") && <RoleSettings name={name} can={can} />}
        {can(`iam:ListAttached${kind}Policies`) && can(`iam:List${kind}Policies`) && (
          <Policies entity={entity} can={can} />
        )}
        {can(`iam:Delete${kind}`) && !(kind === "User" && currentUser.user === name) && (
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
function Memberships({ entity: { kind, name }, can }: { entity: EntityRef; can: PermissionCheck }) {
  const isGroup = kind === "Group";
  const listedKind: EntityKind = isGroup ? "User" : "Group";
  const pages = usePages(
    async (marker) => {
      if (!isGroup) return { items: await listGroupsForUser(name) };
      const { items, next } = await listGroupMembers(name, marker);
      return { items: items.map((user) => user.name), next };
    },
    ["memberships", kind, name],
  );
  const canAdd = can("iam:AddUserToGroup");
  const candidates = useLoad(
    async () =>
      canAdd && can(`iam:List${listedKind}s`)
        ? (await listEntities(listedKind, undefined, KEYS_PER_REQUEST_MAX)).items
        : [],
    ["candidates", listedKind],
  );
  const [nameToAdd, setNameToAdd] = useState("");
  const [error, runAction] = useAction(pages.reload);
  const groupAndUser = (listedName: string): [string, string] => (isGroup ? [name, listedName] : [listedName, name]);
  const add = (event: Event) => {
    event.preventDefault();
    void runAction(() => addUserToGroup(...groupAndUser(nameToAdd.trim())).then(() => setNameToAdd("")));
  };
  return (
    <Section title={isGroup ? "Members" : "Groups"}>
      <LoadStatus load={pages} />
      <ErrorNotice error={error} />
      {pages.value && !pages.items.length && <p>{isGroup ? "No members yet." : "Not a member of any group."}</p>}
      <ul class="item-list">
        {pages.items.map((other) => (
          <li key={other}>
            <a href={entityHref({ kind: listedKind, name: other })}>{other}</a>
            {can("iam:RemoveUserFromGroup") && (
              <button
                type="button"
                aria-label={`Remove ${other}`}
                onClick={() => runAction(() => removeUserFromGroup(...groupAndUser(other)))}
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
            label={listedKind}
            value={nameToAdd}
            onInput={setNameToAdd}
            suggestions={
              candidates.value?.map((other) => other.name).filter((other) => !pages.items.includes(other)) ?? []
            }
          />
          <button type="submit" disabled={!nameToAdd.trim()}>
            {isGroup ? "Add member" : "Add to group"}
          </button>
        </form>
      )}
    </Section>
  );
}

function RoleSettings({ name, can }: { name: string; can: PermissionCheck }) {
  const roleLoad = useLoad(() => getRole(name), ["role", name]);
  const [settingsDraft, setSettingsDraft] = useState<{ description: string; maxSessionSeconds: string }>();
  const [trustPolicyDraft, setTrustPolicyDraft] = useState<string>();
  const role = roleLoad.value;
  if (!role) return <LoadStatus load={roleLoad} />;
  return (
    <>
      <div class="panel">
        <DetailList
          items={[
            ["ARN", role.arn],
            ["Description", role.description],
            ["Maximum session duration", formatDuration(role.maxSessionSeconds)],
            ["Created", formatDateTime(role.created)],
          ]}
        />
      </div>
      {can("iam:UpdateRole") && (
        <button
          type="button"
          onClick={() =>
            setSettingsDraft({ description: role.description, maxSessionSeconds: String(role.maxSessionSeconds) })
          }
        >
          Edit role
        </button>
      )}
      <Section title="Trust policy">
        <pre class="panel">{role.trustPolicy}</pre>
        {can("iam:UpdateAssumeRolePolicy") && (
          <button type="button" onClick={() => setTrustPolicyDraft(role.trustPolicy)}>
            Edit trust policy
          </button>
        )}
      </Section>
      {settingsDraft && (
        <ConfirmDialog
          title={`Edit ${name}`}
          confirmLabel="Save"
          onConfirm={() =>
            updateRole(name, settingsDraft.description, Number(settingsDraft.maxSessionSeconds)).then(roleLoad.reload)
          }
          onClose={() => setSettingsDraft(undefined)}
        >
          <Field
            label="Description"
            value={settingsDraft.description}
            onInput={(description) => setSettingsDraft({ ...settingsDraft, description })}
            autofocus
          />
          <Field
            label="Maximum session duration (seconds)"
            type="number"
            min={3600}
            required
            value={settingsDraft.maxSessionSeconds}
            onInput={(maxSessionSeconds) => setSettingsDraft({ ...settingsDraft, maxSessionSeconds })}
            hint="From 3600 (1 hour) to 43200 (12 hours)."
          />
        </ConfirmDialog>
      )}
      {trustPolicyDraft !== undefined && (
        <ConfirmDialog
          title={`Trust policy of ${name}`}
          confirmLabel="Save"
          isWide
          onConfirm={() => setTrustPolicy(name, trustPolicyDraft).then(roleLoad.reload)}
          onClose={() => setTrustPolicyDraft(undefined)}
        >
          <Field label="Trust policy" rows={14} value={trustPolicyDraft} onInput={setTrustPolicyDraft} />
        </ConfirmDialog>
      )}
    </>
  );
}
