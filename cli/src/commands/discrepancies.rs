//! Prints the versions that differ between this cluster and another store.

use super::session::{Session, outln};
use tenfour_access::directory::escape_unprintable;
use tenfour_remote::import::verify::VersionDiscrepancy;

pub(super) fn print_discrepancies(session: &Session, discrepancies: &[VersionDiscrepancy]) {
    for VersionDiscrepancy {
        key,
        version_id,
        reason,
    } in discrepancies
    {
        outln!(
            session,
            "{} (version {version_id}): {reason}",
            escape_unprintable(key)
        );
    }
}
