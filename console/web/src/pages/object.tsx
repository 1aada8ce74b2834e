// The page of one object: its metadata, preview and versions.
import { useState } from "preact/hooks";
import { restoreVersion } from "../lib/copy.ts";
import { ApiError } from "../lib/errors.ts";
import { baseName, formatBytes, formatTimestamp } from "../lib/format.ts";
import { sameOriginLink } from "../lib/request.ts";
import { href, navigate } from "../lib/route.ts";
import { deleteObjects, getTags, headObject, type ListingEntry, listVersions, putTags } from "../lib/s3.ts";
import { getVersioning } from "../lib/settings.ts";
import { DetailList, ErrorNotice, Heading, Loading, Section, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { type PermissionCheck, useLoad, usePermissions } from "../ui/load.ts";
import { actionsColumn, Table } from "../ui/table.tsx";
import { Breadcrumbs } from "./breadcrumbs.tsx";
import { CopyDialog } from "./copy.tsx";
import { DeleteDialog } from "./delete.tsx";
import { Preview } from "./preview.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { ShareDialog } from "./share.tsx";
import { Tags } from "./tags.tsx";

/** A URL that makes the browser save the object under its name, regardless of its content type. */
export function downloadUrl(bucket: string, key: string, versionId?: string): string {
  const name = encodeURIComponent(baseName(key)).replaceAll("'", "%27");
  const query = { versionId, "response-content-disposition": `attachment; filename*=UTF-8''${name}` };
  return sameOriginLink({ bucket, key, query });
}

export function ObjectPage({ params, currentUser }: PageProps) {
  const bucket = params.bucket ?? "";
  const key = params.key ?? "";
  const versionId = params.version;
  const info = useLoad(() => headObject(bucket, key, versionId), ["object", bucket, key, versionId]);
  const folder = key.slice(0, key.lastIndexOf("/") + 1);
  const [openDialog, setOpenDialog] = useState<"delete" | "share" | "copy" | "move">();
  const { can } = usePermissions({ bucket, prefix: key, key });
  /** Like `can`, but checks the versioned action, such as `s3:DeleteObjectVersion`, if a version is selected. */
  const canForVersion = (action: string) => can(versionId ? action.replace("Object", "ObjectVersion") : action);
  const canCopy = !versionId && (can("s3:PutObject") || isAllowed(currentUser, "s3:PutObject"));
  const isNotFound = info.error instanceof ApiError && info.error.status === 404;
  const entry: ListingEntry = { key, isFolder: false, bytes: info.value?.bytes ?? 0, versionId };
  // Sign the URL on click, because a URL signed at render time may have expired by then.
  const setDownloadUrl = (event: { currentTarget: HTMLAnchorElement }) => {
    event.currentTarget.href = downloadUrl(bucket, key, versionId);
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
            <span>{info.value.contentType || "no content type"}</span>
            <span>modified {formatTimestamp(new Date(info.value.modified))}</span>
            {versionId && <Status kind="plain">version {versionId}</Status>}
          </p>
          <div class="toolbar">
            <a
              class="button primary"
              href={href("object", { bucket, key })}
              download={baseName(key)}
              onClick={setDownloadUrl}
            >
              Download
            </a>
            <button type="button" onClick={() => setOpenDialog("share")}>
              Share
            </button>
            {canCopy && (
              <button type="button" onClick={() => setOpenDialog("copy")}>
                Copy
              </button>
            )}
            {canCopy && can("s3:DeleteObject") && (
              <button type="button" onClick={() => setOpenDialog("move")}>
                Move or rename
              </button>
            )}
            {canForVersion("s3:DeleteObject") && (
              <button type="button" class="danger" onClick={() => setOpenDialog("delete")}>
                Delete
              </button>
            )}
          </div>
          <Preview bucket={bucket} objectKey={key} versionId={versionId} info={info.value} />
        </>
      )}
      {can("s3:ListBucketVersions") && (
        <Versions bucket={bucket} objectKey={key} selectedVersionId={versionId} can={can} reloadObject={info.reload} />
      )}
      {info.value && (
        <>
          {canForVersion("s3:GetObjectTagging") && (
            <Tags
              load={() => getTags(bucket, key, versionId)}
              save={canForVersion("s3:PutObjectTagging") ? (tags) => putTags(bucket, key, tags, versionId) : undefined}
              cacheKey={JSON.stringify([bucket, key, versionId])}
              maxTags={10}
            />
          )}
          <details class="more">
            <summary>Details</summary>
            <DetailList
              items={[
                ["Key", `${bucket}/${key}`],
                ["ETag", info.value.etag],
                ["Version", info.value.versionId],
                ...info.value.headers,
              ]}
            />
          </details>
        </>
      )}
      {openDialog === "share" && (
        <ShareDialog {...{ bucket, folder, versionId }} entries={[entry]} onClose={() => setOpenDialog(undefined)} />
      )}
      {(openDialog === "copy" || openDialog === "move") && (
        <CopyDialog
          {...{ bucket, folder }}
          entries={[entry]}
          isMove={openDialog === "move"}
          onChanged={(isComplete) =>
            isComplete && openDialog === "move" && navigate("bucket", { bucket, prefix: folder })
          }
          onClose={() => setOpenDialog(undefined)}
        />
      )}
      {openDialog === "delete" && (
        <DeleteDialog
          bucket={bucket}
          entries={[entry]}
          onDone={() => navigate("bucket", { bucket, prefix: folder })}
          onClose={() => setOpenDialog(undefined)}
        />
      )}
    </>
  );
}

export function VersionStatus({ entry }: { entry: ListingEntry }) {
  if (entry.isDeleteMarker) return <Status kind="warning">deleted</Status>;
  return entry.isLatest ? <Status kind="ok">current</Status> : <Status kind="plain">noncurrent</Status>;
}

interface VersionsProps {
  can: PermissionCheck;
  bucket: string;
  objectKey: string;
  selectedVersionId: string | undefined;
  reloadObject: () => void;
}

function Versions({ bucket, objectKey: key, selectedVersionId, can, reloadObject }: VersionsProps) {
  const [versionToRestore, setVersionToRestore] = useState<ListingEntry>();
  const versions = useLoad(async () => {
    const { items } = await listVersions({ bucket, prefix: key, recursive: true, limit: 100 });
    return items.filter((entry) => entry.key === key);
  }, ["versions", bucket, key]);
  const versioning = useLoad(() => getVersioning(bucket), ["versioning", bucket, versionToRestore?.versionId]);
  // Nothing to show for a single version, such as the “null” version in an unversioned bucket.
  if (!versions.value || (versions.value.length < 2 && !versions.value[0]?.isDeleteMarker)) return null;
  const mayReplaceNullVersion =
    !versionToRestore?.isDeleteMarker && !versioning.isLoading && versioning.value !== "Enabled";
  const onConfirm = async () => {
    if (!versionToRestore?.versionId) return;
    let isAclRestored = true;
    if (versionToRestore.isDeleteMarker) await deleteObjects(bucket, [versionToRestore]);
    else ({ isAclRestored } = await restoreVersion(bucket, key, versionToRestore.versionId));
    showToast(isAclRestored ? "Version restored." : "Version restored as private: its ACL could not be restored.");
    versions.reload();
    reloadObject();
    navigate("object", { bucket, key });
  };
  const isRestorable = ({ isDeleteMarker, isLatest }: ListingEntry) =>
    isDeleteMarker
      ? isLatest && can("s3:DeleteObjectVersion")
      : !isLatest && can("s3:GetObjectVersion") && can("s3:PutObject");
  const dateCell = ({ modified, versionId, isDeleteMarker }: ListingEntry) =>
    isDeleteMarker ? (
      formatTimestamp(modified)
    ) : (
      <a href={href("object", { bucket, key, version: versionId })}>{formatTimestamp(modified)}</a>
    );
  return (
    <Section title="Versions">
      <Table
        rows={versions.value}
        rowKey={(entry) => entry.versionId ?? ""}
        isSelected={(entry) => entry.versionId === selectedVersionId}
        columns={[
          { label: "Date", cell: dateCell },
          { label: "Version id", class: "wide-only key muted", cell: (entry) => entry.versionId },
          { label: "State", cell: (entry) => <VersionStatus entry={entry} /> },
          { label: "Size", class: "number", cell: (entry) => (entry.isDeleteMarker ? "" : formatBytes(entry.bytes)) },
          actionsColumn<ListingEntry>(
            (entry) =>
              isRestorable(entry) && (
                <button type="button" onClick={() => setVersionToRestore(entry)}>
                  {entry.isDeleteMarker ? "Undelete" : "Restore"}
                </button>
              ),
          ),
        ]}
      />
      {versionToRestore && (
        <ConfirmDialog
          title={versionToRestore.isDeleteMarker ? "Undelete this file?" : "Restore this version?"}
          confirmLabel={versionToRestore.isDeleteMarker ? "Undelete" : "Restore"}
          isDangerous={mayReplaceNullVersion}
          isIncomplete={versioning.isLoading}
          onConfirm={onConfirm}
          onClose={() => setVersionToRestore(undefined)}
        >
          <p>
            {versionToRestore.isDeleteMarker
              ? "This removes the delete marker, so the previous version becomes current again."
              : `A copy of the version from ${formatTimestamp(versionToRestore.modified)} becomes the current one, with its encryption, storage class, ACL, tags and metadata.`}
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
