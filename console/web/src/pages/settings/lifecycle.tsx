// A bucket's lifecycle rules.
import { useState } from "preact/hooks";
import { formatBytes, pluralize } from "../../lib/format.ts";
import { LIFECYCLE_FORMAT, type LifecycleRule } from "../../lib/rules.ts";
import { XmlNode } from "../../lib/xml.ts";
import { Checkbox, Field, Section, Select, Status } from "../../ui/components.tsx";
import { TagRows } from "../tags.tsx";
import type { SettingProps } from "./props.ts";
import { type RuleFormProps, RuleList } from "./rule-list.tsx";

const NEW_RULE: LifecycleRule = { ...LIFECYCLE_FORMAT.parse(new XmlNode(undefined)), isEnabled: true };

function describeScope({
  prefix,
  tags,
  largerThanBytes: largerThan,
  smallerThanBytes: smallerThan,
}: LifecycleRule): string {
  const conditions = [
    prefix && `prefix ${prefix}`,
    ...tags.map(([key, value]) => `tag ${key}=${value}`),
    largerThan && `larger than ${formatBytes(Number(largerThan))}`,
    smallerThan && `smaller than ${formatBytes(Number(smallerThan))}`,
  ];
  return conditions.filter(Boolean).join(", ") || "all objects";
}

function describeActions(rule: LifecycleRule): string[] {
  const afterDays = (days: string) => `after ${pluralize(Number(days), "day")}`;
  const keptVersionsNote = rule.keptVersionCount && `, except the newest ${rule.keptVersionCount}`;
  return [
    rule.expirationDays && `Expire objects ${afterDays(rule.expirationDays)}`,
    rule.expirationDate && `Expire objects from ${rule.expirationDate}`,
    rule.removesDeleteMarkers ? "Remove expired delete markers" : "",
    rule.noncurrentDays && `Delete noncurrent versions ${afterDays(rule.noncurrentDays)}${keptVersionsNote}`,
    rule.abortUploadDays && `Abort incomplete uploads ${afterDays(rule.abortUploadDays)}`,
  ].filter(Boolean);
}

export function Lifecycle({ bucket, can }: SettingProps) {
  return (
    <Section title="Lifecycle rules">
      <p>
        Rules delete old objects, noncurrent versions and incomplete uploads. They run once a day, from midnight UTC.
      </p>
      <RuleList
        bucket={bucket}
        format={LIFECYCLE_FORMAT}
        canEdit={can("s3:PutLifecycleConfiguration")}
        emptyText="No lifecycle rules. Objects are kept until they are deleted."
        newRule={NEW_RULE}
        isComplete={(rule) => describeActions(rule).length > 0}
        renderForm={(props) => <RuleForm {...props} />}
        columns={[
          { label: "Name", class: "key", cell: (rule) => rule.id },
          { label: "Applies to", class: "key", cell: describeScope },
          { label: "Effect", cell: (rule) => describeActions(rule).join(". ") },
          {
            label: "State",
            cell: (rule) =>
              rule.isEnabled ? <Status kind="ok">enabled</Status> : <Status kind="plain">disabled</Status>,
          },
        ]}
      />
    </Section>
  );
}

const EXPIRATION_CHOICES = {
  never: "Do not expire",
  days: "Expire after a number of days",
  date: "Expire from a date",
  markers: "Only remove expired delete markers",
};

type TextFieldName = {
  [Key in keyof LifecycleRule]: LifecycleRule[Key] extends string ? Key : never;
}[keyof LifecycleRule];

function RuleForm({ rule, update }: RuleFormProps<LifecycleRule>) {
  const [expirationChoice, setExpirationChoice] = useState<string>(
    rule.expirationDays ? "days" : rule.expirationDate ? "date" : rule.removesDeleteMarkers ? "markers" : "never",
  );
  const chooseExpiration = (choice: string) => {
    setExpirationChoice(choice);
    update({ expirationDays: "", expirationDate: "", removesDeleteMarkers: choice === "markers" });
  };
  const fieldProps = (field: TextFieldName) => ({
    value: rule[field],
    onInput: (value: string) => update({ [field]: value }),
  });
  const [hasFilters] = useState(Boolean(rule.tags.length || rule.largerThanBytes || rule.smallerThanBytes));
  const actions = describeActions(rule);
  return (
    <>
      <div class="field-grid">
        <Field label="Name" {...fieldProps("id")} required autofocus />
        <Field label="Prefix" {...fieldProps("prefix")} placeholder="all objects" />
      </div>
      <details class="optional" open={hasFilters}>
        <summary>Filter by size and tags</summary>
        <div class="field-grid">
          <Field label="Larger than (bytes)" type="number" min={0} {...fieldProps("largerThanBytes")} />
          <Field label="Smaller than (bytes)" type="number" min={1} {...fieldProps("smallerThanBytes")} />
        </div>
        <TagRows tags={rule.tags} maxTags={10} onChange={(tags) => update({ tags })} />
      </details>
      <div class="field-grid">
        <Select
          label="Current versions"
          value={expirationChoice}
          options={Object.entries(EXPIRATION_CHOICES)}
          onChange={chooseExpiration}
        />
        {expirationChoice === "days" && (
          <Field label="Days after creation" type="number" min={1} required {...fieldProps("expirationDays")} />
        )}
        {expirationChoice === "date" && (
          <Field label="Date (UTC)" type="date" required {...fieldProps("expirationDate")} />
        )}
      </div>
      <div class="field-grid">
        <Field
          label="Delete noncurrent versions after (days)"
          type="number"
          min={1}
          placeholder="never"
          required={Boolean(rule.keptVersionCount)}
          {...fieldProps("noncurrentDays")}
        />
        <Field
          label="Noncurrent versions to always keep"
          type="number"
          min={1}
          placeholder="none"
          {...fieldProps("keptVersionCount")}
        />
        <Field
          label="Abort incomplete uploads after (days)"
          type="number"
          min={1}
          placeholder="never"
          {...fieldProps("abortUploadDays")}
        />
      </div>
      <Checkbox checked={rule.isEnabled} onChange={(isEnabled) => update({ isEnabled })}>
        Enabled
      </Checkbox>
      <p class="notice">
        {actions.length
          ? `${actions.join(". ")}. Applies to ${describeScope(rule)}, including existing objects.`
          : "Choose at least one action."}
      </p>
    </>
  );
}
