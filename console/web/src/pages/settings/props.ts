// The props of each tab of a bucket's settings.
import type { Whoami } from "../../lib/admin.ts";
import type { PermissionCheck } from "../../ui/load.ts";

export interface SettingProps {
  bucket: string;
  currentUser: Whoami;
  can: PermissionCheck;
  /** The ARNs that notification rules may name. */
  eventTargets: string[];
}
