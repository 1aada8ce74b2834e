// Links for people who have no keys: to a file, or to a page that lists what is in folders.
import { useState } from "preact/hooks";
import { s3, shareLink, shop } from "../lib/call.ts";
import { Refusal } from "../lib/refusal.ts";
import { type Entry, KEYS_MAX, objects } from "../lib/s3.ts";
import { ownKeys, session } from "../lib/session.ts";
import { isPage, page, pageName, type Shared } from "../lib/share.ts";
import type { Keys } from "../lib/sign.ts";
import { count, counted, nameOf, until } from "../lib/words.ts";
import { Dialog } from "../ui/dialog.tsx";
import { Copied, Failure } from "../ui/parts.tsx";
import { Unlock } from "../ui/unlock.tsx";

const TIMES = [
  { seconds: 3600, words: "1 hour" },
  { seconds: 86_400, words: "1 day" },
  { seconds: 604_800, words: "1 week" },
];
/** Longer pages are of no use to who reads them. */
const FILES_MAX = 10_000;

/** Keys that live as long as the link is to: a link ends with what signed it. */
export function keysFor(seconds: number): Keys | undefined {
  const own = ownKeys();
  if (own && !own.token) return own;
  const known = session.value;
  const left = (known?.endsMs ?? Number.POSITIVE_INFINITY) - Date.now();
  return known && left >= seconds * 1000 ? known.keys : undefined;
}

const isHere = /^(localhost|127\.|\[::1\])/;

interface ShareProps {
  bucket: string;
  folder: string;
  entries: Entry[];
  onClose: () => void;
  version?: string | undefined;
}

export function Share({ bucket, folder, entries, onClose, version }: ShareProps) {
  const [seconds, setSeconds] = useState(86_400);
  const [, again] = useState(0);
  const first = entries[0];
  const isFile = entries.length === 1 && first !== undefined && !first.isFolder;
  const keys = keysFor(seconds);
  const one = first && entries.length === 1 ? first.key : undefined;
  const name = one === undefined ? counted(entries.length, "entry", "entries") : one ? nameOf(one) : bucket;
  // A user who brought temporary credentials has no others.
  const isShort = !keys && Boolean(session.value && session.value.keys.accessKey === session.value.accessKey);
  return (
    <Dialog title={`Share “${name}”`} onClose={onClose}>
      <fieldset class="choice">
        <legend>Expires in</legend>
        {TIMES.map((time) => (
          <label key={time.seconds}>
            <input
              type="radio"
              name="time"
              checked={time.seconds === seconds}
              onChange={() => setSeconds(time.seconds)}
            />
            {time.words}
          </label>
        ))}
      </fieldset>
      {isShort && (
        <p class="notice">
          Your temporary credentials expire sooner, and the link would expire with them. Choose a shorter duration.
        </p>
      )}
      {!keys && !isShort && (
        <Unlock
          why="A link that outlasts your session must be signed with your secret key. Enter it again to continue."
          onDone={() => again((renders) => renders + 1)}
        />
      )}
      {keys && isFile && <FileLink {...{ bucket, seconds, keys, version }} objectKey={first.key} />}
      {keys && !isFile && <FolderLink key={seconds} {...{ bucket, folder, entries, seconds, keys }} />}
    </Dialog>
  );
}

function Terms({ date, what }: { date: Date; what: string }) {
  return (
    <>
      {isHere.test(shop().host) && (
        <p class="notice">
          This link works only on this computer, because you opened the console at {location.hostname}. To share with
          others, open the console at an address that they can reach.
        </p>
      )}
      <p>
        Anyone with this link can read {what} until <strong>{until(date)}</strong>, without signing in.
      </p>
      <p class="quiet small">To revoke it earlier, you must replace your secret key, which revokes all your links.</p>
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
  // The address holds the time that it was made at: it stays the same while it is looked at.
  const [made, setMade] = useState<{ of: string; url: string; error?: unknown; ends: Date }>();
  const of = JSON.stringify([bucket, objectKey, seconds, keys.accessKey, version]);
  if (made?.of !== of) {
    const ends = new Date(Date.now() + seconds * 1000);
    try {
      setMade({ of, url: shareLink({ bucket, key: objectKey, query: { versionId: version } }, seconds, keys), ends });
    } catch (error) {
      setMade({ of, url: "", error, ends });
    }
    return null;
  }
  if (made.error) return <Failure error={made.error} />;
  return (
    <>
      <Copied label="Link" text={made.url} />
      <Terms date={made.ends} what="this file" />
    </>
  );
}

async function found(bucket: string, entries: Entry[], told: (count: number) => void): Promise<Entry[]> {
  const all = entries.filter(({ isFolder }) => !isFolder);
  for (const { key: prefix } of entries.filter(({ isFolder }) => isFolder)) {
    for (let token: string | undefined; ; ) {
      const { items, next } = await objects({ bucket, prefix, isDeep: true, most: KEYS_MAX, token });
      all.push(...items.filter(({ key }) => !key.endsWith("/") && !isPage(key)));
      told(all.length);
      if (all.length > FILES_MAX) {
        throw new Refusal(
          "TooMany",
          `Cannot share more than ${counted(FILES_MAX, "file")}. Share a subfolder, or grant a user read access.`,
          400,
        );
      }
      if (!next) break;
      token = next;
    }
  }
  if (!all.length) throw new Refusal("Empty", "There are no files to share.", 400);
  return all;
}

interface FolderProps {
  bucket: string;
  folder: string;
  entries: Entry[];
  seconds: number;
  keys: Keys;
}

interface Made {
  /** Of the page, once it is stored. */
  url?: string;
  /** Of the page in memory, for who may not store it. */
  saved?: string;
  name: string;
  files: number;
  ends: Date;
}

function FolderLink({ bucket, folder, entries, seconds, keys }: FolderProps) {
  const [made, setMade] = useState<Made>();
  const [error, setError] = useState<unknown>();
  const [seen, setSeen] = useState<number>();
  const make = async () => {
    setError(undefined);
    setSeen(0);
    try {
      const all = await found(bucket, entries, setSeen);
      const ends = new Date(Date.now() + seconds * 1000);
      const files: Shared[] = all.map((entry) => ({
        name: entry.key.slice(folder.length),
        bytes: entry.bytes,
        modified: entry.modified,
        url: shareLink({ bucket, key: entry.key }, seconds, keys),
      }));
      const name = pageName(ends);
      const html = page(nameOf(folder).replace(/\/$/, "") || bucket, files, ends);
      const type = "text/html; charset=utf-8";
      const about = { name, files: files.length, ends };
      try {
        await s3({ method: "PUT", bucket, key: folder + name, headers: { "content-type": type }, body: html });
        setMade({ ...about, url: shareLink({ bucket, key: folder + name }, seconds, keys) });
      } catch (refused) {
        if (!(refused instanceof Refusal && refused.isDenied)) throw refused;
        setMade({ ...about, saved: URL.createObjectURL(new Blob([html], { type })) });
      }
    } catch (failed) {
      setError(failed);
    }
    setSeen(undefined);
  };
  if (made) {
    return (
      <>
        {made.url && <Copied label="Link" text={made.url} />}
        {made.saved && (
          <p>
            You do not have write access here, so download the page of links and send it yourself:{" "}
            <a class="button main" href={made.saved} download={made.name}>
              Download page
            </a>
          </p>
        )}
        <Terms date={made.ends} what={made.files === 1 ? "the listed file" : `the ${count(made.files)} listed files`} />
        {made.url && (
          <p class="quiet small">
            The link opens a page that lists them. The page is stored in the same folder as “{made.name}”. Delete it
            after the link expires.
          </p>
        )}
      </>
    );
  }
  return (
    <>
      <p>This creates a page with a download link for each file. Files added later are not included.</p>
      <Failure error={error} />
      <div class="actions">
        <button type="button" class="main" onClick={make} disabled={seen !== undefined}>
          {seen === undefined ? "Create link" : `${counted(seen, "file")} found…`}
        </button>
      </div>
    </>
  );
}
