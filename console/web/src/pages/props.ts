// The props that the router passes to every page.
import type { Whoami } from "../lib/admin.ts";

export interface PageProps {
  params: Record<string, string>;
  me: Whoami;
}

export const isAllowed = (me: Whoami, action: string): boolean => me.root || me.may.includes(action);
