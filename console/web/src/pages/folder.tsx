// What is in a bucket, folder by folder.
import { useEffect, useRef, useState } from "preact/hooks";
import { s3 } from "../lib/call.ts";
import { go, href } from "../lib/route.ts";
import { type Entry, objects, PAGE, versions } from "../lib/s3.ts";
import { useStore } from "../lib/store.ts";
import { arrived, type Chosen, chosen, dropped, send } from "../lib/uploads.ts";
import { bytes, counted, nameOf, when } from "../lib/words.ts";
import { Ask } from "../ui/dialog.tsx";
import { usePages, useSettled } from "../ui/load.ts";
import { Failure, Field, Heading, Pager, State, say, Waiting } from "../ui/parts.tsx";
import { Delete } from "./delete.tsx";
import { download } from "./object.tsx";
import { Path } from "./path.tsx";
import type { PageProps } from "./props.ts";
import { Share } from "./share.tsx";

type Asked = "delete" | "share" | "share-all" | "folder";

const idOf = (entry: Entry): string => `${entry.key}\n${entry.version ?? ""}`;

export function Folder({ of }: PageProps) {
  const bucket = of.bucket ?? "";
  const folder = of.prefix ?? "";
  const [sought, setSought] = useState("");
  const [hasVersions, setVersions] = useState(false);
  const [picked, setPicked] = useState(new Set<string>());
  const [asked, setAsked] = useState<Asked>();
  const prefix = folder + useSettled(sought);
  // Files that arrive one after the other do not have the list read again for each of them.
  const news = useSettled(useStore(arrived), 1000);
  const list = hasVersions ? versions : objects;
  const pages = usePages((token) => list({ bucket, prefix, token }), ["objects", bucket, prefix, hasVersions]);
  const first = useRef(news);
  useEffect(() => {
    if (news !== first.current) pages.reload();
    first.current = news;
  }, [news, pages.reload]);
  useEffect(() => {
    setSought("");
    setPicked(new Set());
  }, [bucket, folder]);

  // The folder itself may be there as an empty object.
  const items = pages.items.filter((entry) => entry.key !== folder || entry.version);
  const pick = (entry: Entry, isPicked: boolean) => {
    const next = new Set(picked);
    isPicked ? next.add(idOf(entry)) : next.delete(idOf(entry));
    setPicked(next);
  };
  const isAll = items.length > 0 && items.every((entry) => picked.has(idOf(entry)));
  const upload = (files: Chosen[]) => {
    if (!files.length) return;
    send(bucket, folder, files);
    say(`Uploading ${counted(files.length, "file")} to ${bucket}/${folder}`);
  };
  const finished = () => {
    setPicked(new Set());
    pages.reload();
  };
  // Actions apply only to what is shown. Entries that a filter, another page or another view hides are deselected.
  const entries = items.filter((entry) => picked.has(idOf(entry)));
  useEffect(() => {
    const shown = new Set(pages.value?.items.map(idOf));
    if (pages.value) setPicked((before) => new Set([...before].filter((id) => shown.has(id))));
  }, [pages.value]);
  return (
    <DropArea place={`${bucket}/${folder}`} onFiles={upload}>
      <Path bucket={bucket} inside={folder ? folder.replace(/[^/]*\/$/, "") : undefined} />
      <Heading>{folder ? folder.split("/").at(-2) || "/" : bucket}</Heading>
      <div class="tools">
        <Picker label="Upload files" isMain onFiles={upload} />
        <Picker label="Upload a folder" isFolder onFiles={upload} />
        <button type="button" onClick={() => setAsked("folder")}>
          New folder
        </button>
        <button type="button" onClick={() => setAsked("share-all")} disabled={!items.length}>
          Share this {folder ? "folder" : "bucket"}
        </button>
        {!folder && (
          <a class="button" href={href("settings", { bucket })}>
            Settings and policy
          </a>
        )}
      </div>
      <div class="tools">
        <Field label="Filter by prefix" type="search" value={sought} onInput={setSought} />
        <label class="tick">
          <input type="checkbox" checked={hasVersions} onChange={(event) => setVersions(event.currentTarget.checked)} />
          Show versions
        </label>
      </div>
      {entries.length > 0 && (
        <section class="picked" aria-label="Selection">
          <span role="status">{entries.length} selected</span>
          {!hasVersions && (
            <button type="button" onClick={() => setAsked("share")}>
              Share
            </button>
          )}
          {entries.every((entry) => !entry.isFolder && !entry.isMarker) && (
            <button type="button" onClick={() => void saveAll(bucket, entries)}>
              Download
            </button>
          )}
          <button type="button" class="danger" onClick={() => setAsked("delete")}>
            Delete
          </button>
          <button type="button" class="plain" onClick={() => setPicked(new Set())}>
            Clear selection
          </button>
        </section>
      )}
      <Failure error={pages.error} retry={pages.reload} />
      {!pages.value && !pages.error && <Waiting />}
      {pages.value && !items.length && (
        <p class="empty">
          {sought
            ? `No name here starts with “${sought}”.`
            : "No files yet. Drop files or folders on this page to upload them."}
        </p>
      )}
      {items.length > 0 && (
        <div class="scrolls">
          <table>
            <thead>
              <tr>
                <th class="pick">
                  <input
                    type="checkbox"
                    aria-label="Select all on this page"
                    checked={isAll}
                    onChange={() => setPicked(isAll ? new Set() : new Set(items.map(idOf)))}
                  />
                </th>
                <th scope="col">Name</th>
                <th scope="col" class="number">
                  Size
                </th>
                <th scope="col" class={hasVersions ? "" : "aside"}>
                  {hasVersions ? "Version date" : "Last modified"}
                </th>
              </tr>
            </thead>
            <tbody>
              {items.map((entry) => (
                <Row
                  key={idOf(entry)}
                  {...{ bucket, folder, entry, hasVersions }}
                  isPicked={picked.has(idOf(entry))}
                  onPick={(isPicked) => pick(entry, isPicked)}
                />
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Pager pages={pages} size={PAGE} what="this folder" />
      {asked === "delete" && (
        <Delete bucket={bucket} entries={entries} done={finished} onClose={() => setAsked(undefined)} />
      )}
      {asked === "share" && (
        <Share bucket={bucket} folder={folder} entries={entries} onClose={() => setAsked(undefined)} />
      )}
      {asked === "share-all" && (
        <Share
          bucket={bucket}
          folder={folder}
          entries={[{ key: folder, isFolder: true, bytes: 0 }]}
          onClose={() => setAsked(undefined)}
        />
      )}
      {asked === "folder" && <NewFolder bucket={bucket} folder={folder} onClose={() => setAsked(undefined)} />}
    </DropArea>
  );
}

/** One after the other: browsers drop downloads that begin at the same moment. */
async function saveAll(bucket: string, entries: Entry[]): Promise<void> {
  for (const { key, version } of entries) {
    const link = document.createElement("a");
    link.href = download(bucket, key, version);
    link.download = nameOf(key);
    link.click();
    await new Promise((resolve) => setTimeout(resolve, 400));
  }
}

interface RowProps {
  bucket: string;
  folder: string;
  entry: Entry;
  hasVersions: boolean;
  isPicked: boolean;
  onPick: (isPicked: boolean) => void;
}

function Row({ bucket, folder, entry, hasVersions, isPicked, onPick }: RowProps) {
  const { key, isFolder, version, isLatest, isMarker } = entry;
  const name = key.slice(folder.length) || "(folder marker)";
  const target = isFolder
    ? href("bucket", { bucket, prefix: key })
    : href("object", { bucket, key, version: isMarker ? undefined : version });
  return (
    <tr class={isPicked ? "is-picked" : ""}>
      <td class="pick">
        <input
          type="checkbox"
          aria-label={`Select ${name}`}
          checked={isPicked}
          onChange={(event) => onPick(event.currentTarget.checked)}
        />
      </td>
      <th scope="row" class="key">
        <a href={target} class={isFolder ? "folder" : "file"}>
          {name}
        </a>
      </th>
      <td class="number">{isFolder || isMarker ? "" : bytes(entry.bytes)}</td>
      <td class={hasVersions ? "" : "aside"}>
        {entry.modified && when(entry.modified)} {isMarker && <State kind="warning">deleted</State>}
        {!isMarker &&
          hasVersions &&
          !isFolder &&
          (isLatest ? <State kind="ok">current</State> : <State kind="plain">noncurrent</State>)}
      </td>
    </tr>
  );
}

function NewFolder({ bucket, folder, onClose }: { bucket: string; folder: string; onClose: () => void }) {
  const [name, setName] = useState("");
  const key = `${folder}${name.replace(/\/+$/, "")}/`;
  const act = async () => {
    await s3({ method: "PUT", bucket, key, headers: { "content-type": "application/x-directory" } });
    go("bucket", { bucket, prefix: key });
  };
  return (
    <Ask title="New folder" verb="Create" act={act} onClose={onClose} isMissing={!name.trim()}>
      <Field label="Name" value={name} onInput={setName} autofocus required />
    </Ask>
  );
}

interface PickerProps {
  label: string;
  isMain?: boolean;
  isFolder?: boolean;
  onFiles: (files: Chosen[]) => void;
}

function Picker({ label, isMain, isFolder, onFiles }: PickerProps) {
  const place = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (place.current && isFolder) place.current.webkitdirectory = true;
  }, [isFolder]);
  const take = () => {
    onFiles(chosen(place.current?.files ?? null));
    if (place.current) place.current.value = "";
  };
  return (
    <>
      <button type="button" class={isMain ? "main" : ""} onClick={() => place.current?.click()}>
        {label}
      </button>
      <input ref={place} type="file" multiple hidden aria-label={label} onChange={take} />
    </>
  );
}

function DropArea({
  place,
  onFiles,
  children,
}: {
  place: string;
  onFiles: (files: Chosen[]) => void;
  children: preact.ComponentChildren;
}) {
  const [isOver, setOver] = useState(false);
  const over = (event: DragEvent) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    setOver(true);
  };
  const drop = (event: DragEvent) => {
    event.preventDefault();
    setOver(false);
    if (event.dataTransfer)
      void dropped(event.dataTransfer).then(onFiles, () => say("The dropped files could not be read."));
  };
  return (
    // biome-ignore lint/a11y/noStaticElementInteractions: dropping is another way to do what the buttons do
    <div class="drop" onDragOver={over} onDragLeave={() => setOver(false)} onDrop={drop}>
      {children}
      {isOver && <p class="over">Drop to upload to {place}</p>}
    </div>
  );
}
