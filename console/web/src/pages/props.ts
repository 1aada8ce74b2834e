// The props that the router passes to every page.
import type { Whoami } from "../lib/admin.ts";

export interface PageProps {
  of: Record<string, string>;
  me: Whoami;
}

export const may = (me: Whoami, action: string): boolean => me.root || me.may.includes(action);
