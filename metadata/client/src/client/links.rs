//! Reports a process's broken links to the metadata service.

use super::{Metadata, MetadataError};
use crate::api::links::{LinkReport, Reporter};
use crate::api::queries;
use crate::net::Link;
use std::collections::BTreeSet;

impl Metadata {
    /// Returns the ids of the replicas that have stopped responding to this process.
    pub fn unreachable_replicas(&self) -> BTreeSet<u64> {
        let mut suspect_links = self.inner.router.links();
        suspect_links.retain(Link::check_suspect);
        let is_suspect = |address| suspect_links.iter().any(|link| link.address() == address);
        let members = self.inner.replica_set_sender.borrow().addresses.clone();
        let suspect_members = members.iter().filter(|(_, address)| is_suspect(*address));
        suspect_members.map(|(id, _)| *id).collect()
    }

    /// Sends a report. Returns how many milliseconds its clock is ahead of the cluster's, if known.
    pub async fn report_links(
        &self,
        reporter: Reporter,
        report: LinkReport,
    ) -> Result<Option<i64>, MetadataError> {
        let query = queries::ReportLinks { reporter, report };
        self.cluster_query(query).await
    }
}
