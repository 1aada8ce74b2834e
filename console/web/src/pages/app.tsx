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
import { Folder } from "./folder.tsx";
import { Host } from "./host.tsx";
import { Hosts } from "./hosts.tsx";
import { entityHref, Identities, listableKinds, listPage, managesOwnKeys } from "./identities.tsx";
import { Identity } from "./identity.tsx";
import { KeyPage, Keys } from "./keys.tsx";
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
  [listPage(kind)]: { component: ({ me }) => <Identities kind={kind} me={me} />, section: "identities" },
  [kind.toLowerCase()]: {
    component: ({ me, params }) => <Identity entity={{ kind, name: params.name ?? "" }} me={me} />,
    section: "identities",
  },
});

const PAGES: Record<string, PageEntry> = {
  overview: { component: Overview, section: "overview" },
  hosts: { component: Hosts, section: "hosts" },
  host: { component: Host, section: "hosts" },
  buckets: { component: BucketList, section: "buckets" },
  bucket: { component: Folder, section: "buckets" },
  object: { component: ObjectPage, section: "buckets" },
  settings: { component: Settings, section: "buckets" },
  services: { component: Services, section: "services" },
  ...identityPages("User"),
  ...identityPages("Group"),
  ...identityPages("Role"),
  keys: { component: Keys, section: "keys" },
  key: { component: KeyPage, section: "keys" },
  requests: { component: Requests, section: "requests" },
};

/** The menu entries that the user may use. */
function menuFor(me: Whoami): { section: string; label: string; link: string }[] {
  const entry = (section: string, label: string, link = href(section)) => ({ section, label, link });
  const canViewCluster = isAllowed(me, "tenfour:GetCluster");
  const [kind] = listableKinds(me);
  return [
    canViewCluster && entry("overview", "Overview"),
    canViewCluster && entry("hosts", "Hosts"),
    canViewCluster && entry("services", "Services"),
    entry("buckets", "Buckets"),
    kind
      ? entry("identities", "Identities", href(listPage(kind)))
      : managesOwnKeys(me) && entry("identities", "My access keys", entityHref({ kind: "User", name: me.user })),
    canViewCluster && entry("keys", "Encryption"),
    isAllowed(me, "tenfour:GetAuditLog") && entry("requests", "Requests"),
  ].filter((item) => item !== false);
}

export function App() {
  const signedIn = useStore(session);
  return signedIn ? <SignedIn key={signedIn.accessKey} /> : <SignIn />;
}

/** Loads the user's identity and permissions. After a page reload, also refetches the S3 endpoint and clock offset. */
async function loadIdentity(): Promise<Whoami> {
  if (!signInInfo.value) await loadSignInInfo();
  const [me, { actions }] = await Promise.all([getWhoami(), getPermissions({})]);
  return { ...me, may: [...me.may, ...actions] };
}

function SignedIn() {
  const me = useLoad(loadIdentity, []);
  const currentRoute = useStore(route);
  if (!me.value) {
    return (
      <main class="standalone">
        {me.error ? <ErrorNotice error={me.error} retry={me.reload} /> : <Loading label="Signing in" />}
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
  const entries = menuFor(me);
  const requestedPage = PAGES[currentRoute.page];
  const isVisible = entries.some((entry) => entry.section === requestedPage?.section);
  const { component: Page, section } = (isVisible && requestedPage) || (PAGES.buckets as PageEntry);
  const label = entries.find((entry) => entry.section === section)?.label ?? "";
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
          {entries.map((entry) => (
            <a key={entry.section} href={entry.link} aria-current={entry.section === section ? "page" : undefined}>
              {entry.label}
            </a>
          ))}
        </nav>
        <UserMenu me={me} />
      </header>
      <main ref={main} tabIndex={-1}>
        <ErrorBoundary key={JSON.stringify([currentRoute.page, { ...currentRoute.params, tab: undefined }])}>
          <Page params={currentRoute.params} me={me} />
        </ErrorBoundary>
      </main>
      <UploadList />
      <Toast />
    </>
  );
}

/** The user's drop-down menu. It closes on Escape or on a click outside it. */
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
