// The settings of a bucket, in tabs. Each tab is shown only to users who may read its setting.
import type { ComponentType } from "preact";
import { useState } from "preact/hooks";
import { href, navigate } from "../../lib/route.ts";
import { getTags, putTags } from "../../lib/s3.ts";
import { deleteBucket } from "../../lib/settings.ts";
import { Heading, LoadStatus, Section, showToast, Tabs } from "../../ui/components.tsx";
import { ConfirmDialog } from "../../ui/dialog.tsx";
import { type PermissionCheck, useLoad, usePermissions } from "../../ui/load.ts";
import { Breadcrumbs } from "../breadcrumbs.tsx";
import type { PageProps } from "../props.ts";
import { Tags } from "../tags.tsx";
import { Cors } from "./cors.tsx";
import { EncryptionSettings } from "./encryption.tsx";
import { Events } from "./events.tsx";
import { Lifecycle } from "./lifecycle.tsx";
import { ObjectLockSettings } from "./object-lock.tsx";
import { Permissions } from "./permissions.tsx";
import type { SettingProps } from "./props.ts";
import { loadUsage, Quota } from "./quota.tsx";
import { VersioningSettings } from "./versioning.tsx";

/**
 * A tab is shown if the user may perform any of its `actions`. The quota tab has none, because a quota is not an S3
 * setting. It is shown to users who may see the bucket's usage.
 */
const TABS: { id: string; label: string; component: ComponentType<SettingProps>; actions: string[] }[] = [
  {
    id: "general",
    label: "General",
    component: General,
    actions: ["s3:GetBucketVersioning", "s3:GetBucketTagging", "s3:DeleteBucket"],
  },
  {
    id: "permissions",
    label: "Permissions",
    component: Permissions,
    actions: ["s3:GetBucketPolicy", "s3:GetBucketPublicAccessBlock"],
  },
  { id: "lifecycle", label: "Lifecycle", component: Lifecycle, actions: ["s3:GetLifecycleConfiguration"] },
  { id: "encryption", label: "Encryption", component: EncryptionSettings, actions: ["s3:GetEncryptionConfiguration"] },
  { id: "quota", label: "Quota", component: Quota, actions: [] },
  { id: "lock", label: "Object lock", component: ObjectLockSettings, actions: ["s3:GetBucketObjectLockConfiguration"] },
  { id: "cors", label: "CORS", component: Cors, actions: ["s3:GetBucketCORS"] },
  { id: "events", label: "Events", component: Events, actions: ["s3:GetBucketNotification"] },
];

export const canReadSettings = (can: PermissionCheck): boolean => TABS.some(({ actions }) => actions.some(can));

export function Settings({ params, currentUser }: PageProps) {
  const bucket = params.bucket ?? "";
  const permissions = usePermissions({ bucket });
  const usage = useLoad(() => loadUsage(bucket).catch(() => null), ["usage", bucket]);
  const { can } = permissions;
  const isReady = permissions.value !== undefined && usage.value !== undefined;
  const tabs = TABS.filter(({ id, actions }) => isReady && (id === "quota" ? usage.value : actions.some(can)));
  const currentTab = tabs.find(({ id }) => id === params.tab) ?? tabs[0];
  return (
    <>
      <Breadcrumbs bucket={bucket} parent="" />
      <Heading>Settings for {bucket}</Heading>
      <LoadStatus load={permissions} />
      <Tabs
        label="Settings"
        tabs={tabs.map(({ id, label }) => ({
          label,
          href: href("settings", { bucket, tab: id }),
          isCurrent: id === currentTab?.id,
        }))}
      />
      {currentTab && (
        <currentTab.component {...{ bucket, currentUser, can }} eventTargets={permissions.value?.event_targets ?? []} />
      )}
      {isReady && !currentTab && <p class="empty">You do not have permission to view this bucket's settings.</p>}
    </>
  );
}

function General(props: SettingProps) {
  const { bucket, can } = props;
  const [isDeleting, setDeleting] = useState(false);
  const remove = async () => {
    await deleteBucket(bucket);
    showToast(`Deleted bucket ${bucket}.`);
    navigate("buckets");
  };
  return (
    <>
      {can("s3:GetBucketVersioning") && <VersioningSettings {...props} />}
      {can("s3:GetBucketTagging") && (
        <Tags
          cacheKey={bucket}
          load={() => getTags(bucket)}
          save={can("s3:PutBucketTagging") ? (tags) => putTags(bucket, undefined, tags) : undefined}
          maxTags={50}
        />
      )}
      {can("s3:DeleteBucket") && (
        <Section title="Delete bucket">
          <p>
            Only an empty bucket can be deleted: <a href={href("bucket", { bucket })}>view its contents</a>.
          </p>
          <button type="button" class="danger" onClick={() => setDeleting(true)}>
            Delete {bucket}
          </button>
        </Section>
      )}
      {isDeleting && (
        <ConfirmDialog
          title={`Delete bucket ${bucket}?`}
          confirmLabel="Delete"
          isDangerous
          onConfirm={remove}
          onClose={() => setDeleting(false)}
        >
          <p>Its policy and settings are deleted too, and its name becomes available to others.</p>
        </ConfirmDialog>
      )}
    </>
  );
}
