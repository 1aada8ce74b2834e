// The managed and inline policies of a user, group or role.
import { useState } from "preact/hooks";
import {
  attachPolicy,
  deleteInlinePolicy,
  detachPolicy,
  type EntityRef,
  getInlinePolicy,
  listAttachedPolicies,
  listInlinePolicies,
  listPolicies,
  putInlinePolicy,
} from "../lib/iam.ts";
import { ErrorNotice, Field, LoadStatus, Section, Select } from "../ui/components.tsx";
import { ConfirmDialog, Dialog } from "../ui/dialog.tsx";
import { type PermissionCheck, useAction, useLoad } from "../ui/load.ts";

const POLICY_TEMPLATE = {
  Version: "2012-10-17",
  Statement: [
    { Effect: "Allow", Action: "s3:ListBucket", Resource: "arn:aws:s3:::BUCKET" },
    { Effect: "Allow", Action: "s3:GetObject", Resource: "arn:aws:s3:::BUCKET/*" },
  ],
};

export function Policies({ entity, can }: { entity: EntityRef; can: PermissionCheck }) {
  const allowsPolicyVerb = (verb: string) => can(`iam:${verb}${entity.kind}Policy`);
  const policies = useLoad(async () => {
    const managedRequest = allowsPolicyVerb("Attach") && can("iam:ListPolicies") ? listPolicies() : [];
    const [attached, inline, managed] = await Promise.all([
      listAttachedPolicies(entity),
      listInlinePolicies(entity),
      managedRequest,
    ]);
    return {
      attached,
      inline,
      attachable: managed.filter(({ arn }) => !attached.some((policy) => policy.arn === arn)),
    };
  }, ["policies", entity]);
  const [error, runAction] = useAction(policies.reload);
  const [selectedArn, setSelectedArn] = useState("");
  const [openedPolicy, setOpenedPolicy] = useState<{ name: string; text: string; isNew: boolean }>();
  const [policyToRemove, setPolicyToRemove] = useState<string>();
  const showInlinePolicy = (name: string) =>
    runAction(async () => setOpenedPolicy({ name, text: await getInlinePolicy(entity, name), isNew: false }));
  const { attached = [], inline = [], attachable = [] } = policies.value ?? {};
  const isNameTaken = Boolean(openedPolicy?.isNew && inline.includes(openedPolicy.name));
  const openLabel = allowsPolicyVerb("Put") ? "Edit" : "View";
  return (
    <Section title="Policies">
      <LoadStatus load={policies} />
      <ErrorNotice error={error} />
      {policies.value && attached.length + inline.length === 0 && <p>No attached or inline policies.</p>}
      <ul class="item-list">
        {attached.map(({ name, arn }) => (
          <li key={arn}>
            <span>{name}</span>
            {allowsPolicyVerb("Detach") && (
              <button
                type="button"
                aria-label={`Remove ${name}`}
                onClick={() => runAction(() => detachPolicy(entity, arn))}
              >
                Remove
              </button>
            )}
          </li>
        ))}
        {inline.map((name) => (
          <li key={name}>
            <span>
              {name} <span class="muted small">inline</span>
            </span>
            <span class="row-actions">
              {allowsPolicyVerb("Get") && (
                <button type="button" aria-label={`${openLabel} ${name}`} onClick={() => showInlinePolicy(name)}>
                  {openLabel}
                </button>
              )}
              {allowsPolicyVerb("Delete") && (
                <button type="button" aria-label={`Remove ${name}`} onClick={() => setPolicyToRemove(name)}>
                  Remove
                </button>
              )}
            </span>
          </li>
        ))}
      </ul>
      <div class="toolbar">
        {attachable.length > 0 && (
          <>
            <Select
              label="Policy"
              value={selectedArn}
              options={[["", "Select a policy"], ...attachable.map(({ arn, name }): [string, string] => [arn, name])]}
              onChange={setSelectedArn}
            />
            <button
              type="button"
              disabled={!selectedArn}
              onClick={() => runAction(() => attachPolicy(entity, selectedArn).then(() => setSelectedArn("")))}
            >
              Attach
            </button>
          </>
        )}
        {policies.value && allowsPolicyVerb("Put") && (
          <button
            type="button"
            onClick={() => setOpenedPolicy({ name: "", text: JSON.stringify(POLICY_TEMPLATE, null, 2), isNew: true })}
          >
            Create inline policy
          </button>
        )}
      </div>
      {openedPolicy && !allowsPolicyVerb("Put") && (
        <Dialog title={openedPolicy.name} isWide onClose={() => setOpenedPolicy(undefined)}>
          <pre class="panel">{openedPolicy.text}</pre>
        </Dialog>
      )}
      {openedPolicy && allowsPolicyVerb("Put") && (
        <ConfirmDialog
          title={
            openedPolicy.isNew ? `New inline policy for ${entity.name}` : `Edit ${openedPolicy.name} for ${entity.name}`
          }
          confirmLabel="Save"
          isWide
          isIncomplete={!openedPolicy.name || isNameTaken}
          onConfirm={() => putInlinePolicy(entity, openedPolicy.name, openedPolicy.text).then(policies.reload)}
          onClose={() => setOpenedPolicy(undefined)}
        >
          {openedPolicy.isNew && (
            <Field
              label="Name"
              value={openedPolicy.name}
              onInput={(name) => setOpenedPolicy({ ...openedPolicy, name })}
              hint={isNameTaken && "A policy with this name already exists."}
              autofocus
            />
          )}
          <Field
            label="Policy"
            rows={16}
            value={openedPolicy.text}
            onInput={(text) => setOpenedPolicy({ ...openedPolicy, text })}
          />
        </ConfirmDialog>
      )}
      {policyToRemove && (
        <ConfirmDialog
          title={`Remove ${policyToRemove}?`}
          confirmLabel="Remove"
          isDangerous
          onConfirm={() => deleteInlinePolicy(entity, policyToRemove).then(policies.reload)}
          onClose={() => setPolicyToRemove(undefined)}
        >
          <p>An inline policy is not stored anywhere else, so it cannot be attached again.</p>
        </ConfirmDialog>
      )}
    </Section>
  );
}
