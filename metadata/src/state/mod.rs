//! The state machine: what commands do to the tables, and what queries read in them.
//!
//! Pure: no clock, no chance, no I/O but through the table. The same commands in the same order give the same rows, byte for
//! byte, on every replica. A command either happens wholly or is refused and leaves nothing but its recorded reply; a
//! [`TableError`](crate::table::TableError) means that the store is broken, and whatever the overlay holds must be thrown away.

mod cluster;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod index;
mod keys;
mod rows;
#[cfg(test)]
mod tests;

pub use cluster::{
    ClusterOverview, apply_cluster, backup_series, backups, cluster_config, cluster_config_after,
    cluster_level, cluster_map, config_page, config_slots, config_updates, last_backup_before_restore,
    locations, pending_fences, prepare_restored_state, query_cluster, rebalance_rate, removed_ids,
    restore_series, resume_fences, splits, was_removed,
};
pub use index::{
    apply_index, group_of_tables, init_index, is_leaving_counted, is_stripe_index_complete, is_trimmed,
    is_usage_counted, last_fence, may_hold_stripes_of, object_count, query_index, relocate, split_at,
    split_off, was_decided,
};
#[cfg(any(test, feature = "fuzzing"))]
pub use index::{is_stripe_index_consistent, is_usage_consistent};
