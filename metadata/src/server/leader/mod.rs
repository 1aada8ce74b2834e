//! What the leader of a group does unasked: it judges who is there, moves slots, carries fences into the index groups, has the stripe table
//! listed, says what time it is, and completes changes of voters that were cut off.

pub(super) mod backfill;
pub(super) mod balancer;
pub(super) mod detector;
pub(super) mod fences;
pub(super) mod joint_consensus;
pub(super) mod time;
