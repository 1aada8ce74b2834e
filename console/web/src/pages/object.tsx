// An object: what it is, what is in it, and its versions.
import { useState } from "preact/hooks";
import { ownLink } from "../lib/call.ts";
import { Refusal } from "../lib/refusal.ts";
import { restore } from "../lib/restore.ts";
import { go, href } from "../lib/route.ts";
import { about, type Entry, remove, setTags, tags, versions } from "../lib/s3.ts";
import { versioning } from "../lib/settings.ts";
import { bytes, nameOf, when } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { useLoad } from "../ui/load.ts";
import { Failure, Heading, State, say, Waiting } from "../ui/parts.tsx";
import { Delete } from "./delete.tsx";
import { Path } from "./path.tsx";
import { Preview } from "./preview.tsx";
import type { PageProps } from "./props.ts";
import { Share } from "./share.tsx";
import { Tags } from "./tags.tsx";

/** So that the browser saves it under its name, whatever it is. */
export function download(bucket: string, key: string, version?: string): string {
  const name = encodeURIComponent(nameOf(key)).replaceAll("'", "%27");
  const query = { versionId: version, "response-content-disposition": `attachment; filename*=UTF-8''${name}` };
  return ownLink({ bucket, key, query });
}

export function ObjectPage({ of }: PageProps) {
  const bucket = of.bucket ?? "";
  const key = of.key ?? "";
  const version = of.version;
  const known = useLoad(() => about(bucket, key, version), ["about", bucket, key, version]);
  const folder = key.slice(0, key.lastIndexOf("/") + 1);
  const [asked, setAsked] = useState<"delete" | "share">();
  const isGone = known.error instanceof Refusal && known.error.status === 404;
  const entry: Entry = { key, isFolder: false, bytes: known.value?.bytes ?? 0, version };
  // An address is signed when it is used: one that was made with the page may have ended.
  const save = (event: { currentTarget: HTMLAnchorElement }) => {
    event.currentTarget.href = download(bucket, key, version);
  };
  return (
    <>
      <Path bucket={bucket} inside={folder} />
      <Heading>{nameOf(key)}</Heading>
      {known.isLoading && !known.value && <Waiting />}
      {isGone ? (
        <p class="notice">This file was deleted or does not exist.</p>
      ) : (
        <Failure error={known.error} retry={known.reload} />
      )}
      {known.value && (
        <>
          <p class="facts">
            <span>{bytes(known.value.bytes)}</span>
            <span>{known.value.type || "no content type"}</span>
            <span>modified {when(new Date(known.value.modified))}</span>
            {version && <State kind="plain">version {version}</State>}
          </p>
          <div class="tools">
            <a class="button main" href={href("object", { bucket, key })} download={nameOf(key)} onClick={save}>
              Download
            </a>
            <button type="button" onClick={() => setAsked("share")}>
              Share
            </button>
            <button type="button" class="danger" onClick={() => setAsked("delete")}>
              Delete
            </button>
          </div>
          <Preview bucket={bucket} objectKey={key} version={version} about={known.value} />
        </>
      )}
      <Versions bucket={bucket} objectKey={key} shown={version} reload={known.reload} />
      {known.value && (
        <>
          <Tags
            load={() => tags(bucket, key, version)}
            save={(all) => setTags(bucket, key, all, version)}
            of={JSON.stringify([bucket, key, version])}
            most={10}
          />
          <details class="more">
            <summary>Details</summary>
            <dl class="list">
              {[
                ["Key", `${bucket}/${key}`],
                ["ETag", known.value.etag],
                ["Version", known.value.version],
                ...known.value.more,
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
      {asked === "share" && (
        <Share {...{ bucket, folder, version }} entries={[entry]} onClose={() => setAsked(undefined)} />
      )}
      {asked === "delete" && (
        <Delete
          bucket={bucket}
          entries={[entry]}
          done={() => go("bucket", { bucket, prefix: folder })}
          onClose={() => setAsked(undefined)}
        />
      )}
    </>
  );
}

interface VersionsProps {
  bucket: string;
  objectKey: string;
  shown: string | undefined;
  reload: () => void;
}

function Versions({ bucket, objectKey: key, shown, reload }: VersionsProps) {
  const [asked, setAsked] = useState<Entry>();
  const found = useLoad(async () => {
    const { items } = await versions({ bucket, prefix: key, isDeep: true, most: 100 });
    return items.filter((entry) => entry.key === key);
  }, ["versions", bucket, key]);
  const status = useLoad(() => versioning(bucket), ["versioning", bucket, asked?.version]);
  // A bucket without versions has one of each file, which is called “null”.
  if (!found.value || (found.value.length < 2 && !found.value[0]?.isMarker)) return null;
  const mayReplaceNull = !asked?.isMarker && !status.isLoading && status.value !== "Enabled";
  const act = async () => {
    if (!asked?.version) return;
    let hasAcl = true;
    if (asked.isMarker) await remove(bucket, [asked]);
    else ({ hasAcl } = await restore(bucket, key, asked.version));
    say(hasAcl ? "Version restored." : "Version restored as private: its ACL could not be restored.");
    found.reload();
    reload();
    go("object", { bucket, key });
  };
  return (
    <section aria-labelledby="versions">
      <h2 id="versions">Versions</h2>
      <div class="scrolls">
        <table>
          <thead>
            <tr>
              <th scope="col">Date</th>
              <th scope="col">State</th>
              <th scope="col" class="number">
                Size
              </th>
              <th scope="col">
                <span class="heard">Actions</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {found.value.map((entry) => (
              <tr key={entry.version} class={entry.version === shown ? "is-picked" : ""}>
                <th scope="row">
                  {entry.isMarker ? (
                    when(entry.modified)
                  ) : (
                    <a href={href("object", { bucket, key, version: entry.version })}>{when(entry.modified)}</a>
                  )}
                </th>
                <td>
                  {entry.isMarker ? (
                    <State kind="warning">deleted</State>
                  ) : entry.isLatest ? (
                    <State kind="ok">current</State>
                  ) : (
                    <State kind="plain">noncurrent</State>
                  )}
                </td>
                <td class="number">{entry.isMarker ? "" : bytes(entry.bytes)}</td>
                <td class="number">
                  {(entry.isMarker ? entry.isLatest : !entry.isLatest) && (
                    <button type="button" onClick={() => setAsked(entry)}>
                      {entry.isMarker ? "Undelete" : "Restore"}
                    </button>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {asked && (
        <Ask
          title={asked.isMarker ? "Undelete this file?" : "Restore this version?"}
          verb={asked.isMarker ? "Undelete" : "Restore"}
          isDangerous={mayReplaceNull}
          isMissing={status.isLoading}
          act={act}
          onClose={() => setAsked(undefined)}
        >
          <p>
            {asked.isMarker
              ? "This removes the delete marker, so the previous version becomes current again."
              : `A copy of the version from ${when(asked.modified)} becomes the current one, with its encryption, storage class, ACL, tags and metadata.`}
          </p>
          {mayReplaceNull && (
            <p class="notice">
              {status.value ? "Versioning is suspended, so" : "If versioning is suspended,"} the copy permanently
              replaces the version with the id “null”, if there is one. That may be the current version.
            </p>
          )}
        </Ask>
      )}
    </section>
  );
}
