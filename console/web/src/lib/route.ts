// Client-side routing, by the URL's fragment.
import { Store } from "./store.ts";

export interface Route {
  page: string;
  /** The page's parameters, such as the bucket and the key. Untrusted input: never render it as markup. */
  params: Record<string, string>;
}

export function parseRoute(hash: string): Route {
  const [page = "", query = ""] = hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  return { page: page || "overview", params: Object.fromEntries(new URLSearchParams(query)) };
}

export function href(page: string, params: Record<string, string | undefined> = {}): string {
  const entries = Object.entries(params).filter((pair): pair is [string, string] => Boolean(pair[1]));
  return `#/${page}${entries.length ? `?${new URLSearchParams(entries)}` : ""}`;
}

export const route = new Store<Route>({ page: "overview", params: {} });

export function navigate(page: string, params: Record<string, string | undefined> = {}): void {
  location.hash = href(page, params);
}

export function startRouter(): void {
  const update = () => {
    route.value = parseRoute(location.hash);
  };
  window.addEventListener("hashchange", update);
  update();
}
