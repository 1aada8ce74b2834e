//! Background tasks that the leaders of the metadata Raft groups run: failure detection, balancing
//! of shards across disks, forwarding of cluster configuration changes (fences) to the other
//! groups, backfills of derived data, the cluster clock, and completion of interrupted membership
//! changes.

pub(super) mod backfill;
pub(super) mod balancer;
pub(super) mod detector;
pub(super) mod fences;
pub(super) mod joint_consensus;
pub(super) mod time;
