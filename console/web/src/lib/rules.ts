// Bucket settings that are lists of rules: lifecycle, CORS and event notifications. Saving one rule rewrites the whole
// list, so each rule type must hold every field that the server stores. Numbers are kept as text; an empty string means
// unset.
import { escapeXml, xmlGroup, xmlText } from "./encode.ts";
import { ApiError } from "./errors.ts";
import { s3 } from "./request.ts";
import { putXml } from "./s3.ts";
import { getSetting } from "./settings.ts";
import type { XmlNode } from "./xml.ts";

export interface RuleFormat<Rule> {
  subresource: string;
  rootElement: string;
  ruleElement: string;
  parse: (node: XmlNode) => Rule;
  /** Returns the serialized child elements of the rule's XML element. */
  serialize: (rule: Rule) => string[];
}

export async function getRules<Rule>(bucket: string, format: RuleFormat<Rule>): Promise<Rule[]> {
  return (await getSetting(bucket, format.subresource)).children(format.ruleElement).map(format.parse);
}

/**
 * Adds, replaces or removes a rule. S3 replaces the whole list of rules at once. This function therefore fetches the
 * current list first, to preserve changes made since the page was loaded.
 */
export async function changeRule<Rule>(
  bucket: string,
  format: RuleFormat<Rule>,
  oldRule: Rule | undefined,
  newRule: Rule | undefined,
): Promise<void> {
  const rules = await getRules(bucket, format);
  const index = oldRule ? rules.findIndex((rule) => JSON.stringify(rule) === JSON.stringify(oldRule)) : rules.length;
  if (index < 0)
    throw new ApiError("Conflict", "This rule has been changed elsewhere. Reload the page to see it.", 409);
  rules.splice(index, 1, ...(newRule ? [newRule] : []));
  const query = { [format.subresource]: "" };
  const isNotification = format.subresource === "notification";
  if (!rules.length && !isNotification) {
    await s3({ method: "DELETE", bucket, query });
    return;
  }
  const elements = rules.map((rule) => xmlGroup(format.ruleElement, ...format.serialize(rule)));
  // Skip target validation when removing a rule, so that another rule's unreachable target cannot block the removal.
  const headers = isNotification && !newRule ? { "x-amz-skip-destination-validation": "true" } : {};
  await putXml({ bucket, query }, `<${format.rootElement}>${elements.join("")}</${format.rootElement}>`, headers);
}

const childTexts = (node: XmlNode, name: string): string[] => node.children(name).map((child) => child.text());
const xmlList = (name: string, values: string[]): string => values.map((value) => xmlText(name, value.trim())).join("");

export interface LifecycleRule {
  id: string;
  isEnabled: boolean;
  prefix: string;
  tags: [string, string][];
  largerThanBytes: string;
  smallerThanBytes: string;
  expirationDays: string;
  /** `YYYY-MM-DD`. */
  expirationDate: string;
  removesDeleteMarkers: boolean;
  noncurrentDays: string;
  keptVersionCount: string;
  abortUploadDays: string;
}

export const LIFECYCLE_FORMAT: RuleFormat<LifecycleRule> = {
  subresource: "lifecycle",
  rootElement: "LifecycleConfiguration",
  ruleElement: "Rule",
  parse: (node) => {
    const filter = node.child("Filter").children("And")[0] ?? node.child("Filter");
    const [expiration, noncurrent] = [node.child("Expiration"), node.child("NoncurrentVersionExpiration")];
    return {
      id: node.text("ID"),
      isEnabled: node.text("Status") === "Enabled",
      prefix: filter.text("Prefix") || node.text("Prefix"),
      tags: filter.children("Tag").map((tag) => [tag.text("Key"), tag.text("Value")]),
      largerThanBytes: filter.text("ObjectSizeGreaterThan"),
      smallerThanBytes: filter.text("ObjectSizeLessThan"),
      expirationDays: expiration.text("Days"),
      expirationDate: expiration.text("Date").slice(0, 10),
      removesDeleteMarkers: expiration.text("ExpiredObjectDeleteMarker") === "true",
      noncurrentDays: noncurrent.text("NoncurrentDays"),
      keptVersionCount: noncurrent.text("NewerNoncurrentVersions"),
      abortUploadDays: node.child("AbortIncompleteMultipartUpload").text("DaysAfterInitiation"),
    };
  },
  serialize: (rule) => {
    const conditions = [
      xmlText("Prefix", rule.prefix),
      // Send a tag even if its key is empty, so that the server rejects the rule. Dropping the tag would make the rule
      // delete more objects than intended.
      ...rule.tags.map(([key, value]) => `<Tag><Key>${escapeXml(key)}</Key><Value>${escapeXml(value)}</Value></Tag>`),
      xmlText("ObjectSizeGreaterThan", rule.largerThanBytes),
      xmlText("ObjectSizeLessThan", rule.smallerThanBytes),
    ].filter(Boolean);
    const expiration = [
      xmlText("Days", rule.expirationDays),
      xmlText("Date", rule.expirationDate && `${rule.expirationDate}T00:00:00Z`),
      xmlText("ExpiredObjectDeleteMarker", rule.removesDeleteMarkers ? "true" : ""),
    ];
    const hasOtherActions = Boolean(rule.noncurrentDays || rule.abortUploadDays);
    return [
      xmlText("ID", rule.id),
      xmlText("Status", rule.isEnabled ? "Enabled" : "Disabled"),
      `<Filter>${conditions.length > 1 ? xmlGroup("And", ...conditions) : conditions.join("")}</Filter>`,
      // S3 accepts a rule whose only action is `ExpiredObjectDeleteMarker=false`. Write that action back, so that the
      // rule stays valid when another rule is changed.
      xmlGroup("Expiration", ...expiration) ||
        (hasOtherActions ? "" : xmlGroup("Expiration", xmlText("ExpiredObjectDeleteMarker", "false"))),
      xmlGroup(
        "NoncurrentVersionExpiration",
        xmlText("NoncurrentDays", rule.noncurrentDays),
        xmlText("NewerNoncurrentVersions", rule.keptVersionCount),
      ),
      xmlGroup("AbortIncompleteMultipartUpload", xmlText("DaysAfterInitiation", rule.abortUploadDays)),
    ];
  },
};

export interface CorsRule {
  id: string;
  origins: string[];
  methods: string[];
  allowedHeaders: string[];
  exposedHeaders: string[];
  maxAgeSeconds: string;
}

export const CORS_FORMAT: RuleFormat<CorsRule> = {
  subresource: "cors",
  rootElement: "CORSConfiguration",
  ruleElement: "CORSRule",
  parse: (node) => ({
    id: node.text("ID"),
    origins: childTexts(node, "AllowedOrigin"),
    methods: childTexts(node, "AllowedMethod"),
    allowedHeaders: childTexts(node, "AllowedHeader"),
    exposedHeaders: childTexts(node, "ExposeHeader"),
    maxAgeSeconds: node.text("MaxAgeSeconds"),
  }),
  serialize: (rule) => [
    xmlText("ID", rule.id),
    xmlList("AllowedOrigin", rule.origins),
    xmlList("AllowedMethod", rule.methods),
    xmlList("AllowedHeader", rule.allowedHeaders),
    xmlList("ExposeHeader", rule.exposedHeaders),
    xmlText("MaxAgeSeconds", rule.maxAgeSeconds),
  ],
};

export interface EventRule {
  id: string;
  targetArn: string;
  events: string[];
  prefix: string;
  suffix: string;
}

export const EVENT_FORMAT: RuleFormat<EventRule> = {
  subresource: "notification",
  rootElement: "NotificationConfiguration",
  ruleElement: "QueueConfiguration",
  parse: (node) => {
    const filters = node.child("Filter").child("S3Key").children("FilterRule");
    const filter = (name: string) =>
      filters.find((rule) => rule.text("Name").toLowerCase() === name)?.text("Value") ?? "";
    return {
      id: node.text("Id"),
      targetArn: node.text("Queue"),
      events: childTexts(node, "Event"),
      prefix: filter("prefix"),
      suffix: filter("suffix"),
    };
  },
  serialize: (rule) => {
    const filter = (name: string, value: string) =>
      value && xmlGroup("FilterRule", xmlText("Name", name), xmlText("Value", value));
    return [
      xmlText("Id", rule.id),
      xmlText("Queue", rule.targetArn),
      xmlList("Event", rule.events),
      xmlGroup("Filter", xmlGroup("S3Key", filter("prefix", rule.prefix), filter("suffix", rule.suffix))),
    ];
  },
};
