// IAM requests for users, access keys and policies.
import { ApiError } from "./errors.ts";
import type { Page } from "./s3.ts";
import { callQueryApi, getSignInKeys, rethrowAndCheckSession } from "./session.ts";
import type { XmlNode } from "./xml.ts";

/**
 * IAM rejects a user's session credentials, which could otherwise create keys that outlive the session. Requests are
 * signed with the long-term key; this error means that it is no longer in memory.
 */
export class SecretKeyRequired extends ApiError {
  constructor() {
    super("Locked", "Enter your secret key again to continue.", 403);
  }
}

async function iam(action: string, parameters: Record<string, string> = {}): Promise<XmlNode> {
  const keys = getSignInKeys();
  if (!keys) throw new SecretKeyRequired();
  return callQueryApi("iam", action, parameters, keys).catch(rethrowAndCheckSession);
}

export interface User {
  name: string;
  arn: string;
  created: Date;
}

export interface AccessKey {
  id: string;
  isActive: boolean;
  created: Date;
  lastUsed?: Date | undefined;
}

const parseUser = (node: XmlNode): User => ({
  name: node.text("UserName"),
  arn: node.text("Arn"),
  created: new Date(node.text("CreateDate")),
});

const toPage = <T>(response: XmlNode, items: T[]): Page<T> => ({
  items,
  next: response.text("IsTruncated") === "true" ? response.text("Marker") : undefined,
});

export async function listUsers(marker: string | undefined): Promise<Page<User>> {
  const response = await iam("ListUsers", { MaxItems: "200", ...(marker && { Marker: marker }) });
  return toPage(response, response.members("Users").map(parseUser));
}

export const createUser = (name: string) => iam("CreateUser", { UserName: name });

export async function listAccessKeys(name: string): Promise<AccessKey[]> {
  const members = (await iam("ListAccessKeys", { UserName: name })).members("AccessKeyMetadata");
  return Promise.all(
    members.map(async (node) => {
      const id = node.text("AccessKeyId");
      const usage = await iam("GetAccessKeyLastUsed", { AccessKeyId: id }).catch(() => undefined);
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

export async function createKey(name: string): Promise<{ id: string; secret: string }> {
  const key = (await iam("CreateAccessKey", { UserName: name })).child("AccessKey");
  return { id: key.text("AccessKeyId"), secret: key.text("SecretAccessKey") };
}

export const setActive = (name: string, id: string, isActive: boolean) =>
  iam("UpdateAccessKey", { UserName: name, AccessKeyId: id, Status: isActive ? "Active" : "Inactive" });

export const deleteKey = (name: string, id: string) => iam("DeleteAccessKey", { UserName: name, AccessKeyId: id });

export async function listGroups(name: string): Promise<string[]> {
  return (await iam("ListGroupsForUser", { UserName: name })).members("Groups").map((node) => node.text("GroupName"));
}

export interface PolicyRef {
  name: string;
  arn: string;
}

const parsePolicyRef = (node: XmlNode): PolicyRef => ({ name: node.text("PolicyName"), arn: node.text("PolicyArn") });

export async function listAttachedPolicies(name: string): Promise<PolicyRef[]> {
  return (await iam("ListAttachedUserPolicies", { UserName: name })).members("AttachedPolicies").map(parsePolicyRef);
}

/** All attachable policies, both built-in and customer-managed. */
export async function listPolicies(): Promise<PolicyRef[]> {
  const members = (await iam("ListPolicies", { MaxItems: "1000" })).members("Policies");
  return members.map((node) => ({ name: node.text("PolicyName"), arn: node.text("Arn") }));
}

export const attachPolicy = (name: string, arn: string) => iam("AttachUserPolicy", { UserName: name, PolicyArn: arn });
export const detachPolicy = (name: string, arn: string) => iam("DetachUserPolicy", { UserName: name, PolicyArn: arn });

export async function listInlinePolicies(name: string): Promise<string[]> {
  return (await iam("ListUserPolicies", { UserName: name })).members("PolicyNames").map((node) => node.text());
}

export async function getInlinePolicy(name: string, policy: string): Promise<string> {
  const response = await iam("GetUserPolicy", { UserName: name, PolicyName: policy });
  const text = response.text("PolicyDocument");
  return JSON.stringify(JSON.parse(text.startsWith("%") ? decodeURIComponent(text) : text), null, 2);
}

export const putInlinePolicy = (name: string, policy: string, text: string) =>
  iam("PutUserPolicy", { UserName: name, PolicyName: policy, PolicyDocument: text });
export const deleteInlinePolicy = (name: string, policy: string) =>
  iam("DeleteUserPolicy", { UserName: name, PolicyName: policy });

/** Deletes a user. IAM requires its keys, policies and group memberships to be removed first. */
export async function deleteUser(name: string): Promise<void> {
  for (const key of await listAccessKeys(name)) await deleteKey(name, key.id);
  for (const policy of await listAttachedPolicies(name)) await detachPolicy(name, policy.arn);
  for (const policy of await listInlinePolicies(name)) await deleteInlinePolicy(name, policy);
  for (const group of await listGroups(name)) await iam("RemoveUserFromGroup", { UserName: name, GroupName: group });
  await iam("DeleteUser", { UserName: name });
}
