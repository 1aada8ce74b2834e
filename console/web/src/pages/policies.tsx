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
import { ErrorNotice, Field, Pending, Section, Select } from "../ui/components.tsx";
import { ConfirmDialog, Dialog } from "../ui/dialog.tsx";
import { type Can, useAction, useLoad } from "../ui/load.ts";

const POLICY_TEMPLATE = {
  Version: "2012-10-17",
  Statement: [
    { Effect: "Allow", Action: "s3:ListBucket", Resource: "arn:aws:s3:::BUCKET" },
    { Effect: "Allow", Action: "s3:GetObject", Resource: "arn:aws:s3:::BUCKET/*" },
  ],
};

export function Policies({ entity, can }: { entity: EntityRef; can: Can }) {
  const canChange = (verb: string) => can(`iam:${verb}${entity.kind}Policy`);
  const policies = useLoad(async () => {
    const managed = canChange("Attach") && can("iam:ListPolicies") ? listPolicies() : [];
    const [attached, inline, all] = await Promise.all([
      listAttachedPolicies(entity),
      listInlinePolicies(entity),
      managed,
    ]);
    return { attached, inline, attachable: all.filter(({ arn }) => !attached.some((policy) => policy.arn === arn)) };
  }, ["policies", entity]);
  const [error, run] = useAction(policies.reload);
  const [selectedArn, setSelectedArn] = useState("");
  const [opened, setOpened] = useState<{ name: string; text: string; isNew: boolean }>();
  const [policyToRemove, setPolicyToRemove] = useState<string>();
  const openPolicy = (name: string) =>
    run(async () => setOpened({ name, text: await getInlinePolicy(entity, name), isNew: false }));
  const { attached = [], inline = [], attachable = [] } = policies.value ?? {};
  const isNameTaken = Boolean(opened?.isNew && inline.includes(opened.name));
  const openLabel = canChange("Put") ? "Edit" : "View";
  return (
    <Section title="Policies">
      <Pending load={policies} />
      <ErrorNotice error={error} />
      {policies.value && attached.length + inline.length === 0 && <p>No policies of its own.</p>}
      <ul class="item-list">
        {attached.map(({ name, arn }) => (
          <li key={arn}>
            <span>{name}</span>
            {canChange("Detach") && (
              <button type="button" aria-label={`Remove ${name}`} onClick={() => run(() => detachPolicy(entity, arn))}>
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
              {canChange("Get") && (
                <button type="button" aria-label={`${openLabel} ${name}`} onClick={() => openPolicy(name)}>
                  {openLabel}
                </button>
              )}
              {canChange("Delete") && (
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
              onClick={() => run(() => attachPolicy(entity, selectedArn).then(() => setSelectedArn("")))}
            >
              Attach
            </button>
          </>
        )}
        {policies.value && canChange("Put") && (
          <button
            type="button"
            onClick={() => setOpened({ name: "", text: JSON.stringify(POLICY_TEMPLATE, null, 2), isNew: true })}
          >
            Create inline policy
          </button>
        )}
      </div>
      {opened && !canChange("Put") && (
        <Dialog title={opened.name} isWide onClose={() => setOpened(undefined)}>
          <pre class="panel">{opened.text}</pre>
        </Dialog>
      )}
      {opened && canChange("Put") && (
        <ConfirmDialog
          title={opened.isNew ? `New inline policy for ${entity.name}` : `Edit ${opened.name} for ${entity.name}`}
          confirmLabel="Save"
          isWide
          isIncomplete={!opened.name || isNameTaken}
          onConfirm={() => putInlinePolicy(entity, opened.name, opened.text).then(policies.reload)}
          onClose={() => setOpened(undefined)}
        >
          {opened.isNew && (
            <Field
              label="Name"
              value={opened.name}
              onInput={(name) => setOpened({ ...opened, name })}
              hint={isNameTaken && "A policy with this name already exists."}
              autofocus
            />
          )}
          <Field label="Policy" rows={16} value={opened.text} onInput={(text) => setOpened({ ...opened, text })} />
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
