// A bucket setting that is a list of rules, with dialogs to add, edit and remove a rule.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { changeRule, getRules, type RuleFormat } from "../../lib/rules.ts";
import { LoadStatus, showToast } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { useLoad } from "../../ui/load.ts";
import { actionsColumn, type Column, Table } from "../../ui/table.tsx";

export interface RuleFormProps<Rule> {
  rule: Rule;
  update: (change: Partial<Rule>) => void;
}

interface RuleListProps<Rule> {
  bucket: string;
  format: RuleFormat<Rule>;
  columns: Column<Rule>[];
  canEdit: boolean;
  emptyText: string;
  /** The initial values of a new rule; undefined if no rule can be added. */
  newRule: Rule | undefined;
  isComplete: (rule: Rule) => boolean;
  renderForm: (props: RuleFormProps<Rule>) => ComponentChildren;
}

export function RuleList<Rule extends { id: string }>(props: RuleListProps<Rule>) {
  const { bucket, format, columns, canEdit, emptyText, newRule, isComplete, renderForm } = props;
  const rules = useLoad(() => getRules(bucket, format), [format.subresource, bucket]);
  const [editing, setEditing] = useState<{ storedRule?: Rule; draft: Rule }>();
  const [ruleToRemove, setRuleToRemove] = useState<Rule>();
  const save = async (oldRule: Rule | undefined, updatedRule: Rule | undefined) => {
    await changeRule(bucket, format, oldRule, updatedRule);
    showToast(updatedRule ? "Rule saved." : "Rule removed.");
    rules.reload();
  };
  const ruleButtons = (rule: Rule) => (
    <>
      <button
        type="button"
        aria-label={`Edit ${rule.id}`}
        onClick={() => setEditing({ storedRule: rule, draft: rule })}
      >
        Edit
      </button>
      <button type="button" aria-label={`Remove ${rule.id}`} onClick={() => setRuleToRemove(rule)}>
        Remove
      </button>
    </>
  );
  return (
    <>
      <LoadStatus load={rules} />
      {rules.value?.length === 0 && <p class="empty">{emptyText}</p>}
      <Table
        columns={[...columns, canEdit && actionsColumn(ruleButtons)]}
        rows={rules.value ?? []}
        rowKey={(_, index) => index}
      />
      {canEdit && newRule && rules.value && (
        <button type="button" class="primary" onClick={() => setEditing({ draft: newRule })}>
          Add rule
        </button>
      )}
      {editing && (
        <ConfirmDialog
          title={editing.storedRule ? "Edit rule" : "New rule"}
          confirmLabel="Save"
          isWide
          isIncomplete={!isComplete(editing.draft)}
          onConfirm={() => save(editing.storedRule, editing.draft)}
          onClose={() => setEditing(undefined)}
        >
          {renderForm({
            rule: editing.draft,
            update: (change) =>
              setEditing((current) => current && { ...current, draft: { ...current.draft, ...change } }),
          })}
        </ConfirmDialog>
      )}
      {ruleToRemove && (
        <ConfirmDialog
          title={ruleToRemove.id ? `Remove the rule “${ruleToRemove.id}”?` : "Remove this rule?"}
          confirmLabel="Remove"
          isDangerous
          onConfirm={() => save(ruleToRemove, undefined)}
          onClose={() => setRuleToRemove(undefined)}
        >
          <p>It stops applying immediately. The bucket's other rules are kept.</p>
        </ConfirmDialog>
      )}
    </>
  );
}
