// A bucket's lifecycle rules.
import { useState } from "preact/hooks";
import { formatBytes, pluralize } from "../../lib/format.ts";
import { LIFECYCLE, type LifecycleRule } from "../../lib/rules.ts";
import { XmlNode } from "../../lib/xml.ts";
import { Checkbox, Field, Section, Select, Status } from "../../ui/components.tsx";
import { TagRows } from "../tags.tsx";
import type { SettingProps } from "./props.ts";
import { type RuleFormProps, RuleList } from "./rule-list.tsx";

const NEW_RULE: LifecycleRule = { ...LIFECYCLE.parse(new XmlNode(undefined)), isEnabled: true };

function describeScope({ prefix, tags, largerThan, smallerThan }: LifecycleRule): string {
  const conditions = [
    prefix && `prefix ${prefix}`,
    ...tags.map(([key, value]) => `tag ${key}=${value}`),
    largerThan && `larger than ${formatBytes(Number(largerThan))}`,
    smallerThan && `smaller than ${formatBytes(Number(smallerThan))}`,
  ];
  return conditions.filter(Boolean).join(", ") || "all objects";
}

function describeActions(rule: LifecycleRule): string[] {
  const after = (days: string) => `after ${pluralize(Number(days), "day")}`;
  const keptVersionsNote = rule.keptVersions && `, except the newest ${rule.keptVersions}`;
  return [
    rule.expirationDays && `Expire objects ${after(rule.expirationDays)}`,
    rule.expirationDate && `Expire objects from ${rule.expirationDate}`,
    rule.removesDeleteMarkers ? "Remove expired delete markers" : "",
    rule.noncurrentDays && `Delete noncurrent versions ${after(rule.noncurrentDays)}${keptVersionsNote}`,
    rule.uploadDays && `Abort incomplete uploads ${after(rule.uploadDays)}`,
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
        format={LIFECYCLE}
        canEdit={can("s3:PutLifecycleConfiguration")}
        emptyText="No lifecycle rules. Objects are kept until they are deleted."
        newRule={NEW_RULE}
        isComplete={(rule) => describeActions(rule).length > 0}
        form={(props) => <RuleForm {...props} />}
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

type TextKey = { [Key in keyof LifecycleRule]: LifecycleRule[Key] extends string ? Key : never }[keyof LifecycleRule];

function RuleForm({ rule, update }: RuleFormProps<LifecycleRule>) {
  const [expiration, setExpiration] = useState<string>(
    rule.expirationDays ? "days" : rule.expirationDate ? "date" : rule.removesDeleteMarkers ? "markers" : "never",
  );
  const chooseExpiration = (choice: string) => {
    setExpiration(choice);
    update({ expirationDays: "", expirationDate: "", removesDeleteMarkers: choice === "markers" });
  };
  const bind = (key: TextKey) => ({ value: rule[key], onInput: (value: string) => update({ [key]: value }) });
  const [hasFilters] = useState(Boolean(rule.tags.length || rule.largerThan || rule.smallerThan));
  const actions = describeActions(rule);
  return (
    <>
      <div class="field-grid">
        <Field label="Name" {...bind("id")} required autofocus />
        <Field label="Prefix" {...bind("prefix")} placeholder="all objects" />
      </div>
      <details class="optional" open={hasFilters}>
        <summary>Filter by size and tags</summary>
        <div class="field-grid">
          <Field label="Larger than (bytes)" type="number" min={0} {...bind("largerThan")} />
          <Field label="Smaller than (bytes)" type="number" min={1} {...bind("smallerThan")} />
        </div>
        <TagRows tags={rule.tags} limit={10} onChange={(tags) => update({ tags })} />
      </details>
      <div class="field-grid">
        <Select
          label="Current versions"
          value={expiration}
          options={Object.entries(EXPIRATION_CHOICES)}
          onChange={chooseExpiration}
        />
        {expiration === "days" && (
          <Field label="Days after creation" type="number" min={1} required {...bind("expirationDays")} />
        )}
        {expiration === "date" && <Field label="Date (UTC)" type="date" required {...bind("expirationDate")} />}
      </div>
      <div class="field-grid">
        <Field
          label="Delete noncurrent versions after (days)"
          type="number"
          min={1}
          placeholder="never"
          required={Boolean(rule.keptVersions)}
          {...bind("noncurrentDays")}
        />
        <Field
          label="Noncurrent versions to keep regardless"
          type="number"
          min={1}
          placeholder="none"
          {...bind("keptVersions")}
        />
        <Field
          label="Abort incomplete uploads after (days)"
          type="number"
          min={1}
          placeholder="never"
          {...bind("uploadDays")}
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
