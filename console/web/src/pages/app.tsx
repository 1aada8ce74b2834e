// The layout around all pages, and the choice of page by route.
import type { ComponentType } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { getWhoami, type Whoami } from "../lib/admin.ts";
import { href, type Route, route } from "../lib/route.ts";
import { loadSignInInfo, session, signInInfo } from "../lib/session.ts";
import { useStore } from "../lib/store.ts";
import { signOut } from "../lib/tabs.ts";
import { ErrorBoundary } from "../ui/boundary.tsx";
import { ErrorNotice, Loading, Toast } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";
import { ThemeSelect } from "../ui/theme.tsx";
import { BucketList } from "./buckets.tsx";
import { Folder } from "./folder.tsx";
import { Host } from "./host.tsx";
import { Hosts } from "./hosts.tsx";
import { ObjectPage } from "./object.tsx";
import { Overview } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { Requests } from "./requests.tsx";
import { Settings } from "./settings.tsx";
import { SignIn } from "./sign-in.tsx";
import { UploadList } from "./upload-list.tsx";
import { UserPage } from "./user.tsx";
import { Users } from "./users.tsx";

interface PageEntry {
  component: ComponentType<PageProps>;
  /** The menu entry to highlight. */
  section: string;
}

const PAGES: Record<string, PageEntry> = {
  overview: { component: Overview, section: "overview" },
  hosts: { component: Hosts, section: "hosts" },
  host: { component: Host, section: "hosts" },
  buckets: { component: BucketList, section: "buckets" },
  bucket: { component: Folder, section: "buckets" },
  object: { component: ObjectPage, section: "buckets" },
  settings: { component: Settings, section: "buckets" },
  users: { component: Users, section: "users" },
  user: { component: UserPage, section: "users" },
  requests: { component: Requests, section: "requests" },
};

/** An entry is shown only to users who have its `permission`. */
const MENU = [
  { page: "overview", label: "Overview", permission: "tenfour:GetCluster" },
  { page: "hosts", label: "Hosts", permission: "tenfour:GetCluster" },
  { page: "buckets", label: "Buckets" },
  { page: "users", label: "Users" },
  { page: "requests", label: "Requests", permission: "tenfour:GetAuditLog" },
];

export function App() {
  const signedIn = useStore(session);
  return signedIn ? <SignedIn key={signedIn.accessKey} /> : <SignIn />;
}

/** After a reload, the S3 endpoint and the clock offset have to be fetched again. */
async function loadIdentity(): Promise<Whoami> {
  if (!signInInfo.value) await loadSignInInfo();
  return getWhoami();
}

function SignedIn() {
  const me = useLoad(loadIdentity, []);
  const currentRoute = useStore(route);
  if (!me.value) {
    return (
      <main class="standalone">
        {me.error ? <ErrorNotice error={me.error} retry={me.reload} /> : <Loading what="Signing in" />}
        {Boolean(me.error) && (
          <button type="button" onClick={() => signOut()}>
            Sign out
          </button>
        )}
      </main>
    );
  }
  return <Layout me={me.value} currentRoute={currentRoute} />;
}

function Layout({ me, currentRoute }: { me: Whoami; currentRoute: Route }) {
  const main = useRef<HTMLElement>(null);
  const entries = MENU.filter(({ permission }) => !permission || isAllowed(me, permission));
  const requested = PAGES[currentRoute.page];
  const isVisible = entries.some(({ page }) => page === requested?.section);
  const { component: Page, section } = (isVisible && requested) || (PAGES.buckets as PageEntry);
  const label = MENU.find(({ page }) => page === section)?.label ?? "";
  useEffect(() => {
    document.title = `${currentRoute.params.name ?? currentRoute.params.key ?? currentRoute.params.bucket ?? label} – tenfour`;
    window.scrollTo(0, 0);
  }, [currentRoute, label]);
  return (
    <>
      <button type="button" class="skip" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <header class="top-bar">
        <a class="brand" href={href("")}>
          <img src="icon.svg" alt="" width="22" height="22" />
          tenfour
        </a>
        <nav aria-label="Main">
          {entries.map(({ page, label: entry }) => (
            <a key={page} href={href(page)} aria-current={page === section ? "page" : undefined}>
              {entry}
            </a>
          ))}
        </nav>
        <UserMenu me={me} />
      </header>
      <main ref={main} tabIndex={-1}>
        <ErrorBoundary key={JSON.stringify(currentRoute)}>
          <Page
            key={JSON.stringify([
              currentRoute.page,
              currentRoute.params.bucket,
              currentRoute.params.name,
              currentRoute.params.key,
              currentRoute.params.id,
            ])}
            params={currentRoute.params}
            me={me}
          />
        </ErrorBoundary>
      </main>
      <UploadList />
      <Toast />
    </>
  );
}

/** Closes on Escape or on a click elsewhere. */
function UserMenu({ me }: { me: Whoami }) {
  const ref = useRef<HTMLDetailsElement>(null);
  useEffect(() => {
    const close = (event: Event) => {
      const shouldClose =
        event instanceof KeyboardEvent ? event.key === "Escape" : !ref.current?.contains(event.target as Node);
      if (shouldClose && ref.current) ref.current.open = false;
    };
    document.addEventListener("click", close);
    document.addEventListener("keydown", close);
    return () => {
      document.removeEventListener("click", close);
      document.removeEventListener("keydown", close);
    };
  }, []);
  return (
    <details class="user-menu" ref={ref}>
      <summary>{me.user}</summary>
      <div>
        <p class="muted">{me.arn}</p>
        <ThemeSelect />
        <button type="button" onClick={() => signOut()}>
          Sign out
        </button>
      </div>
    </details>
  );
}
