// A bucket's CORS rules.
import { CORS_FORMAT, type CorsRule } from "../../lib/rules.ts";
import { CheckboxGroup, Field, Section } from "../../ui/components.tsx";
import type { SettingProps } from "./props.ts";
import { type RuleFormProps, RuleList } from "./rule-list.tsx";

const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"].map((method): [string, string] => [method, method]);
const NEW_RULE: CorsRule = {
  id: "",
  origins: [],
  methods: ["GET", "HEAD"],
  allowedHeaders: ["*"],
  exposedHeaders: ["ETag"],
  maxAgeSeconds: "3600",
};

export function Cors({ bucket, can }: SettingProps) {
  return (
    <Section title="Cross-origin requests (CORS)">
      <p>Rules let web pages on other sites send requests to this bucket. The requests still need permission.</p>
      <RuleList
        bucket={bucket}
        format={CORS_FORMAT}
        canEdit={can("s3:PutBucketCORS")}
        emptyText="No CORS rules. Browsers block scripts on other sites from using this bucket."
        newRule={NEW_RULE}
        isComplete={(rule) => rule.origins.some((origin) => origin.trim()) && rule.methods.length > 0}
        renderForm={(props) => <RuleForm {...props} />}
        columns={[
          {
            label: "Origins",
            class: "key",
            cell: (rule) => rule.origins.map((origin) => <div key={origin}>{origin}</div>),
          },
          { label: "Methods", cell: (rule) => rule.methods.join(", ") },
          { label: "Request headers", class: "wide-only", cell: (rule) => rule.allowedHeaders.join(", ") || "–" },
          { label: "Name", class: "wide-only key", cell: (rule) => rule.id || "–" },
        ]}
      />
    </Section>
  );
}

function RuleForm({ rule, update }: RuleFormProps<CorsRule>) {
  const multilineFieldProps = (field: "origins" | "allowedHeaders" | "exposedHeaders") => ({
    rows: 3,
    value: rule[field].join("\n"),
    onInput: (text: string) => update({ [field]: text.split("\n") }),
  });
  return (
    <>
      <Field
        label="Allowed origins"
        {...multilineFieldProps("origins")}
        hint="One per line, such as https://app.example.com, or * for all."
        autofocus
      />
      <CheckboxGroup
        label="Allowed methods"
        options={METHODS}
        values={rule.methods}
        onChange={(methods) => update({ methods })}
      />
      <div class="field-grid">
        <Field
          label="Allowed request headers"
          {...multilineFieldProps("allowedHeaders")}
          hint="One per line, or * for all."
        />
        <Field
          label="Exposed response headers"
          {...multilineFieldProps("exposedHeaders")}
          hint="One per line. Multipart uploads need ETag."
        />
        <Field label="Name" value={rule.id} onInput={(id) => update({ id })} placeholder="optional" />
        <Field
          label="Cache preflight responses for (seconds)"
          type="number"
          min={0}
          value={rule.maxAgeSeconds}
          onInput={(maxAgeSeconds) => update({ maxAgeSeconds })}
        />
      </div>
    </>
  );
}
