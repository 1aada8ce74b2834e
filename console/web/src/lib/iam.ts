// Users, keys and what they may do, by IAM's own calls.
import { Refusal } from "./refusal.ts";
import type { Page } from "./s3.ts";
import { ended, form, ownKeys } from "./session.ts";
import type { Tree } from "./xml.ts";

/** IAM takes no sessions of users, since they could make themselves keys that outlive them: the user's own key signs. */
export class Locked extends Refusal {
  constructor() {
    super("Locked", "Enter your secret key again to continue.", 403);
  }
}

async function iam(action: string, parameters: Record<string, string> = {}): Promise<Tree> {
  const keys = ownKeys();
  if (!keys) throw new Locked();
  return form("iam", action, parameters, keys).catch(ended);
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

const user = (one: Tree): User => ({
  name: one.text("UserName"),
  arn: one.text("Arn"),
  created: new Date(one.text("CreateDate")),
});

const page = <T>(answer: Tree, items: T[]): Page<T> => ({
  items,
  next: answer.text("IsTruncated") === "true" ? answer.text("Marker") : undefined,
});

export async function users(marker: string | undefined): Promise<Page<User>> {
  const answer = await iam("ListUsers", { MaxItems: "200", ...(marker && { Marker: marker }) });
  return page(answer, answer.members("Users").map(user));
}

export const createUser = (name: string) => iam("CreateUser", { UserName: name });

export async function accessKeys(name: string): Promise<AccessKey[]> {
  const found = (await iam("ListAccessKeys", { UserName: name })).members("AccessKeyMetadata");
  return Promise.all(
    found.map(async (one) => {
      const id = one.text("AccessKeyId");
      const used = await iam("GetAccessKeyLastUsed", { AccessKeyId: id }).catch(() => undefined);
      const last = used?.child("AccessKeyLastUsed").text("LastUsedDate");
      return {
        id,
        isActive: one.text("Status") === "Active",
        created: new Date(one.text("CreateDate")),
        lastUsed: last ? new Date(last) : undefined,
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

export async function groups(name: string): Promise<string[]> {
  return (await iam("ListGroupsForUser", { UserName: name })).members("Groups").map((one) => one.text("GroupName"));
}

export interface Attached {
  name: string;
  arn: string;
}

const attachedPolicy = (one: Tree): Attached => ({ name: one.text("PolicyName"), arn: one.text("PolicyArn") });

export async function attached(name: string): Promise<Attached[]> {
  return (await iam("ListAttachedUserPolicies", { UserName: name })).members("AttachedPolicies").map(attachedPolicy);
}

/** Those that can be attached: of the cluster and built in. */
export async function policies(): Promise<Attached[]> {
  const found = (await iam("ListPolicies", { MaxItems: "1000" })).members("Policies");
  return found.map((one) => ({ name: one.text("PolicyName"), arn: one.text("Arn") }));
}

export const attach = (name: string, arn: string) => iam("AttachUserPolicy", { UserName: name, PolicyArn: arn });
export const detach = (name: string, arn: string) => iam("DetachUserPolicy", { UserName: name, PolicyArn: arn });

export async function inline(name: string): Promise<string[]> {
  return (await iam("ListUserPolicies", { UserName: name })).members("PolicyNames").map((one) => one.text());
}

export async function inlinePolicy(name: string, policy: string): Promise<string> {
  const answer = await iam("GetUserPolicy", { UserName: name, PolicyName: policy });
  const text = answer.text("PolicyDocument");
  return JSON.stringify(JSON.parse(text.startsWith("%") ? decodeURIComponent(text) : text), null, 2);
}

export const putInline = (name: string, policy: string, text: string) =>
  iam("PutUserPolicy", { UserName: name, PolicyName: policy, PolicyDocument: text });
export const deleteInline = (name: string, policy: string) =>
  iam("DeleteUserPolicy", { UserName: name, PolicyName: policy });

/** Deletes a user with its keys and rights, which IAM wants to be gone first. */
export async function deleteUser(name: string): Promise<void> {
  for (const key of await accessKeys(name)) await deleteKey(name, key.id);
  for (const policy of await attached(name)) await detach(name, policy.arn);
  for (const policy of await inline(name)) await deleteInline(name, policy);
  for (const group of await groups(name)) await iam("RemoveUserFromGroup", { UserName: name, GroupName: group });
  await iam("DeleteUser", { UserName: name });
}
