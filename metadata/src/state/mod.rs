//! The metadata state machine: applies commands to the tables and executes queries on them.
//!
//! The state machine is deterministic: it uses no clock, no randomness, and no I/O except through
//! the tables. The same commands in the same order produce byte-identical rows on every replica.
//!
//! Commands are atomic. A rejected command changes nothing, although its reply may be stored for
//! retries. A [`TableError`](crate::table::TableError) means that the storage has failed. The
//! caller must then discard all uncommitted changes.

mod cluster;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod index;
mod keys;
mod rows;
#[cfg(test)]
mod tests;

pub use cluster::{
    ClusterOverview, HostRegistry, apply_cluster_command, cluster_config, cluster_config_from_base,
    cluster_level, cluster_map, cluster_overview, config_page, config_updates, key_slots_batch,
    last_backup_before_restore, load_backup_catalog, load_backup_series, load_claim_serials,
    load_job_settings, load_locations, load_node_claim, load_rebalance_rate, load_split_status,
    pending_fences, prepare_restored_state, removed_ids, reset_series_after_restore,
    resume_fence_forwarding, was_any_id_removed,
};
pub use index::{
    CachePurge, LostData, LostId, Relocation, apply_object_group_command, convert_to_child_tables,
    find_lost_data, init_object_group_tables, is_cache_trim_due, is_leaving_usage_counted,
    is_stripe_index_complete, is_trimmed, is_usage_backfill_complete, load_group_id,
    load_last_fence_number, may_hold_stripes_of, object_count, object_row_key, query_object_group,
    relocate_version, replace_overrides, split_log_index, was_garbage_before_backup,
};
#[cfg(any(test, feature = "fuzzing"))]
pub use index::{is_stripe_index_consistent, is_usage_consistent};
