// The frame around all pages, and which one is shown.
import type { ComponentType } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { type Whoami, whoami } from "../lib/admin.ts";
import { href, type Route, route } from "../lib/route.ts";
import { enter, entrance, session } from "../lib/session.ts";
import { useStore } from "../lib/store.ts";
import { signOut } from "../lib/tabs.ts";
import { Boundary } from "../ui/boundary.tsx";
import { Colours } from "../ui/colours.tsx";
import { useLoad } from "../ui/load.ts";
import { Failure, Said, Waiting } from "../ui/parts.tsx";
import { BucketList } from "./buckets.tsx";
import { Folder } from "./folder.tsx";
import { Host } from "./host.tsx";
import { Hosts } from "./hosts.tsx";
import { ObjectPage } from "./object.tsx";
import { Overview } from "./overview.tsx";
import { may, type PageProps } from "./props.ts";
import { Requests } from "./requests.tsx";
import { Settings } from "./settings.tsx";
import { SignIn } from "./sign-in.tsx";
import { UploadList } from "./upload-list.tsx";
import { UserPage } from "./user.tsx";
import { Users } from "./users.tsx";

interface Place {
  show: ComponentType<PageProps>;
  /** The entry of the menu that it belongs to. */
  below: string;
}

const PLACES: Record<string, Place> = {
  overview: { show: Overview, below: "overview" },
  hosts: { show: Hosts, below: "hosts" },
  host: { show: Host, below: "hosts" },
  buckets: { show: BucketList, below: "buckets" },
  bucket: { show: Folder, below: "buckets" },
  object: { show: ObjectPage, below: "buckets" },
  settings: { show: Settings, below: "buckets" },
  users: { show: Users, below: "users" },
  user: { show: UserPage, below: "users" },
  requests: { show: Requests, below: "requests" },
};

/** The menu, and what somebody must be allowed to do for whom an entry is there. */
const MENU = [
  { page: "overview", words: "Overview", needs: "tenfour:GetCluster" },
  { page: "hosts", words: "Hosts", needs: "tenfour:GetCluster" },
  { page: "buckets", words: "Buckets" },
  { page: "users", words: "Users" },
  { page: "requests", words: "Requests", needs: "tenfour:GetAuditLog" },
];

export function App() {
  const signedIn = useStore(session);
  return signedIn ? <SignedIn key={signedIn.accessKey} /> : <SignIn />;
}

/** A page that was loaded anew does not know where S3 is, nor what time it is there. */
async function known(): Promise<Whoami> {
  if (!entrance.value) await enter();
  return whoami();
}

function SignedIn() {
  const me = useLoad(known, []);
  const now = useStore(route);
  if (!me.value) {
    return (
      <main class="alone">
        {me.error ? <Failure error={me.error} retry={me.reload} /> : <Waiting what="Signing in" />}
        {Boolean(me.error) && (
          <button type="button" onClick={() => signOut()}>
            Sign out
          </button>
        )}
      </main>
    );
  }
  return <Frame me={me.value} now={now} />;
}

function Frame({ me, now }: { me: Whoami; now: Route }) {
  const main = useRef<HTMLElement>(null);
  const entries = MENU.filter(({ needs }) => !needs || may(me, needs));
  const wanted = PLACES[now.page];
  const isOffered = entries.some(({ page }) => page === wanted?.below);
  const { show: Page, below } = (isOffered && wanted) || (PLACES.buckets as Place);
  const words = MENU.find(({ page }) => page === below)?.words ?? "";
  useEffect(() => {
    document.title = `${now.of.name ?? now.of.key ?? now.of.bucket ?? words} – tenfour`;
    window.scrollTo(0, 0);
  }, [now, words]);
  return (
    <>
      <button type="button" class="skip" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <header class="frame">
        <a class="brand" href={href("")}>
          <img src="icon.svg" alt="" width="22" height="22" />
          tenfour
        </a>
        <nav aria-label="Main">
          {entries.map(({ page, words: entry }) => (
            <a key={page} href={href(page)} aria-current={page === below ? "page" : undefined}>
              {entry}
            </a>
          ))}
        </nav>
        <Me me={me} />
      </header>
      <main ref={main} tabIndex={-1}>
        <Boundary key={JSON.stringify(now)}>
          <Page
            key={JSON.stringify([now.page, now.of.bucket, now.of.name, now.of.key, now.of.id])}
            of={now.of}
            me={me}
          />
        </Boundary>
      </main>
      <UploadList />
      <Said />
    </>
  );
}

/** Who is signed in. It closes when something else is clicked. */
function Me({ me }: { me: Whoami }) {
  const place = useRef<HTMLDetailsElement>(null);
  useEffect(() => {
    const close = (event: Event) => {
      const isElsewhere =
        event instanceof KeyboardEvent ? event.key === "Escape" : !place.current?.contains(event.target as Node);
      if (isElsewhere && place.current) place.current.open = false;
    };
    document.addEventListener("click", close);
    document.addEventListener("keydown", close);
    return () => {
      document.removeEventListener("click", close);
      document.removeEventListener("keydown", close);
    };
  }, []);
  return (
    <details class="me" ref={place}>
      <summary>{me.user}</summary>
      <div>
        <p class="quiet">{me.arn}</p>
        <Colours />
        <button type="button" onClick={() => signOut()}>
          Sign out
        </button>
      </div>
    </details>
  );
}
