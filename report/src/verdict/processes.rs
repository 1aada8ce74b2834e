//! Health checks of the links and clocks of processes, and of the gateways.

use super::{Finding, warnings};
use crate::gateways::{GatewayLease, gateway_leases};
use crate::links::{describe_broken_links, describe_wrong_clocks};
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::links::LinkStatus;

pub(super) fn check_links(links: &LinkStatus) -> Vec<Finding> {
    let lines = describe_broken_links(links).into_iter();
    warnings(lines.map(|line| format!("{line}: check firewalls, routes and MTUs")))
}

pub(super) fn check_clocks(links: &LinkStatus) -> Vec<Finding> {
    let lines = describe_wrong_clocks(links).into_iter();
    warnings(lines.map(|line| format!("{line}: correct the host's time")))
}

pub(super) fn describe_silent_gateway_count(status: &ClusterStatus) -> Option<String> {
    let gateway_count = gateway_leases(status).count();
    let silent_count = gateway_leases(status)
        .filter(GatewayLease::is_silent)
        .count();
    (silent_count > 0)
        .then(|| format!("{silent_count} of {gateway_count} gateways are not responding"))
}
