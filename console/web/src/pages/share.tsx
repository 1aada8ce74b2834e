// Presigned links to a file, or to a page that lists the files in folders.
import { useState } from "preact/hooks";
import { ApiError } from "../lib/errors.ts";
import { baseName, formatCount, formatExpiry, pluralize } from "../lib/format.ts";
import { s3, s3Endpoint, shareLink } from "../lib/request.ts";
import { type Entry, KEYS_MAX, listObjects } from "../lib/s3.ts";
import { getSignInKeys, session } from "../lib/session.ts";
import { isSharePage, renderSharePage, type SharedFile, sharePageName } from "../lib/share.ts";
import type { Keys } from "../lib/sign.ts";
import { CopyField, ErrorNotice } from "../ui/components.tsx";
import { Dialog } from "../ui/dialog.tsx";
import { Unlock } from "../ui/unlock.tsx";

const LIFETIMES = [
  { seconds: 3600, label: "1 hour" },
  { seconds: 86_400, label: "1 day" },
  { seconds: 604_800, label: "1 week" },
];
/** Maximum number of files on a share page. A longer page would be unusable. */
const FILES_MAX = 10_000;

/**
 * Returns credentials that stay valid for `seconds`, if there are any. A link stops working when the credentials that
 * signed it expire.
 */
export function keysFor(seconds: number): Keys | undefined {
  const signInKeys = getSignInKeys();
  if (signInKeys && !signInKeys.token) return signInKeys;
  const activeSession = session.value;
  const remainingMs = (activeSession?.expiresAtMs ?? Number.POSITIVE_INFINITY) - Date.now();
  return activeSession && remainingMs >= seconds * 1000 ? activeSession.keys : undefined;
}

const LOOPBACK_HOST = /^(localhost|127\.|\[::1\])/;

interface ShareDialogProps {
  bucket: string;
  folder: string;
  entries: Entry[];
  onClose: () => void;
  version?: string | undefined;
}

export function ShareDialog({ bucket, folder, entries, onClose, version }: ShareDialogProps) {
  const [seconds, setSeconds] = useState(86_400);
  const [, rerender] = useState(0);
  const first = entries[0];
  const isFile = entries.length === 1 && first !== undefined && !first.isFolder;
  const keys = keysFor(seconds);
  const onlyKey = first && entries.length === 1 ? first.key : undefined;
  const name =
    onlyKey === undefined ? pluralize(entries.length, "entry", "entries") : onlyKey ? baseName(onlyKey) : bucket;
  // A user who signed in with temporary credentials has no long-term key to enter.
  const expiresTooSoon = !keys && Boolean(session.value && session.value.keys.accessKey === session.value.accessKey);
  return (
    <Dialog title={`Share “${name}”`} onClose={onClose}>
      <fieldset class="choice">
        <legend>Expires in</legend>
        {LIFETIMES.map((lifetime) => (
          <label key={lifetime.seconds}>
            <input
              type="radio"
              name="time"
              checked={lifetime.seconds === seconds}
              onChange={() => setSeconds(lifetime.seconds)}
            />
            {lifetime.label}
          </label>
        ))}
      </fieldset>
      {expiresTooSoon && (
        <p class="notice">
          Your temporary credentials expire sooner, and the link would expire with them. Choose a shorter duration.
        </p>
      )}
      {!keys && !expiresTooSoon && (
        <Unlock
          reason="A link that outlasts your session must be signed with your secret key. Enter it again to continue."
          onDone={() => rerender((renders) => renders + 1)}
        />
      )}
      {keys && isFile && <FileLink {...{ bucket, seconds, keys, version }} objectKey={first.key} />}
      {keys && !isFile && <FolderLink key={seconds} {...{ bucket, folder, entries, seconds, keys }} />}
    </Dialog>
  );
}

function LinkNotes({ date, subject }: { date: Date; subject: string }) {
  return (
    <>
      {LOOPBACK_HOST.test(s3Endpoint().host) && (
        <p class="notice">
          This link works only on this computer, because you opened the console at {location.hostname}. To share with
          others, open the console at an address that they can reach.
        </p>
      )}
      <p>
        Anyone with this link can read {subject} until <strong>{formatExpiry(date)}</strong>, without signing in.
      </p>
      <p class="muted small">To revoke it earlier, you must replace your secret key, which revokes all your links.</p>
    </>
  );
}

interface FileProps {
  bucket: string;
  objectKey: string;
  seconds: number;
  keys: Keys;
  version?: string | undefined;
}

function FileLink({ bucket, objectKey, seconds, keys, version }: FileProps) {
  // Keep the URL in state. It contains its signing time, so it would otherwise change on every render.
  const [link, setLink] = useState<{ inputs: string; url: string; error?: unknown; expires: Date }>();
  const inputs = JSON.stringify([bucket, objectKey, seconds, keys.accessKey, version]);
  if (link?.inputs !== inputs) {
    const expires = new Date(Date.now() + seconds * 1000);
    try {
      setLink({
        inputs,
        url: shareLink({ bucket, key: objectKey, query: { versionId: version } }, seconds, keys),
        expires,
      });
    } catch (error) {
      setLink({ inputs, url: "", error, expires });
    }
    return null;
  }
  if (link.error) return <ErrorNotice error={link.error} />;
  return (
    <>
      <CopyField label="Link" text={link.url} />
      <LinkNotes date={link.expires} subject="this file" />
    </>
  );
}

async function listFiles(bucket: string, entries: Entry[], onProgress: (count: number) => void): Promise<Entry[]> {
  const allFiles = entries.filter(({ isFolder }) => !isFolder);
  for (const { key: prefix } of entries.filter(({ isFolder }) => isFolder)) {
    for (let token: string | undefined; ; ) {
      const { items, next } = await listObjects({ bucket, prefix, recursive: true, limit: KEYS_MAX, token });
      allFiles.push(...items.filter(({ key }) => !key.endsWith("/") && !isSharePage(key)));
      onProgress(allFiles.length);
      if (allFiles.length > FILES_MAX) {
        throw new ApiError(
          "TooMany",
          `Cannot share more than ${pluralize(FILES_MAX, "file")}. Share a subfolder, or grant a user read access.`,
          400,
        );
      }
      if (!next) break;
      token = next;
    }
  }
  if (!allFiles.length) throw new ApiError("Empty", "There are no files to share.", 400);
  return allFiles;
}

interface FolderProps {
  bucket: string;
  folder: string;
  entries: Entry[];
  seconds: number;
  keys: Keys;
}

interface FolderLinkState {
  /** The link to the share page, once the page is stored in the bucket. */
  url?: string;
  /** The share page as a download, if the user is not allowed to store it. */
  blobUrl?: string;
  name: string;
  files: number;
  expires: Date;
}

function FolderLink({ bucket, folder, entries, seconds, keys }: FolderProps) {
  const [link, setLink] = useState<FolderLinkState>();
  const [error, setError] = useState<unknown>();
  const [fileCount, setFileCount] = useState<number>();
  const createLink = async () => {
    setError(undefined);
    setFileCount(0);
    try {
      const fileEntries = await listFiles(bucket, entries, setFileCount);
      const expires = new Date(Date.now() + seconds * 1000);
      const files: SharedFile[] = fileEntries.map((entry) => ({
        name: entry.key.slice(folder.length),
        bytes: entry.bytes,
        modified: entry.modified,
        url: shareLink({ bucket, key: entry.key }, seconds, keys),
      }));
      const name = sharePageName(expires);
      const html = renderSharePage(baseName(folder).replace(/\/$/, "") || bucket, files, expires);
      const type = "text/html; charset=utf-8";
      const summary = { name, files: files.length, expires };
      try {
        await s3({ method: "PUT", bucket, key: folder + name, headers: { "content-type": type }, body: html });
        setLink({ ...summary, url: shareLink({ bucket, key: folder + name }, seconds, keys) });
      } catch (cause) {
        if (!(cause instanceof ApiError && cause.isDenied)) throw cause;
        setLink({ ...summary, blobUrl: URL.createObjectURL(new Blob([html], { type })) });
      }
    } catch (failure) {
      setError(failure);
    }
    setFileCount(undefined);
  };
  if (link) {
    return (
      <>
        {link.url && <CopyField label="Link" text={link.url} />}
        {link.blobUrl && (
          <p>
            You do not have write access here, so download the page of links and send it yourself:{" "}
            <a class="button primary" href={link.blobUrl} download={link.name}>
              Download page
            </a>
          </p>
        )}
        <LinkNotes
          date={link.expires}
          subject={link.files === 1 ? "the listed file" : `the ${formatCount(link.files)} listed files`}
        />
        {link.url && (
          <p class="muted small">
            The link opens a page that lists them. The page is stored in the same folder as “{link.name}”. Delete it
            after the link expires.
          </p>
        )}
      </>
    );
  }
  return (
    <>
      <p>This creates a page with a download link for each file. Files added later are not included.</p>
      <ErrorNotice error={error} />
      <div class="actions">
        <button type="button" class="primary" onClick={createLink} disabled={fileCount !== undefined}>
          {fileCount === undefined ? "Create link" : `${pluralize(fileCount, "file")} found…`}
        </button>
      </div>
    </>
  );
}
