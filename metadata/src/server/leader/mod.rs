//! Background tasks of group leaders: failure detection, balancing of shards across disks,
//! forwarding of group 0's changes (fences) to the other groups, backfills, cluster time, and
//! completion of interrupted membership changes.

pub(super) mod backfill;
pub(super) mod balancer;
pub(super) mod detector;
pub(super) mod fences;
pub(super) mod joint_consensus;
pub(super) mod time;
