// The props that the router passes to every page.
import type { Whoami } from "../lib/admin.ts";

export interface PageProps {
  params: Record<string, string>;
  currentUser: Whoami;
}

export const isAllowed = (currentUser: Whoami, action: string): boolean =>
  currentUser.root || currentUser.may.includes(action);
