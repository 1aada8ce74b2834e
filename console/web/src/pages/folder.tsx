// The object browser: one folder of a bucket.
import { useEffect, useRef, useState } from "preact/hooks";
import { parentFolder } from "../lib/encode.ts";
import { findExistingKeys } from "../lib/existing.ts";
import { baseName, formatBytes, formatDateTime, formatTimestamp, pluralize } from "../lib/format.ts";
import { s3 } from "../lib/request.ts";
import { href, navigate } from "../lib/route.ts";
import { type ListingEntry, listObjects, listVersions } from "../lib/s3.ts";
import { BY_NAME } from "../lib/sort.ts";
import { useStore } from "../lib/store.ts";
import {
  completedUploadCount,
  droppedFiles,
  enqueueUploads,
  type SelectedFile,
  selectedFiles,
} from "../lib/uploads.ts";
import { Checkbox, Field, Heading, LoadStatus, Pager, showToast } from "../ui/components.tsx";
import { ConfirmDialog } from "../ui/dialog.tsx";
import { type PermissionCheck, useDebounced, usePermissions, useSortedPages } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";
import { Breadcrumbs } from "./breadcrumbs.tsx";
import { CopyDialog } from "./copy.tsx";
import { DeleteDialog } from "./delete.tsx";
import { downloadUrl, VersionStatus } from "./object.tsx";
import { OverwriteDialog } from "./overwrite.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { canReadSettings } from "./settings/index.tsx";
import { ShareDialog } from "./share.tsx";

const entryId = (entry: ListingEntry): string => `${entry.key}\n${entry.versionId ?? ""}`;

const sortValue = ({ key, isFolder, bytes, modified }: ListingEntry, column: string) =>
  column === "name" ? key : isFolder ? undefined : column === "size" ? bytes : modified?.getTime();

export function FolderPage({ params, currentUser }: PageProps) {
  const bucket = params.bucket ?? "";
  const folder = params.prefix ?? "";
  const permissions = usePermissions({ bucket, prefix: folder });
  const { can } = permissions;
  const [dialog, setDialog] = useState<"share" | "folder">();
  const [conflict, setConflict] = useState<{ files: SelectedFile[]; existingKeys: Set<string> }>();
  const enqueue = (files: SelectedFile[], replaceableKeys: Set<string>) => {
    if (!files.length) return;
    enqueueUploads(bucket, folder, files, replaceableKeys);
    showToast(`Uploading ${pluralize(files.length, "file")} to ${bucket}/${folder}`);
  };
  const upload = async (files: SelectedFile[]) => {
    const existingKeys = await findExistingKeys(
      bucket,
      can("s3:ListBucket") ? files.map(({ path }) => folder + path) : [],
    );
    if (existingKeys.size) setConflict({ files, existingKeys });
    else enqueue(files, existingKeys);
  };
  return (
    <DropArea destination={`${bucket}/${folder}`} onFiles={can("s3:PutObject") ? upload : undefined}>
      <Breadcrumbs bucket={bucket} parent={folder ? parentFolder(folder) : undefined} />
      <Heading>{folder ? folder.split("/").at(-2) || "/" : bucket}</Heading>
      <LoadStatus load={permissions} />
      <div class="toolbar">
        {can("s3:PutObject") && (
          <>
            <FilePicker label="Upload files" isPrimary onFiles={upload} />
            <FilePicker label="Upload a folder" isFolder onFiles={upload} />
            <button type="button" onClick={() => setDialog("folder")}>
              New folder
            </button>
          </>
        )}
        {can("s3:ListBucket") && can("s3:GetObject") && (
          <button type="button" onClick={() => setDialog("share")}>
            Share this {folder ? "folder" : "bucket"}
          </button>
        )}
        {permissions.value && !folder && (canReadSettings(can) || isAllowed(currentUser, "tenfour:GetCluster")) && (
          <a class="button" href={href("settings", { bucket })}>
            Settings
          </a>
        )}
      </div>
      {can("s3:ListBucket") && (
        <Listing bucket={bucket} folder={folder} can={can} canWriteElsewhere={isAllowed(currentUser, "s3:PutObject")} />
      )}
      {permissions.value && !can("s3:ListBucket") && (
        <ListingFallback bucket={bucket} folder={folder} can={can} prefixes={permissions.value.prefixes ?? []} />
      )}
      {dialog === "share" && (
        <ShareDialog
          bucket={bucket}
          folder={folder}
          entries={[{ key: folder, isFolder: true, bytes: 0 }]}
          onClose={() => setDialog(undefined)}
        />
      )}
      {dialog === "folder" && <NewFolderDialog bucket={bucket} folder={folder} onClose={() => setDialog(undefined)} />}
      {conflict && (
        <OverwriteDialog
          bucket={bucket}
          existingKeys={conflict.existingKeys}
          onConfirm={(shouldReplace) =>
            enqueue(
              conflict.files.filter(({ path }) => shouldReplace || !conflict.existingKeys.has(folder + path)),
              conflict.existingKeys,
            )
          }
          onClose={() => setConflict(undefined)}
        />
      )}
    </DropArea>
  );
}

interface ListingProps {
  bucket: string;
  folder: string;
  can: PermissionCheck;
}

/** Shown instead of the listing to a user who may not list this folder. */
function ListingFallback({ bucket, folder, can, prefixes }: ListingProps & { prefixes: string[] }) {
  const [name, setName] = useState("");
  const openFile = (event: Event) => {
    event.preventDefault();
    navigate("object", { bucket, key: folder + name });
  };
  if (prefixes.length === 0 && !can("s3:GetObject")) {
    const uploadHint = can("s3:PutObject") ? " You can upload files by dropping them on this page." : "";
    return <p class="empty">You do not have permission to list these files.{uploadHint}</p>;
  }
  return (
    <>
      <p class="muted">You do not have permission to list everything here.</p>
      <Table
        rows={prefixes}
        rowKey={(prefix) => prefix}
        columns={[
          {
            label: "Folders that you may use",
            class: "key",
            cell: (prefix) => (
              <a class="folder" href={href("bucket", { bucket, prefix })}>
                {prefix.slice(folder.length)}
              </a>
            ),
          },
        ]}
      />
      {can("s3:GetObject") && (
        <form class="toolbar" onSubmit={openFile}>
          <Field label="Open a file by name" value={name} onInput={setName} required />
          <button type="submit">Open</button>
        </form>
      )}
    </>
  );
}

function Listing({ bucket, folder, can, canWriteElsewhere }: ListingProps & { canWriteElsewhere: boolean }) {
  const [filter, setFilter] = useState("");
  const [sort, setSort] = useState(BY_NAME);
  const [showVersions, setShowVersions] = useState(false);
  const [selectedIds, setSelectedIds] = useState(new Set<string>());
  // The dialog keeps a copy of the selected entries, because the listing can reload while the dialog is open.
  const [dialog, setDialog] = useState<{ kind: "delete" | "share" | "copy" | "move"; entries: ListingEntry[] }>();
  const prefix = folder + useDebounced(filter);
  // Debounced, so that a batch of uploads does not reload the listing for every file.
  const uploadCount = useDebounced(useStore(completedUploadCount), 1000);
  const listPage = showVersions ? listVersions : listObjects;
  const pages = useSortedPages(
    (token, limit) => listPage({ bucket, prefix, token, limit }),
    [bucket, prefix, showVersions],
    sort,
    sortValue,
  );
  const lastUploadCount = useRef(uploadCount);
  useEffect(() => {
    if (uploadCount !== lastUploadCount.current) pages.reload();
    lastUploadCount.current = uploadCount;
  }, [uploadCount, pages.reload]);

  // Hide the empty object that marks the folder itself.
  const visibleEntries = pages.items.filter((entry) => entry.key !== folder || entry.versionId);
  const isSelected = (entry: ListingEntry) => selectedIds.has(entryId(entry));
  const toggleSelection = (entry: ListingEntry) => {
    const newSelectedIds = new Set(selectedIds);
    if (!newSelectedIds.delete(entryId(entry))) newSelectedIds.add(entryId(entry));
    setSelectedIds(newSelectedIds);
  };
  const isAllSelected = visibleEntries.length > 0 && visibleEntries.every(isSelected);
  const refresh = () => {
    setSelectedIds(new Set());
    pages.reload();
  };
  // Actions apply only to visible entries. An entry is deselected when a change of filter, page or view hides it.
  const selectedEntries = visibleEntries.filter(isSelected);
  useEffect(() => {
    const visibleIds = new Set(pages.items.map(entryId));
    if (pages.value) setSelectedIds((previous) => new Set([...previous].filter((id) => visibleIds.has(id))));
  }, [pages.value, pages.offset, sort]);
  const canRead = can(showVersions ? "s3:GetObjectVersion" : "s3:GetObject");
  const canDelete = can(showVersions ? "s3:DeleteObjectVersion" : "s3:DeleteObject");
  const canWriteAnywhere = can("s3:PutObject") || canWriteElsewhere;
  const dialogButton = (kind: NonNullable<typeof dialog>["kind"], label: string) => (
    <button
      type="button"
      class={kind === "delete" ? "danger" : ""}
      onClick={() => setDialog({ kind, entries: selectedEntries })}
    >
      {label}
    </button>
  );
  const nameOf = (entry: ListingEntry) => entry.key.slice(folder.length) || "(folder marker)";
  const nameLink = (entry: ListingEntry) => {
    const { key, isFolder, versionId, isDeleteMarker } = entry;
    const url = isFolder
      ? href("bucket", { bucket, prefix: key })
      : href("object", { bucket, key, version: isDeleteMarker ? undefined : versionId });
    return (
      <a href={url} class={isFolder ? "folder" : undefined}>
        {nameOf(entry)}
      </a>
    );
  };
  const dialogProps = dialog && { bucket, folder, entries: dialog.entries, onClose: () => setDialog(undefined) };
  return (
    <>
      <div class="toolbar">
        <Field label="Filter by prefix" type="search" value={filter} onInput={setFilter} />
        {can("s3:ListBucketVersions") && (
          <Checkbox checked={showVersions} onChange={setShowVersions}>
            Show versions
          </Checkbox>
        )}
      </div>
      {selectedEntries.length > 0 && (
        <section class="selection" aria-label="Selection">
          <span role="status">{selectedEntries.length} selected</span>
          {canRead && selectedEntries.every((entry) => !entry.isFolder && !entry.isDeleteMarker) && (
            <button type="button" onClick={() => void downloadAll(bucket, selectedEntries)}>
              Download
            </button>
          )}
          {canRead && !showVersions && dialogButton("share", "Share")}
          {canRead && !showVersions && canWriteAnywhere && dialogButton("copy", "Copy")}
          {canRead && !showVersions && canWriteAnywhere && canDelete && dialogButton("move", "Move or rename")}
          {canDelete && dialogButton("delete", "Delete")}
          <button type="button" class="plain" onClick={() => setSelectedIds(new Set())}>
            Clear selection
          </button>
        </section>
      )}
      <LoadStatus load={pages} />
      {pages.value && !visibleEntries.length && (
        <p class="empty">
          {filter
            ? `No name here starts with “${filter}”.`
            : `No files yet.${can("s3:PutObject") ? " Drop files or folders on this page to upload them." : ""}`}
        </p>
      )}
      <Table
        rows={visibleEntries}
        rowKey={entryId}
        isSelected={isSelected}
        sort={sort}
        onSort={setSort}
        isPartial={pages.isPartial}
        columns={[
          (canRead || canDelete) && {
            label: "Selected",
            class: "select",
            header: (
              <input
                type="checkbox"
                aria-label="Select all on this page"
                checked={isAllSelected}
                onChange={() => setSelectedIds(new Set(isAllSelected ? [] : visibleEntries.map(entryId)))}
              />
            ),
            cell: (entry) => (
              <input
                type="checkbox"
                aria-label={`Select ${nameOf(entry)}`}
                checked={isSelected(entry)}
                onChange={() => toggleSelection(entry)}
              />
            ),
          },
          { label: "Name", sortBy: "name", class: "key", cell: nameLink },
          {
            label: "Size",
            sortBy: "size",
            class: "number",
            cell: (entry) => (entry.isFolder || entry.isDeleteMarker ? "" : formatBytes(entry.bytes)),
          },
          showVersions
            ? {
                label: "Version date",
                sortBy: "modified",
                cell: (entry) => entry.modified && formatTimestamp(entry.modified),
              }
            : {
                label: "Last modified",
                sortBy: "modified",
                class: "wide-only",
                cell: (entry) => entry.modified && formatDateTime(entry.modified),
              },
          showVersions && { label: "State", cell: (entry) => !entry.isFolder && <VersionStatus entry={entry} /> },
        ]}
      />
      <Pager pages={pages} subject="this folder" />
      {dialogProps && dialog.kind === "delete" && <DeleteDialog {...dialogProps} onDone={refresh} />}
      {dialogProps && dialog.kind === "share" && <ShareDialog {...dialogProps} />}
      {dialogProps && (dialog.kind === "copy" || dialog.kind === "move") && (
        <CopyDialog {...dialogProps} isMove={dialog.kind === "move"} onChanged={refresh} />
      )}
    </>
  );
}

/** Starts the downloads one at a time: browsers drop downloads that start simultaneously. */
async function downloadAll(bucket: string, entries: ListingEntry[]): Promise<void> {
  for (const { key, versionId } of entries) {
    const link = document.createElement("a");
    link.href = downloadUrl(bucket, key, versionId);
    link.download = baseName(key);
    link.click();
    await new Promise((resolve) => setTimeout(resolve, 400));
  }
}

function NewFolderDialog({ bucket, folder, onClose }: { bucket: string; folder: string; onClose: () => void }) {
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
  /** Undefined if the user may not upload. */
  onFiles: ((files: SelectedFile[]) => void) | undefined;
  children: preact.ComponentChildren;
}) {
  const [isDragging, setDragging] = useState(false);
  const handleDragOver = (event: DragEvent) => {
    if (!onFiles || !event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    setDragging(true);
  };
  const handleDrop = (event: DragEvent) => {
    event.preventDefault();
    setDragging(false);
    if (event.dataTransfer && onFiles)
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
