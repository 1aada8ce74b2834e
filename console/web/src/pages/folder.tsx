// The object browser: one folder of a bucket.
import { useEffect, useRef, useState } from "preact/hooks";
import { baseName, formatBytes, formatDateTime, pluralize } from "../lib/format.ts";
import { s3 } from "../lib/request.ts";
import { href, navigate } from "../lib/route.ts";
import { type Entry, listObjects, PAGE_SIZE, versions } from "../lib/s3.ts";
import { useStore } from "../lib/store.ts";
import { completedUploads, droppedFiles, enqueueUploads, type SelectedFile, selectedFiles } from "../lib/uploads.ts";
import { ErrorNotice, Field, Heading, Loading, Pager, Status, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { useDebounced, usePages } from "../ui/load.ts";
import { Breadcrumbs } from "./breadcrumbs.tsx";
import { DeleteDialog } from "./delete.tsx";
import { download } from "./object.tsx";
import type { PageProps } from "./props.ts";
import { ShareDialog } from "./share.tsx";

type DialogKind = "delete" | "share" | "share-all" | "folder";

const entryId = (entry: Entry): string => `${entry.key}\n${entry.version ?? ""}`;

export function Folder({ params }: PageProps) {
  const bucket = params.bucket ?? "";
  const folder = params.prefix ?? "";
  const [filter, setFilter] = useState("");
  const [showVersions, setShowVersions] = useState(false);
  const [selection, setSelection] = useState(new Set<string>());
  const [dialog, setDialog] = useState<DialogKind>();
  const prefix = folder + useDebounced(filter);
  // Debounced, so that a batch of uploads does not reload the listing for every file.
  const uploadCount = useDebounced(useStore(completedUploads), 1000);
  const list = showVersions ? versions : listObjects;
  const pages = usePages((token) => list({ bucket, prefix, token }), ["objects", bucket, prefix, showVersions]);
  const lastUploadCount = useRef(uploadCount);
  useEffect(() => {
    if (uploadCount !== lastUploadCount.current) pages.reload();
    lastUploadCount.current = uploadCount;
  }, [uploadCount, pages.reload]);
  useEffect(() => {
    setFilter("");
    setSelection(new Set());
  }, [bucket, folder]);

  // Hide the empty object that marks the folder itself.
  const items = pages.items.filter((entry) => entry.key !== folder || entry.version);
  const select = (entry: Entry, isSelected: boolean) => {
    const next = new Set(selection);
    isSelected ? next.add(entryId(entry)) : next.delete(entryId(entry));
    setSelection(next);
  };
  const isAllSelected = items.length > 0 && items.every((entry) => selection.has(entryId(entry)));
  const upload = (files: SelectedFile[]) => {
    if (!files.length) return;
    enqueueUploads(bucket, folder, files);
    showToast(`Uploading ${pluralize(files.length, "file")} to ${bucket}/${folder}`);
  };
  const refresh = () => {
    setSelection(new Set());
    pages.reload();
  };
  // Actions apply only to what is shown. Entries that a filter, another page or another view hides are deselected.
  const entries = items.filter((entry) => selection.has(entryId(entry)));
  useEffect(() => {
    const visible = new Set(pages.value?.items.map(entryId));
    if (pages.value) setSelection((previous) => new Set([...previous].filter((id) => visible.has(id))));
  }, [pages.value]);
  return (
    <DropArea destination={`${bucket}/${folder}`} onFiles={upload}>
      <Breadcrumbs bucket={bucket} parent={folder ? folder.replace(/[^/]*\/$/, "") : undefined} />
      <Heading>{folder ? folder.split("/").at(-2) || "/" : bucket}</Heading>
      <div class="toolbar">
        <FilePicker label="Upload files" isPrimary onFiles={upload} />
        <FilePicker label="Upload a folder" isFolder onFiles={upload} />
        <button type="button" onClick={() => setDialog("folder")}>
          New folder
        </button>
        <button type="button" onClick={() => setDialog("share-all")} disabled={!items.length}>
          Share this {folder ? "folder" : "bucket"}
        </button>
        {!folder && (
          <a class="button" href={href("settings", { bucket })}>
            Settings and policy
          </a>
        )}
      </div>
      <div class="toolbar">
        <Field label="Filter by prefix" type="search" value={filter} onInput={setFilter} />
        <label class="checkbox">
          <input
            type="checkbox"
            checked={showVersions}
            onChange={(event) => setShowVersions(event.currentTarget.checked)}
          />
          Show versions
        </label>
      </div>
      {entries.length > 0 && (
        <section class="selection" aria-label="Selection">
          <span role="status">{entries.length} selected</span>
          {!showVersions && (
            <button type="button" onClick={() => setDialog("share")}>
              Share
            </button>
          )}
          {entries.every((entry) => !entry.isFolder && !entry.isDeleteMarker) && (
            <button type="button" onClick={() => void downloadAll(bucket, entries)}>
              Download
            </button>
          )}
          <button type="button" class="danger" onClick={() => setDialog("delete")}>
            Delete
          </button>
          <button type="button" class="plain" onClick={() => setSelection(new Set())}>
            Clear selection
          </button>
        </section>
      )}
      <ErrorNotice error={pages.error} retry={pages.reload} />
      {!pages.value && !pages.error && <Loading />}
      {pages.value && !items.length && (
        <p class="empty">
          {filter
            ? `No name here starts with “${filter}”.`
            : "No files yet. Drop files or folders on this page to upload them."}
        </p>
      )}
      {items.length > 0 && (
        <div class="scrollable">
          <table>
            <thead>
              <tr>
                <th class="select">
                  <input
                    type="checkbox"
                    aria-label="Select all on this page"
                    checked={isAllSelected}
                    onChange={() => setSelection(isAllSelected ? new Set() : new Set(items.map(entryId)))}
                  />
                </th>
                <th scope="col">Name</th>
                <th scope="col" class="number">
                  Size
                </th>
                <th scope="col" class={showVersions ? "" : "wide-only"}>
                  {showVersions ? "Version date" : "Last modified"}
                </th>
              </tr>
            </thead>
            <tbody>
              {items.map((entry) => (
                <Row
                  key={entryId(entry)}
                  {...{ bucket, folder, entry, showVersions }}
                  isSelected={selection.has(entryId(entry))}
                  onSelect={(isSelected) => select(entry, isSelected)}
                />
              ))}
            </tbody>
          </table>
        </div>
      )}
      <Pager pages={pages} size={PAGE_SIZE} what="this folder" />
      {dialog === "delete" && (
        <DeleteDialog bucket={bucket} entries={entries} onDone={refresh} onClose={() => setDialog(undefined)} />
      )}
      {dialog === "share" && (
        <ShareDialog bucket={bucket} folder={folder} entries={entries} onClose={() => setDialog(undefined)} />
      )}
      {dialog === "share-all" && (
        <ShareDialog
          bucket={bucket}
          folder={folder}
          entries={[{ key: folder, isFolder: true, bytes: 0 }]}
          onClose={() => setDialog(undefined)}
        />
      )}
      {dialog === "folder" && <NewFolder bucket={bucket} folder={folder} onClose={() => setDialog(undefined)} />}
    </DropArea>
  );
}

/** Starts the downloads one at a time: browsers drop those that start simultaneously. */
async function downloadAll(bucket: string, entries: Entry[]): Promise<void> {
  for (const { key, version } of entries) {
    const link = document.createElement("a");
    link.href = download(bucket, key, version);
    link.download = baseName(key);
    link.click();
    await new Promise((resolve) => setTimeout(resolve, 400));
  }
}

interface RowProps {
  bucket: string;
  folder: string;
  entry: Entry;
  showVersions: boolean;
  isSelected: boolean;
  onSelect: (isSelected: boolean) => void;
}

function Row({ bucket, folder, entry, showVersions, isSelected, onSelect }: RowProps) {
  const { key, isFolder, version, isLatest, isDeleteMarker } = entry;
  const name = key.slice(folder.length) || "(folder marker)";
  const target = isFolder
    ? href("bucket", { bucket, prefix: key })
    : href("object", { bucket, key, version: isDeleteMarker ? undefined : version });
  return (
    <tr class={isSelected ? "is-selected" : ""}>
      <td class="select">
        <input
          type="checkbox"
          aria-label={`Select ${name}`}
          checked={isSelected}
          onChange={(event) => onSelect(event.currentTarget.checked)}
        />
      </td>
      <th scope="row" class="key">
        <a href={target} class={isFolder ? "folder" : "file"}>
          {name}
        </a>
      </th>
      <td class="number">{isFolder || isDeleteMarker ? "" : formatBytes(entry.bytes)}</td>
      <td class={showVersions ? "" : "wide-only"}>
        {entry.modified && formatDateTime(entry.modified)} {isDeleteMarker && <Status kind="warning">deleted</Status>}
        {!isDeleteMarker &&
          showVersions &&
          !isFolder &&
          (isLatest ? <Status kind="ok">current</Status> : <Status kind="plain">noncurrent</Status>)}
      </td>
    </tr>
  );
}

function NewFolder({ bucket, folder, onClose }: { bucket: string; folder: string; onClose: () => void }) {
  const [name, setName] = useState("");
  const key = `${folder}${name.replace(/\/+$/, "")}/`;
  const onConfirm = async () => {
    await s3({ method: "PUT", bucket, key, headers: { "content-type": "application/x-directory" } });
    navigate("bucket", { bucket, prefix: key });
  };
  return (
    <ConfirmDialog
      title="New folder"
      confirmLabel="Create"
      onConfirm={onConfirm}
      onClose={onClose}
      isIncomplete={!name.trim()}
    >
      <Field label="Name" value={name} onInput={setName} autofocus required />
    </ConfirmDialog>
  );
}

interface FilePickerProps {
  label: string;
  isPrimary?: boolean;
  isFolder?: boolean;
  onFiles: (files: SelectedFile[]) => void;
}

function FilePicker({ label, isPrimary, isFolder, onFiles }: FilePickerProps) {
  const ref = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (ref.current && isFolder) ref.current.webkitdirectory = true;
  }, [isFolder]);
  const handleChange = () => {
    onFiles(selectedFiles(ref.current?.files ?? null));
    if (ref.current) ref.current.value = "";
  };
  return (
    <>
      <button type="button" class={isPrimary ? "primary" : ""} onClick={() => ref.current?.click()}>
        {label}
      </button>
      <input ref={ref} type="file" multiple hidden aria-label={label} onChange={handleChange} />
    </>
  );
}

function DropArea({
  destination,
  onFiles,
  children,
}: {
  destination: string;
  onFiles: (files: SelectedFile[]) => void;
  children: preact.ComponentChildren;
}) {
  const [isDragging, setDragging] = useState(false);
  const handleDragOver = (event: DragEvent) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    setDragging(true);
  };
  const handleDrop = (event: DragEvent) => {
    event.preventDefault();
    setDragging(false);
    if (event.dataTransfer)
      void droppedFiles(event.dataTransfer).then(onFiles, () => showToast("The dropped files could not be read."));
  };
  return (
    // biome-ignore lint/a11y/noStaticElementInteractions: the upload buttons are the accessible alternative
    <div class="drop" onDragOver={handleDragOver} onDragLeave={() => setDragging(false)} onDrop={handleDrop}>
      {children}
      {isDragging && <p class="drop-hint">Drop to upload to {destination}</p>}
    </div>
  );
}
