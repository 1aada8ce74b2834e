// The layout that all pages share, and the mapping from routes to pages.
import type { ComponentType } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { getPermissions, getWhoami, type Whoami } from "../lib/admin.ts";
import type { EntityKind } from "../lib/iam.ts";
import { href, type Route, route } from "../lib/route.ts";
import { loadSignInInfo, session, signInInfo } from "../lib/session.ts";
import { useStore } from "../lib/store.ts";
import { signOut } from "../lib/tabs.ts";
import { ErrorBoundary } from "../ui/boundary.tsx";
import { ErrorNotice, Loading, Toast } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";
import { ThemeSelect } from "../ui/theme.tsx";
import { BucketList } from "./buckets.tsx";
import { FolderPage } from "./folder.tsx";
import { NodePage } from "./host.tsx";
import { NodeList } from "./hosts.tsx";
import { canManageOwnKeys, entityHref, Identities, listableKinds, listPageName } from "./identities.tsx";
import { Identity } from "./identity.tsx";
import { Jobs } from "./jobs.tsx";
import { EncryptionKeyList, EncryptionKeyPage } from "./keys.tsx";
import { ObjectPage } from "./object.tsx";
import { Overview } from "./overview.tsx";
import { isAllowed, type PageProps } from "./props.ts";
import { Requests } from "./requests.tsx";
import { Services } from "./services.tsx";
import { Settings } from "./settings/index.tsx";
import { SignIn } from "./sign-in.tsx";
import { UploadList } from "./upload-list.tsx";

interface PageEntry {
  component: ComponentType<PageProps>;
  /** The menu entry to highlight. */
  section: string;
}

const identityPages = (kind: EntityKind): Record<string, PageEntry> => ({
  [listPageName(kind)]: {
    component: ({ currentUser }) => <Identities kind={kind} currentUser={currentUser} />,
    section: "identities",
  },
  [kind.toLowerCase()]: {
    component: ({ currentUser, params }) => (
      <Identity entity={{ kind, name: params.name ?? "" }} currentUser={currentUser} />
    ),
    section: "identities",
  },
});

const PAGES: Record<string, PageEntry> = {
  overview: { component: Overview, section: "overview" },
  hosts: { component: NodeList, section: "hosts" },
  host: { component: NodePage, section: "hosts" },
  buckets: { component: BucketList, section: "buckets" },
  bucket: { component: FolderPage, section: "buckets" },
  object: { component: ObjectPage, section: "buckets" },
  settings: { component: Settings, section: "buckets" },
  services: { component: Services, section: "services" },
  jobs: { component: Jobs, section: "jobs" },
  ...identityPages("User"),
  ...identityPages("Group"),
  ...identityPages("Role"),
  keys: { component: EncryptionKeyList, section: "keys" },
  key: { component: EncryptionKeyPage, section: "keys" },
  requests: { component: Requests, section: "requests" },
};

/** The menu entries that the user may use. */
function menuFor(currentUser: Whoami): { section: string; label: string; link: string }[] {
  const menuEntry = (section: string, label: string, link = href(section)) => ({ section, label, link });
  const canViewCluster = isAllowed(currentUser, "tenfour:GetCluster");
  const [firstListableKind] = listableKinds(currentUser);
  return [
    canViewCluster && menuEntry("overview", "Overview"),
    canViewCluster && menuEntry("hosts", "Hosts"),
    canViewCluster && menuEntry("services", "Services"),
    canViewCluster && menuEntry("jobs", "Jobs"),
    menuEntry("buckets", "Buckets"),
    firstListableKind
      ? menuEntry("identities", "Identities", href(listPageName(firstListableKind)))
      : canManageOwnKeys(currentUser) &&
        menuEntry("identities", "My access keys", entityHref({ kind: "User", name: currentUser.user })),
    canViewCluster && menuEntry("keys", "Encryption"),
    isAllowed(currentUser, "tenfour:GetAuditLog") && menuEntry("requests", "Requests"),
  ].filter((item) => item !== false);
}

export function App() {
  const activeSession = useStore(session);
  return activeSession ? <SignedIn key={activeSession.accessKey} /> : <SignIn />;
}

/** Loads the user's identity and permissions. After a page reload, also refetches the S3 endpoint and clock offset. */
async function loadCurrentUser(): Promise<Whoami> {
  if (!signInInfo.value) await loadSignInInfo();
  const [currentUser, { actions }] = await Promise.all([getWhoami(), getPermissions({})]);
  return { ...currentUser, may: [...currentUser.may, ...actions] };
}

function SignedIn() {
  const userLoad = useLoad(loadCurrentUser, []);
  const currentRoute = useStore(route);
  if (!userLoad.value) {
    return (
      <main class="standalone">
        {userLoad.error ? (
          <ErrorNotice error={userLoad.error} retry={userLoad.reload} />
        ) : (
          <Loading label="Signing in" />
        )}
        {Boolean(userLoad.error) && (
          <button type="button" onClick={() => signOut()}>
            Sign out
          </button>
        )}
      </main>
    );
  }
  return <Layout currentUser={userLoad.value} currentRoute={currentRoute} />;
}

function Layout({ currentUser, currentRoute }: { currentUser: Whoami; currentRoute: Route }) {
  const mainRef = useRef<HTMLElement>(null);
  const menuEntries = menuFor(currentUser);
  const requestedPage = PAGES[currentRoute.page];
  const isVisible = menuEntries.some((entry) => entry.section === requestedPage?.section);
  const { component: Page, section } = (isVisible && requestedPage) || (PAGES.buckets as PageEntry);
  const label = menuEntries.find((entry) => entry.section === section)?.label ?? "";
  useEffect(() => {
    document.title = `${currentRoute.params.name ?? currentRoute.params.key ?? currentRoute.params.bucket ?? label} – tenfour`;
    window.scrollTo(0, 0);
  }, [currentRoute, label]);
  return (
    <>
      <button type="button" class="skip" onClick={() => mainRef.current?.focus()}>
        Skip to content
      </button>
      <header class="top-bar">
        <a class="brand" href={href("")}>
          <img src="icon.svg" alt="" width="22" height="22" />
          tenfour
        </a>
        <nav aria-label="Main">
          {menuEntries.map((entry) => (
            <a key={entry.section} href={entry.link} aria-current={entry.section === section ? "page" : undefined}>
              {entry.label}
            </a>
          ))}
        </nav>
        <UserMenu currentUser={currentUser} />
      </header>
      <main ref={mainRef} tabIndex={-1}>
        <ErrorBoundary key={JSON.stringify([currentRoute.page, { ...currentRoute.params, tab: undefined }])}>
          <Page params={currentRoute.params} currentUser={currentUser} />
        </ErrorBoundary>
      </main>
      <UploadList />
      <Toast />
    </>
  );
}

/** The user's drop-down menu. It closes on Escape or on a click outside it. */
function UserMenu({ currentUser }: { currentUser: Whoami }) {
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
      <summary>{currentUser.user}</summary>
      <div>
        <p class="muted">{currentUser.arn}</p>
        <ThemeSelect />
        <button type="button" onClick={() => signOut()}>
          Sign out
        </button>
      </div>
    </details>
  );
}
