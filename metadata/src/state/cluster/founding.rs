//! The mark by which nodes recognise this state of the metadata service ([`Founding`]).
//!
//! Invariant: a mark is replaced only by whoever names it, so of several that come together one is taken, and all are told which.

use super::Cluster;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterReply, Founding};

pub(super) fn load(table: &dyn Table) -> Result<Option<Founding>, TableError> {
    rows::get(table, Space::State, &keys::state(tag::FOUNDING))
}

/// Gives the mark, unless another one than the one that it replaces is there.
pub(super) fn found(
    cluster: &mut Cluster<'_>,
    replaces: Option<u128>,
    founding: Founding,
) -> Result<ClusterReply, TableError> {
    let known = load(cluster.table)?;
    if let Some(known) = known.filter(|known| Some(known.mark) != replaces) {
        return Ok(Ok(ClusterDone::Founding(known)));
    }
    rows::put(cluster.table, Space::State, keys::state(tag::FOUNDING), &founding)?;
    Ok(Ok(ClusterDone::Founding(founding)))
}
