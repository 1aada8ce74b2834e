// Presigned links to a file, or to a page that lists the files in folders.
import { useState } from "preact/hooks";
import { ApiError } from "../lib/errors.ts";
import { baseName, formatCount, formatExpiry, pluralize } from "../lib/format.ts";
import { s3, s3Endpoint, shareLink } from "../lib/request.ts";
import { KEYS_PER_REQUEST_MAX, type ListingEntry, listObjects } from "../lib/s3.ts";
import { getSignInCredentials, session } from "../lib/session.ts";
import { isSharePage, renderSharePage, type SharedFile, sharePageName } from "../lib/share.ts";
import type { Credentials } from "../lib/sign.ts";
import { CopyField, ErrorNotice } from "../ui/components.tsx";
import { Dialog } from "../ui/dialog.tsx";
import { SecretKeyPrompt } from "../ui/unlock.tsx";

const LIFETIMES = [
  { seconds: 3600, label: "1 hour" },
  { seconds: 86_400, label: "1 day" },
  { seconds: 604_800, label: "1 week" },
];
/** Maximum number of files on a share page. A longer page would be unusable. */
const FILES_MAX = 10_000;

/**
 * Returns credentials that stay valid for `lifetimeSeconds`, if there are any. A link stops working when the
 * credentials that signed it expire.
 */
export function credentialsValidFor(lifetimeSeconds: number): Credentials | undefined {
  const signInCredentials = getSignInCredentials();
  if (signInCredentials && !signInCredentials.token) return signInCredentials;
  const activeSession = session.value;
  const remainingMs = (activeSession?.expiresAtMs ?? Number.POSITIVE_INFINITY) - Date.now();
  return activeSession && remainingMs >= lifetimeSeconds * 1000 ? activeSession.keys : undefined;
}

const LOOPBACK_HOST = /^(localhost|127\.|\[::1\])/;

interface ShareDialogProps {
  bucket: string;
  folder: string;
  entries: ListingEntry[];
  onClose: () => void;
  versionId?: string | undefined;
}

export function ShareDialog({ bucket, folder, entries, onClose, versionId }: ShareDialogProps) {
  const [lifetimeSeconds, setLifetimeSeconds] = useState(86_400);
  const [, rerender] = useState(0);
  const firstEntry = entries[0];
  const isSingleFile = entries.length === 1 && firstEntry !== undefined && !firstEntry.isFolder;
  const credentials = credentialsValidFor(lifetimeSeconds);
  const onlyKey = firstEntry && entries.length === 1 ? firstEntry.key : undefined;
  const name =
    onlyKey === undefined ? pluralize(entries.length, "entry", "entries") : onlyKey ? baseName(onlyKey) : bucket;
  // A user who signed in with temporary credentials has no long-term key to enter.
  const expiresTooSoon =
    !credentials && Boolean(session.value && session.value.keys.accessKey === session.value.accessKey);
  return (
    <Dialog title={`Share “${name}”`} onClose={onClose}>
      <fieldset class="choice">
        <legend>Expires in</legend>
        {LIFETIMES.map((lifetime) => (
          <label key={lifetime.seconds}>
            <input
              type="radio"
              name="time"
              checked={lifetime.seconds === lifetimeSeconds}
              onChange={() => setLifetimeSeconds(lifetime.seconds)}
            />
            {lifetime.label}
          </label>
        ))}
      </fieldset>
      {expiresTooSoon && (
        <p class="notice">Your temporary credentials would expire before the link does. Choose a shorter duration.</p>
      )}
      {!credentials && !expiresTooSoon && (
        <SecretKeyPrompt
          reason="A link that outlasts your session must be signed with your secret key. Enter it again to continue."
          onDone={() => rerender((count) => count + 1)}
        />
      )}
      {credentials && isSingleFile && (
        <FileLink {...{ bucket, lifetimeSeconds, credentials, versionId }} objectKey={firstEntry.key} />
      )}
      {credentials && !isSingleFile && (
        <FolderLink key={lifetimeSeconds} {...{ bucket, folder, entries, lifetimeSeconds, credentials }} />
      )}
    </Dialog>
  );
}

function LinkNotes({ expires, subject }: { expires: Date; subject: string }) {
  return (
    <>
      {LOOPBACK_HOST.test(s3Endpoint().host) && (
        <p class="notice">
          This link works only on this computer, because you opened the console at {location.hostname}. To share with
          others, open the console at an address that they can reach.
        </p>
      )}
      <p>
        Anyone with this link can read {subject} until <strong>{formatExpiry(expires)}</strong>, without signing in.
      </p>
      <p class="muted small">To revoke the link earlier, replace your secret key. This revokes all your links.</p>
    </>
  );
}

interface FileLinkProps {
  bucket: string;
  objectKey: string;
  lifetimeSeconds: number;
  credentials: Credentials;
  versionId?: string | undefined;
}

function FileLink({ bucket, objectKey, lifetimeSeconds, credentials, versionId }: FileLinkProps) {
  // Keep the URL in state. It contains its signing time, so it would otherwise change on every render.
  const [link, setLink] = useState<{ inputs: string; url: string; error?: unknown; expires: Date }>();
  const inputs = JSON.stringify([bucket, objectKey, lifetimeSeconds, credentials.accessKey, versionId]);
  if (link?.inputs !== inputs) {
    const expires = new Date(Date.now() + lifetimeSeconds * 1000);
    try {
      setLink({
        inputs,
        url: shareLink({ bucket, key: objectKey, query: { versionId } }, lifetimeSeconds, credentials),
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
      <LinkNotes expires={link.expires} subject="this file" />
    </>
  );
}

async function listFiles(
  bucket: string,
  entries: ListingEntry[],
  onProgress: (count: number) => void,
): Promise<ListingEntry[]> {
  const allFiles = entries.filter(({ isFolder }) => !isFolder);
  for (const { key: prefix } of entries.filter(({ isFolder }) => isFolder)) {
    for (let token: string | undefined; ; ) {
      const { items, next } = await listObjects({
        bucket,
        prefix,
        recursive: true,
        limit: KEYS_PER_REQUEST_MAX,
        token,
      });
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

interface FolderLinkProps {
  bucket: string;
  folder: string;
  entries: ListingEntry[];
  lifetimeSeconds: number;
  credentials: Credentials;
}

interface FolderLinkState {
  /** The link to the share page, once the page is stored in the bucket. */
  url?: string;
  /** The share page as a download, if the user is not allowed to store it. */
  blobUrl?: string;
  pageName: string;
  fileCount: number;
  expires: Date;
}

function FolderLink({ bucket, folder, entries, lifetimeSeconds, credentials }: FolderLinkProps) {
  const [link, setLink] = useState<FolderLinkState>();
  const [error, setError] = useState<unknown>();
  const [fileCount, setFileCount] = useState<number>();
  const createLink = async () => {
    setError(undefined);
    setFileCount(0);
    try {
      const fileEntries = await listFiles(bucket, entries, setFileCount);
      const expires = new Date(Date.now() + lifetimeSeconds * 1000);
      const files: SharedFile[] = fileEntries.map((entry) => ({
        name: entry.key.slice(folder.length),
        bytes: entry.bytes,
        modified: entry.modified,
        url: shareLink({ bucket, key: entry.key }, lifetimeSeconds, credentials),
      }));
      const pageName = sharePageName(expires);
      const html = renderSharePage(baseName(folder).replace(/\/$/, "") || bucket, files, expires);
      const contentType = "text/html; charset=utf-8";
      const summary = { pageName, fileCount: files.length, expires };
      try {
        await s3({
          method: "PUT",
          bucket,
          key: folder + pageName,
          headers: { "content-type": contentType },
          body: html,
        });
        setLink({ ...summary, url: shareLink({ bucket, key: folder + pageName }, lifetimeSeconds, credentials) });
      } catch (putError) {
        if (!(putError instanceof ApiError && putError.isDenied)) throw putError;
        setLink({ ...summary, blobUrl: URL.createObjectURL(new Blob([html], { type: contentType })) });
      }
    } catch (linkError) {
      setError(linkError);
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
            <a class="button primary" href={link.blobUrl} download={link.pageName}>
              Download page
            </a>
          </p>
        )}
        <LinkNotes
          expires={link.expires}
          subject={link.fileCount === 1 ? "the listed file" : `the ${formatCount(link.fileCount)} listed files`}
        />
        {link.url && (
          <p class="muted small">
            The link opens a page that lists the files. The page is stored in the same folder as “{link.pageName}”.
            Delete it after the link expires.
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
