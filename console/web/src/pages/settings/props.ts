// The props of each tab of a bucket's settings.
import type { Whoami } from "../../lib/admin.ts";
import type { PermissionCheck } from "../../ui/load.ts";

export interface SettingProps {
  bucket: string;
  currentUser: Whoami;
  can: PermissionCheck;
  /** The ARNs of the targets that notification rules can send events to. */
  eventTargets: string[];
}
