// The props of each tab of a bucket's settings.
import type { Whoami } from "../../lib/admin.ts";
import type { Can } from "../../ui/load.ts";

export interface SettingProps {
  bucket: string;
  me: Whoami;
  can: Can;
  /** The ARNs that notification rules may name. */
  eventTargets: string[];
}
