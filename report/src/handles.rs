//! Reports the objects that RDMA clients hold open, by gateway and user. An open handle *pins* its
//! object: the data stays readable even if the object is deleted or overwritten.

use crate::units::ByteSize;
use serde_json::{Value, json};
use tenfour_metadata_client::api::cluster::ClusterStatus;

/// Formats the lines of `tenfour status` about open objects. The result is empty if no object is
/// open.
pub fn to_text(status: &ClusterStatus) -> Vec<String> {
    let mut lines = Vec::new();
    for (gateway_name, usage) in &status.handles {
        lines.push(format!(
            "open objects on {gateway_name:?}: {} handles pin {} of data; {} (limit {}) held in memory \
             for one-sided RDMA reads",
            usage.handles,
            ByteSize(usage.pinned_bytes),
            ByteSize(usage.loaded_bytes),
            ByteSize(usage.loaded_bytes_max)
        ));
        lines.extend(usage.top_users.iter().map(|user_usage| {
            format!(
                "  user {:?}: {} of {} handles, {} of {} pinned",
                user_usage.user,
                user_usage.handles,
                usage.handles_per_user_max,
                ByteSize(user_usage.pinned_bytes),
                ByteSize(usage.pinned_bytes_per_user_max)
            )
        }));
    }
    lines
}

pub fn as_json(status: &ClusterStatus) -> Value {
    json!(status.handles)
}
