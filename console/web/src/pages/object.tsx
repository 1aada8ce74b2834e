// The page of one object: its metadata, preview and versions.
import { useState } from "preact/hooks";
import { restore } from "../lib/copy.ts";
import { ApiError } from "../lib/errors.ts";
import { baseName, formatBytes, formatTimestamp } from "../lib/format.ts";
import { sameOriginLink } from "../lib/request.ts";
import { href, navigate } from "../lib/route.ts";
import { deleteObjects, type Entry, getTags, headObject, listVersions, putTags } from "../lib/s3.ts";
import { getVersioning } from "../lib/settings.ts";
import { DetailList, ErrorNotice, Heading, Loading, Section, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { type Can, useLoad, usePermissions } from "../ui/load.ts";
import { actionsColumn, Table } from "../ui/table.tsx";
import { Breadcrumbs } from "./breadcrumbs.tsx";
import { CopyDialog } from "./copy.tsx";
import { DeleteDialog } from "./delete.tsx";
import { Preview } from "./preview.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { ShareDialog } from "./share.tsx";
import { Tags } from "./tags.tsx";

/** A URL that makes the browser save the object under its name, regardless of its content type. */
export function downloadUrl(bucket: string, key: string, version?: string): string {
  const name = encodeURIComponent(baseName(key)).replaceAll("'", "%27");
  const query = { versionId: version, "response-content-disposition": `attachment; filename*=UTF-8''${name}` };
  return sameOriginLink({ bucket, key, query });
}

export function ObjectPage({ params, me }: PageProps) {
  const bucket = params.bucket ?? "";
  const key = params.key ?? "";
  const version = params.version;
  const info = useLoad(() => headObject(bucket, key, version), ["object", bucket, key, version]);
  const folder = key.slice(0, key.lastIndexOf("/") + 1);
  const [pending, setPending] = useState<"delete" | "share" | "copy" | "move">();
  const { can } = usePermissions({ bucket, prefix: key, key });
  /** Like `can`, but checks the versioned action, such as `s3:DeleteObjectVersion`, if a version is selected. */
  const canForVersion = (action: string) => can(version ? action.replace("Object", "ObjectVersion") : action);
  const canCopy = !version && (can("s3:PutObject") || isAllowed(me, "s3:PutObject"));
  const isNotFound = info.error instanceof ApiError && info.error.status === 404;
  const entry: Entry = { key, isFolder: false, bytes: info.value?.bytes ?? 0, version };
  // Sign the URL on click, because a URL signed at render time may have expired by then.
  const signUrl = (event: { currentTarget: HTMLAnchorElement }) => {
    event.currentTarget.href = downloadUrl(bucket, key, version);
  };
  return (
    <>
      <Breadcrumbs bucket={bucket} parent={folder} />
      <Heading>{baseName(key)}</Heading>
      {info.isLoading && !info.value && <Loading />}
      {isNotFound ? (
        <p class="notice">This file was deleted or does not exist.</p>
      ) : (
        <ErrorNotice error={info.error} retry={info.reload} />
      )}
      {info.value && (
        <>
          <p class="summary">
            <span>{formatBytes(info.value.bytes)}</span>
            <span>{info.value.type || "no content type"}</span>
            <span>modified {formatTimestamp(new Date(info.value.modified))}</span>
            {version && <Status kind="plain">version {version}</Status>}
          </p>
          <div class="toolbar">
            <a class="button primary" href={href("object", { bucket, key })} download={baseName(key)} onClick={signUrl}>
              Download
            </a>
            <button type="button" onClick={() => setPending("share")}>
              Share
            </button>
            {canCopy && (
              <button type="button" onClick={() => setPending("copy")}>
                Copy
              </button>
            )}
            {canCopy && can("s3:DeleteObject") && (
              <button type="button" onClick={() => setPending("move")}>
                Move or rename
              </button>
            )}
            {canForVersion("s3:DeleteObject") && (
              <button type="button" class="danger" onClick={() => setPending("delete")}>
                Delete
              </button>
            )}
          </div>
          <Preview bucket={bucket} objectKey={key} version={version} info={info.value} />
        </>
      )}
      {can("s3:ListBucketVersions") && (
        <Versions bucket={bucket} objectKey={key} selectedVersion={version} can={can} reload={info.reload} />
      )}
      {info.value && (
        <>
          {canForVersion("s3:GetObjectTagging") && (
            <Tags
              load={() => getTags(bucket, key, version)}
              save={canForVersion("s3:PutObjectTagging") ? (tags) => putTags(bucket, key, tags, version) : undefined}
              cacheKey={JSON.stringify([bucket, key, version])}
              limit={10}
            />
          )}
          <details class="more">
            <summary>Details</summary>
            <DetailList
              items={[
                ["Key", `${bucket}/${key}`],
                ["ETag", info.value.etag],
                ["Version", info.value.version],
                ...info.value.headers,
              ]}
            />
          </details>
        </>
      )}
      {pending === "share" && (
        <ShareDialog {...{ bucket, folder, version }} entries={[entry]} onClose={() => setPending(undefined)} />
      )}
      {(pending === "copy" || pending === "move") && (
        <CopyDialog
          {...{ bucket, folder }}
          entries={[entry]}
          isMove={pending === "move"}
          onChanged={(isComplete) => isComplete && pending === "move" && navigate("bucket", { bucket, prefix: folder })}
          onClose={() => setPending(undefined)}
        />
      )}
      {pending === "delete" && (
        <DeleteDialog
          bucket={bucket}
          entries={[entry]}
          onDone={() => navigate("bucket", { bucket, prefix: folder })}
          onClose={() => setPending(undefined)}
        />
      )}
    </>
  );
}

export function VersionStatus({ entry }: { entry: Entry }) {
  if (entry.isDeleteMarker) return <Status kind="warning">deleted</Status>;
  return entry.isLatest ? <Status kind="ok">current</Status> : <Status kind="plain">noncurrent</Status>;
}

interface VersionsProps {
  can: Can;
  bucket: string;
  objectKey: string;
  selectedVersion: string | undefined;
  reload: () => void;
}

function Versions({ bucket, objectKey: key, selectedVersion, can, reload }: VersionsProps) {
  const [pending, setPending] = useState<Entry>();
  const history = useLoad(async () => {
    const { items } = await listVersions({ bucket, prefix: key, recursive: true, limit: 100 });
    return items.filter((entry) => entry.key === key);
  }, ["versions", bucket, key]);
  const versioning = useLoad(() => getVersioning(bucket), ["versioning", bucket, pending?.version]);
  // Nothing to show for a single version, such as the “null” version in an unversioned bucket.
  if (!history.value || (history.value.length < 2 && !history.value[0]?.isDeleteMarker)) return null;
  const mayReplaceNullVersion = !pending?.isDeleteMarker && !versioning.isLoading && versioning.value !== "Enabled";
  const onConfirm = async () => {
    if (!pending?.version) return;
    let hasAcl = true;
    if (pending.isDeleteMarker) await deleteObjects(bucket, [pending]);
    else ({ hasAcl } = await restore(bucket, key, pending.version));
    showToast(hasAcl ? "Version restored." : "Version restored as private: its ACL could not be restored.");
    history.reload();
    reload();
    navigate("object", { bucket, key });
  };
  const isRestorable = ({ isDeleteMarker, isLatest }: Entry) =>
    isDeleteMarker
      ? isLatest && can("s3:DeleteObjectVersion")
      : !isLatest && can("s3:GetObjectVersion") && can("s3:PutObject");
  const dateCell = ({ modified, version, isDeleteMarker }: Entry) =>
    isDeleteMarker ? (
      formatTimestamp(modified)
    ) : (
      <a href={href("object", { bucket, key, version })}>{formatTimestamp(modified)}</a>
    );
  return (
    <Section title="Versions">
      <Table
        rows={history.value}
        rowKey={(entry) => entry.version ?? ""}
        isSelected={(entry) => entry.version === selectedVersion}
        columns={[
          { label: "Date", cell: dateCell },
          { label: "Version id", class: "wide-only key muted", cell: (entry) => entry.version },
          { label: "State", cell: (entry) => <VersionStatus entry={entry} /> },
          { label: "Size", class: "number", cell: (entry) => (entry.isDeleteMarker ? "" : formatBytes(entry.bytes)) },
          actionsColumn<Entry>(
            (entry) =>
              isRestorable(entry) && (
                <button type="button" onClick={() => setPending(entry)}>
                  {entry.isDeleteMarker ? "Undelete" : "Restore"}
                </button>
              ),
          ),
        ]}
      />
      {pending && (
        <ConfirmDialog
          title={pending.isDeleteMarker ? "Undelete this file?" : "Restore this version?"}
          confirmLabel={pending.isDeleteMarker ? "Undelete" : "Restore"}
          isDangerous={mayReplaceNullVersion}
          isIncomplete={versioning.isLoading}
          onConfirm={onConfirm}
          onClose={() => setPending(undefined)}
        >
          <p>
            {pending.isDeleteMarker
              ? "This removes the delete marker, so the previous version becomes current again."
              : `A copy of the version from ${formatTimestamp(pending.modified)} becomes the current one, with its encryption, storage class, ACL, tags and metadata.`}
          </p>
          {mayReplaceNullVersion && (
            <p class="notice">
              {versioning.value ? "Versioning is suspended, so" : "If versioning is suspended,"} the copy permanently
              replaces the version with the id “null”, if there is one. That may be the current version.
            </p>
          )}
        </ConfirmDialog>
      )}
    </Section>
  );
}
