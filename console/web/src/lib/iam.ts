// IAM requests for users, groups, roles, access keys and policies.
import { ApiError } from "./errors.ts";
import { listUpTo, PAGE_SIZE, type Page } from "./s3.ts";
import { callQueryApi, getSignInCredentials, rethrowAndCheckSession } from "./session.ts";
import type { XmlNode } from "./xml.ts";

/**
 * Thrown when the user's long-term secret key is no longer in memory. IAM requests must be signed with that key,
 * because session credentials could otherwise create access keys that outlive the session.
 */
export class SecretKeyRequired extends ApiError {
  constructor() {
    super("SecretKeyRequired", "Enter your secret key again to continue.", 403);
  }
}

async function callIam(action: string, parameters: Record<string, string> = {}): Promise<XmlNode> {
  const credentials = getSignInCredentials();
  if (!credentials) throw new SecretKeyRequired();
  return callQueryApi("iam", action, parameters, credentials).catch(rethrowAndCheckSession);
}

export type EntityKind = "User" | "Group" | "Role";

/** A user, a group or a role. */
export interface EntityRef {
  kind: EntityKind;
  name: string;
}

export interface Entity extends EntityRef {
  arn: string;
  description: string;
  created: Date;
}

export interface AccessKey {
  id: string;
  isActive: boolean;
  created: Date;
  lastUsed?: Date | undefined;
}

const parseEntity = (kind: EntityKind, node: XmlNode): Entity => ({
  kind,
  name: node.text(`${kind}Name`),
  arn: node.text("Arn"),
  description: node.text("Description"),
  created: new Date(node.text("CreateDate")),
});

const nameParameter = ({ kind, name }: EntityRef) => ({ [`${kind}Name`]: name });

/** Decodes and pretty-prints a policy document, which IAM returns percent-encoded. */
const formatPolicyDocument = (text: string): string =>
  JSON.stringify(JSON.parse(text.startsWith("%") ? decodeURIComponent(text) : text), null, 2);

const toPage = <T>(response: XmlNode, items: T[]): Page<T> => ({
  items,
  next: response.text("IsTruncated") === "true" ? response.text("Marker") : undefined,
});

export async function listEntities(
  kind: EntityKind,
  marker: string | undefined,
  limit = PAGE_SIZE,
): Promise<Page<Entity>> {
  const response = await callIam(`List${kind}s`, { MaxItems: String(limit), ...(marker && { Marker: marker }) });
  return toPage(
    response,
    response.members(`${kind}s`).map((node) => parseEntity(kind, node)),
  );
}

/** Creates a user, a group or a role. A role needs a `trustPolicy`. */
export const createEntity = (entity: EntityRef, trustPolicy?: string) =>
  callIam(`Create${entity.kind}`, {
    ...nameParameter(entity),
    ...(trustPolicy && { AssumeRolePolicyDocument: trustPolicy }),
  });

export async function listGroupMembers(group: string, marker: string | undefined): Promise<Page<Entity>> {
  const response = await callIam("GetGroup", {
    GroupName: group,
    MaxItems: String(PAGE_SIZE),
    ...(marker && { Marker: marker }),
  });
  return toPage(
    response,
    response.members("Users").map((node) => parseEntity("User", node)),
  );
}

export const addUserToGroup = (group: string, user: string) =>
  callIam("AddUserToGroup", { GroupName: group, UserName: user });
export const removeUserFromGroup = (group: string, user: string) =>
  callIam("RemoveUserFromGroup", { GroupName: group, UserName: user });

export interface Role extends Entity {
  trustPolicy: string;
  maxSessionSeconds: number;
}

export async function getRole(name: string): Promise<Role> {
  const role = (await callIam("GetRole", { RoleName: name })).child("Role");
  return {
    ...parseEntity("Role", role),
    trustPolicy: formatPolicyDocument(role.text("AssumeRolePolicyDocument")),
    maxSessionSeconds: Number(role.text("MaxSessionDuration")),
  };
}

export const updateRole = (name: string, description: string, maxSessionSeconds: number) =>
  callIam("UpdateRole", { RoleName: name, Description: description, MaxSessionDuration: String(maxSessionSeconds) });
export const setTrustPolicy = (name: string, text: string) =>
  callIam("UpdateAssumeRolePolicy", { RoleName: name, PolicyDocument: text });

export async function listAccessKeys(userName: string): Promise<AccessKey[]> {
  const members = (await callIam("ListAccessKeys", { UserName: userName })).members("AccessKeyMetadata");
  return Promise.all(
    members.map(async (node) => {
      const id = node.text("AccessKeyId");
      const usage = await callIam("GetAccessKeyLastUsed", { AccessKeyId: id }).catch(() => undefined);
      const lastUsedDate = usage?.child("AccessKeyLastUsed").text("LastUsedDate");
      return {
        id,
        isActive: node.text("Status") === "Active",
        created: new Date(node.text("CreateDate")),
        lastUsed: lastUsedDate ? new Date(lastUsedDate) : undefined,
      };
    }),
  );
}

export async function createAccessKey(userName: string): Promise<{ id: string; secret: string }> {
  const key = (await callIam("CreateAccessKey", { UserName: userName })).child("AccessKey");
  return { id: key.text("AccessKeyId"), secret: key.text("SecretAccessKey") };
}

export const setAccessKeyActive = (userName: string, id: string, isActive: boolean) =>
  callIam("UpdateAccessKey", { UserName: userName, AccessKeyId: id, Status: isActive ? "Active" : "Inactive" });

export const deleteAccessKey = (userName: string, id: string) =>
  callIam("DeleteAccessKey", { UserName: userName, AccessKeyId: id });

export async function listGroupsForUser(userName: string): Promise<string[]> {
  return (await callIam("ListGroupsForUser", { UserName: userName }))
    .members("Groups")
    .map((node) => node.text("GroupName"));
}

export interface PolicyRef {
  name: string;
  arn: string;
}

const parsePolicyRef = (node: XmlNode): PolicyRef => ({ name: node.text("PolicyName"), arn: node.text("PolicyArn") });

export async function listAttachedPolicies(entity: EntityRef): Promise<PolicyRef[]> {
  const response = await callIam(`ListAttached${entity.kind}Policies`, nameParameter(entity));
  return response.members("AttachedPolicies").map(parsePolicyRef);
}

/** All attachable policies, both built-in and customer-managed. */
export async function listPolicies(): Promise<PolicyRef[]> {
  const members = (await callIam("ListPolicies", { MaxItems: "1000" })).members("Policies");
  return members.map((node) => ({ name: node.text("PolicyName"), arn: node.text("Arn") }));
}

export const attachPolicy = (entity: EntityRef, arn: string) =>
  callIam(`Attach${entity.kind}Policy`, { ...nameParameter(entity), PolicyArn: arn });
export const detachPolicy = (entity: EntityRef, arn: string) =>
  callIam(`Detach${entity.kind}Policy`, { ...nameParameter(entity), PolicyArn: arn });

export async function listInlinePolicies(entity: EntityRef): Promise<string[]> {
  const response = await callIam(`List${entity.kind}Policies`, nameParameter(entity));
  return response.members("PolicyNames").map((node) => node.text());
}

export async function getInlinePolicy(entity: EntityRef, policyName: string): Promise<string> {
  const response = await callIam(`Get${entity.kind}Policy`, { ...nameParameter(entity), PolicyName: policyName });
  return formatPolicyDocument(response.text("PolicyDocument"));
}

export const putInlinePolicy = (entity: EntityRef, policyName: string, text: string) =>
  callIam(`Put${entity.kind}Policy`, { ...nameParameter(entity), PolicyName: policyName, PolicyDocument: text });
export const deleteInlinePolicy = (entity: EntityRef, policyName: string) =>
  callIam(`Delete${entity.kind}Policy`, { ...nameParameter(entity), PolicyName: policyName });

/** Maximum number of members that one call of `deleteEntity` removes. Deleting a larger group takes several calls. */
const REMOVED_MEMBERS_MAX = 10_000;

/** Deletes an entity, after removing its keys, policies and group memberships as IAM requires. */
export async function deleteEntity(entity: EntityRef): Promise<void> {
  const { kind, name } = entity;
  if (kind === "User") {
    for (const key of await listAccessKeys(name)) await deleteAccessKey(name, key.id);
    for (const group of await listGroupsForUser(name)) await removeUserFromGroup(group, name);
  }
  if (kind === "Group") {
    const { items } = await listUpTo((marker) => listGroupMembers(name, marker), REMOVED_MEMBERS_MAX);
    for (const user of items) await removeUserFromGroup(name, user.name);
  }
  for (const policy of await listAttachedPolicies(entity)) await detachPolicy(entity, policy.arn);
  for (const policy of await listInlinePolicies(entity)) await deleteInlinePolicy(entity, policy);
  await callIam(`Delete${kind}`, nameParameter(entity));
}
