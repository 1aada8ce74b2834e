// The page of one object: its metadata, preview and versions.
import { useState } from "preact/hooks";
import { ApiError } from "../lib/errors.ts";
import { baseName, formatBytes, formatDateTime } from "../lib/format.ts";
import { sameOriginLink } from "../lib/request.ts";
import { restore } from "../lib/restore.ts";
import { href, navigate } from "../lib/route.ts";
import { deleteObjects, type Entry, getTags, headObject, putTags, versions } from "../lib/s3.ts";
import { versioning } from "../lib/settings.ts";
import { ErrorNotice, Heading, Loading, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { Breadcrumbs } from "./breadcrumbs.tsx";
import { DeleteDialog } from "./delete.tsx";
import { Preview } from "./preview.tsx";
import type { PageProps } from "./props.ts";
import { ShareDialog } from "./share.tsx";
import { Tags } from "./tags.tsx";

/** A URL that makes the browser save the object under its name, regardless of its content type. */
export function download(bucket: string, key: string, version?: string): string {
  const name = encodeURIComponent(baseName(key)).replaceAll("'", "%27");
  const query = { versionId: version, "response-content-disposition": `attachment; filename*=UTF-8''${name}` };
  return sameOriginLink({ bucket, key, query });
}

export function ObjectPage({ params }: PageProps) {
  const bucket = params.bucket ?? "";
  const key = params.key ?? "";
  const version = params.version;
  const info = useLoad(() => headObject(bucket, key, version), ["about", bucket, key, version]);
  const folder = key.slice(0, key.lastIndexOf("/") + 1);
  const [pending, setPending] = useState<"delete" | "share">();
  const isNotFound = info.error instanceof ApiError && info.error.status === 404;
  const entry: Entry = { key, isFolder: false, bytes: info.value?.bytes ?? 0, version };
  // Sign the URL on click: one that was signed at render time may have expired.
  const save = (event: { currentTarget: HTMLAnchorElement }) => {
    event.currentTarget.href = download(bucket, key, version);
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
            <span>modified {formatDateTime(new Date(info.value.modified))}</span>
            {version && <Status kind="plain">version {version}</Status>}
          </p>
          <div class="toolbar">
            <a class="button primary" href={href("object", { bucket, key })} download={baseName(key)} onClick={save}>
              Download
            </a>
            <button type="button" onClick={() => setPending("share")}>
              Share
            </button>
            <button type="button" class="danger" onClick={() => setPending("delete")}>
              Delete
            </button>
          </div>
          <Preview bucket={bucket} objectKey={key} version={version} about={info.value} />
        </>
      )}
      <Versions bucket={bucket} objectKey={key} selectedVersion={version} reload={info.reload} />
      {info.value && (
        <>
          <Tags
            load={() => getTags(bucket, key, version)}
            save={(all) => putTags(bucket, key, all, version)}
            cacheKey={JSON.stringify([bucket, key, version])}
            limit={10}
          />
          <details class="more">
            <summary>Details</summary>
            <dl class="list">
              {[
                ["Key", `${bucket}/${key}`],
                ["ETag", info.value.etag],
                ["Version", info.value.version],
                ...info.value.headers,
              ]
                .filter(([, value]) => value)
                .map(([name, value]) => (
                  <div key={name}>
                    <dt>{name}</dt>
                    <dd>{value}</dd>
                  </div>
                ))}
            </dl>
          </details>
        </>
      )}
      {pending === "share" && (
        <ShareDialog {...{ bucket, folder, version }} entries={[entry]} onClose={() => setPending(undefined)} />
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

interface VersionsProps {
  bucket: string;
  objectKey: string;
  selectedVersion: string | undefined;
  reload: () => void;
}

function Versions({ bucket, objectKey: key, selectedVersion, reload }: VersionsProps) {
  const [pending, setPending] = useState<Entry>();
  const history = useLoad(async () => {
    const { items } = await versions({ bucket, prefix: key, recursive: true, limit: 100 });
    return items.filter((entry) => entry.key === key);
  }, ["versions", bucket, key]);
  const status = useLoad(() => versioning(bucket), ["versioning", bucket, pending?.version]);
  // Nothing to show for a single version, such as the “null” version in an unversioned bucket.
  if (!history.value || (history.value.length < 2 && !history.value[0]?.isDeleteMarker)) return null;
  const mayReplaceNull = !pending?.isDeleteMarker && !status.isLoading && status.value !== "Enabled";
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
  return (
    <section aria-labelledby="versions">
      <h2 id="versions">Versions</h2>
      <div class="scrollable">
        <table>
          <thead>
            <tr>
              <th scope="col">Date</th>
              <th scope="col">State</th>
              <th scope="col" class="number">
                Size
              </th>
              <th scope="col">
                <span class="sr-only">Actions</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {history.value.map((entry) => (
              <tr key={entry.version} class={entry.version === selectedVersion ? "is-selected" : ""}>
                <th scope="row">
                  {entry.isDeleteMarker ? (
                    formatDateTime(entry.modified)
                  ) : (
                    <a href={href("object", { bucket, key, version: entry.version })}>
                      {formatDateTime(entry.modified)}
                    </a>
                  )}
                </th>
                <td>
                  {entry.isDeleteMarker ? (
                    <Status kind="warning">deleted</Status>
                  ) : entry.isLatest ? (
                    <Status kind="ok">current</Status>
                  ) : (
                    <Status kind="plain">noncurrent</Status>
                  )}
                </td>
                <td class="number">{entry.isDeleteMarker ? "" : formatBytes(entry.bytes)}</td>
                <td class="number">
                  {(entry.isDeleteMarker ? entry.isLatest : !entry.isLatest) && (
                    <button type="button" onClick={() => setPending(entry)}>
                      {entry.isDeleteMarker ? "Undelete" : "Restore"}
                    </button>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {pending && (
        <ConfirmDialog
          title={pending.isDeleteMarker ? "Undelete this file?" : "Restore this version?"}
          confirmLabel={pending.isDeleteMarker ? "Undelete" : "Restore"}
          isDangerous={mayReplaceNull}
          isIncomplete={status.isLoading}
          onConfirm={onConfirm}
          onClose={() => setPending(undefined)}
        >
          <p>
            {pending.isDeleteMarker
              ? "This removes the delete marker, so the previous version becomes current again."
              : `A copy of the version from ${formatDateTime(pending.modified)} becomes the current one, with its encryption, storage class, ACL, tags and metadata.`}
          </p>
          {mayReplaceNull && (
            <p class="notice">
              {status.value ? "Versioning is suspended, so" : "If versioning is suspended,"} the copy permanently
              replaces the version with the id “null”, if there is one. That may be the current version.
            </p>
          )}
        </ConfirmDialog>
      )}
    </section>
  );
}
