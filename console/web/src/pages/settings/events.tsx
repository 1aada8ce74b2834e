// A bucket's event notification rules.
import { EVENT_FORMAT, type EventRule } from "../../lib/rules.ts";
import { CheckboxGroup, Field, Section, Select } from "../../ui/components.tsx";
import { AddEventTargetAdvice } from "../advice.tsx";
import type { SettingProps } from "./props.ts";
import { type RuleFormProps, RuleList } from "./rule-list.tsx";

const EVENT_LABELS: Record<string, string> = {
  "s3:ObjectCreated:*": "Created",
  "s3:ObjectRemoved:*": "Deleted",
  "s3:LifecycleExpiration:*": "Expired",
  "s3:ObjectTagging:*": "Tags changed",
};

const targetLabel = (arn: string): string => arn.replace(/^arn:tenfour:sqs:[^:]*:([^:]+):(.+)$/, "$1 ($2)");

export function Events({ bucket, currentUser, can, eventTargets }: SettingProps) {
  const canEdit = can("s3:PutBucketNotification");
  const [targetArn] = eventTargets;
  return (
    <Section title="Event notifications">
      <p>Rules send a message to a webhook, NATS or Kafka when objects change.</p>
      {canEdit && !targetArn && <AddEventTargetAdvice currentUser={currentUser} />}
      <RuleList
        bucket={bucket}
        format={EVENT_FORMAT}
        canEdit={canEdit}
        emptyText="No notification rules."
        newRule={targetArn ? { id: "", targetArn, events: ["s3:ObjectCreated:*"], prefix: "", suffix: "" } : undefined}
        isComplete={(rule) => rule.events.length > 0}
        renderForm={(props) => <RuleForm {...props} targets={eventTargets} />}
        columns={[
          { label: "Name", class: "key", cell: (rule) => rule.id },
          { label: "Events", cell: (rule) => rule.events.map((event) => EVENT_LABELS[event] ?? event).join(", ") },
          {
            label: "Keys",
            class: "key",
            cell: ({ prefix, suffix }) => (prefix || suffix ? `${prefix}*${suffix}` : "all"),
          },
          { label: "Target", cell: (rule) => targetLabel(rule.targetArn) },
        ]}
      />
    </Section>
  );
}

function RuleForm({ rule, update, targets }: RuleFormProps<EventRule> & { targets: string[] }) {
  const options = [...new Set([...targets, rule.targetArn])].map((arn): [string, string] => [arn, targetLabel(arn)]);
  return (
    <>
      <div class="field-grid">
        <Field label="Name" value={rule.id} onInput={(id) => update({ id })} required autofocus />
        <Select
          label="Target"
          value={rule.targetArn}
          options={options}
          onChange={(targetArn) => update({ targetArn })}
        />
      </div>
      <CheckboxGroup
        label="Events"
        options={Object.entries(EVENT_LABELS)}
        values={rule.events}
        onChange={(events) => update({ events })}
      />
      <div class="field-grid">
        <Field label="Prefix" value={rule.prefix} onInput={(prefix) => update({ prefix })} placeholder="any" />
        <Field label="Suffix" value={rule.suffix} onInput={(suffix) => update({ suffix })} placeholder="any" />
      </div>
      <p class="muted small">Saving sends a test event, and fails if the target does not accept it.</p>
    </>
  );
}
