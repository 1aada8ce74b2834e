//! Default values of configuration options. For an option's meaning and unit, see the field in a
//! sibling module that uses its default.

use std::time::Duration;
use tenfour_node::config::{SCRUB_BYTES_PER_SECOND_DEFAULT, SCRUB_CYCLE_DEFAULT};
use tenfour_report::units::{ByteSize, Period};

pub(crate) fn rack() -> String {
    "rack-1".to_owned()
}
pub(crate) fn staging() -> ByteSize {
    ByteSize(tenfour_node::config::STAGING_BYTES_DEFAULT as u64)
}
pub(crate) fn token_memory() -> ByteSize {
    ByteSize::from_mib(64)
}
/// Default size of the segment files in which a node stores shards.
pub fn segment() -> ByteSize {
    ByteSize(tenfour_node::config::SEGMENT_BYTES_DEFAULT.into())
}
pub(crate) fn repair_memory() -> ByteSize {
    ByteSize(tenfour_node::config::REPAIR_BYTES_DEFAULT as u64)
}
pub(crate) fn repair_bandwidth() -> ByteSize {
    ByteSize(tenfour_node::config::REPAIR_BYTES_PER_SECOND_DEFAULT)
}
pub(crate) fn compact_bandwidth() -> ByteSize {
    ByteSize(tenfour_node::config::COMPACTION_BYTES_PER_SECOND_DEFAULT)
}
pub(crate) fn collect_rate() -> u64 {
    tenfour_node::config::GC_COPIES_PER_SECOND_DEFAULT
}
pub(crate) fn scrub_cycle() -> u64 {
    SCRUB_CYCLE_DEFAULT.as_secs() / 3600
}
pub(crate) fn scrub_bandwidth() -> ByteSize {
    ByteSize(SCRUB_BYTES_PER_SECOND_DEFAULT)
}
pub(crate) fn rebalance_bandwidth() -> ByteSize {
    ByteSize(tenfour_node::config::REBALANCE_BYTES_PER_SECOND_DEFAULT)
}
pub(crate) fn out_after() -> u64 {
    tenfour_types::limits::NODE_OUT_AFTER_MS
}
pub(crate) fn gateway_out_after() -> u64 {
    tenfour_types::limits::GATEWAY_OUT_AFTER_MS
}
pub(crate) fn drain() -> Period {
    Period(Duration::from_secs(5))
}
pub(crate) fn backup_every() -> Period {
    Period::default()
}
pub(crate) fn backups_kept() -> Period {
    Period(Duration::from_hours(24))
}
/// Default length of a day in lifecycle rules.
pub fn lifecycle_day() -> Period {
    Period(Duration::from_hours(24))
}
pub(crate) fn index_groups() -> u16 {
    2
}
pub(crate) fn log_archive() -> ByteSize {
    ByteSize(tenfour_metadata::LOG_ARCHIVE_BYTES_DEFAULT)
}
pub(crate) fn down_after() -> u64 {
    tenfour_types::limits::NODE_DOWN_AFTER_MS
}
pub(crate) fn connections() -> usize {
    tenfour_s3::DEFAULT_MAX_CONNECTIONS
}
pub(crate) fn region() -> String {
    "us-east-1".to_owned()
}
pub(crate) fn fabric() -> String {
    "auto".to_owned()
}
pub(crate) fn pool() -> ByteSize {
    ByteSize(tenfour_gateway::POOL_BYTES_DEFAULT as u64)
}
pub(crate) fn rdma_memory() -> ByteSize {
    ByteSize(tenfour_api_rdma::CLIENT_MEMORY_BYTES_DEFAULT as u64)
}
/// Default size of a gateway's read cache.
pub fn cache() -> ByteSize {
    ByteSize(tenfour_gateway::CACHE_BYTES_DEFAULT as u64)
}
pub(crate) fn codec() -> String {
    "auto".to_owned()
}
pub(crate) fn etag() -> String {
    "md5".to_owned()
}
/// Default value of the `sigv2` option, which selects the requests that may be signed with SigV2.
pub fn sigv2() -> String {
    "presigned".to_owned()
}
pub(crate) fn audit_rotate_size() -> ByteSize {
    ByteSize::from_mib(100)
}
pub(crate) fn audit_keep() -> u32 {
    10
}
pub(crate) fn audit_on_failure() -> String {
    "drop".to_owned()
}
pub(crate) fn kms_timeout() -> Period {
    Period(Duration::from_secs(5))
}
pub(crate) fn kms_cache() -> Period {
    Period(Duration::from_mins(5))
}
pub(crate) fn bucket_logs_every() -> Period {
    Period(tenfour_ops::audit::buckets::DELIVERY_INTERVAL)
}
