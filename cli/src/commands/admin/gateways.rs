//! `tenfour admin gateway`: lists gateways, and ends the leases of gateways that are permanently
//! gone.
//!
//! Each gateway holds a lease from the metadata service. While the lease exists, garbage collection
//! keeps any deleted data that the gateway might still be reading, even if the gateway is
//! unresponsive. The metadata service ends an unresponsive gateway's lease after
//! `gateway_out_after_ms`. The `forget` subcommand ends the lease immediately.
//!
//! Ending a lease is safe even if the gateway is alive. Its writes under the old lease are
//! rejected, and it acquires a new lease.

use super::commit_cluster_command;
use crate::commands::session::{Session, outln};
use anyhow::{Result, bail};
use serde_json::json;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_report::fetch_cluster_status;
use tenfour_report::gateways::{GatewayLease, gateway_leases};
use tenfour_report::units::format_elapsed;

/// Subcommands of `tenfour admin gateway`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum GatewayCommand {
    /// List the registered gateways, their state, and the time since each one's last heartbeat.
    List,
    /// End the lease of a gateway that will not restart under the same name. A gateway's lease
    /// keeps garbage collection from reclaiming deleted data that the gateway might still be
    /// reading.
    Forget {
        /// Gateway name, as shown by `list`.
        name: String,
        /// Proceed even if the gateway sent a heartbeat recently. Requests in progress on that
        /// gateway may fail.
        #[arg(long)]
        force: bool,
    },
}

fn state_label(lease: &GatewayLease<'_>) -> &'static str {
    match lease.heartbeat_age {
        None => "unknown",
        Some(_) if lease.is_silent() => "DOWN",
        Some(_) => "up",
    }
}

pub(super) async fn run(session: &Session, command: GatewayCommand) -> Result<()> {
    let metadata = session.metadata().await?;
    let status = fetch_cluster_status(&metadata).await?;
    let GatewayCommand::Forget { name, force } = command else {
        let lease_to_json = |lease: GatewayLease<'_>| {
            let heartbeat_age_ms = lease
                .heartbeat_age
                .map(|elapsed| elapsed.as_millis() as u64);
            json!({
                "name": lease.gateway_name, "state": state_label(&lease), "silent_ms": heartbeat_age_ms, "responding": !lease.is_silent(),
            })
        };
        session.set_result(gateway_leases(&status).map(lease_to_json).collect());
        let format_row = |lease: GatewayLease<'_>| {
            let last_heartbeat_text = lease.heartbeat_age.map_or("-".to_owned(), |heartbeat_age| {
                format!("{} ago", format_elapsed(heartbeat_age.as_secs()))
            });
            vec![
                lease.gateway_name.to_owned(),
                last_heartbeat_text,
                state_label(&lease).to_owned(),
            ]
        };
        session.print_table(
            &["gateway", "last heard", "state"],
            &gateway_leases(&status).map(format_row).collect::<Vec<_>>(),
        );
        return Ok(());
    };
    let matching_leases: Vec<GatewayLease<'_>> = gateway_leases(&status)
        .filter(|lease| lease.gateway_name == name)
        .collect();
    if matching_leases.is_empty() {
        bail!(
            "no gateway named {name:?} is registered with the cluster; see `tenfour admin gateway \
             list`"
        );
    }
    if !force && !matching_leases.iter().all(GatewayLease::is_silent) {
        bail!("gateway {name:?} sent a heartbeat recently; stop it first, or use --force");
    }
    for lease in matching_leases {
        commit_cluster_command(&metadata, ClusterCommand::EndLease { lease: lease.id }).await?;
    }
    outln!(
        session,
        "ended the lease of gateway {name:?}; the space of objects deleted since its last \
         heartbeat can now be reclaimed"
    );
    Ok(())
}
