//! `tenfour admin gateway`: gateways that never came back, and what they hold back.
//!
//! What is deleted keeps its space for as long as a gateway may read it, and one that vanished may still. Its lease is ended by the metadata
//! service after `gateway_out_after_ms`, or here at once. That is safe whatever became of it: if it lives, what it writes under that
//! lease is refused, and it takes another one.

use super::change;
use anyhow::{Result, bail};
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::table;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_report::cluster_status;
use tenfour_report::gateways::{GatewayLease, leases};
use tenfour_report::units::format_elapsed;

/// Subcommands of `tenfour admin gateway`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum GatewayCommand {
    /// List the gateways that the cluster knows, and when each was heard of.
    List {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
    /// Let go what a gateway holds back that will not come back under its name.
    Forget {
        /// Its name, as `list` shows it.
        name: String,
        /// Even if it was heard of a moment ago: requests that it serves now may fail.
        #[arg(long)]
        force: bool,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
}

pub(super) async fn run(command: GatewayCommand) -> Result<()> {
    let (GatewayCommand::List { which: cluster } | GatewayCommand::Forget { which: cluster, .. }) = &command;
    let metadata = connect(&cluster.section()?).await?;
    let status = cluster_status(&metadata).await?;
    let GatewayCommand::Forget { name, force, .. } = command else {
        let row = |lease: GatewayLease<'_>| {
            let last_heard = lease
                .silent
                .map_or("-".to_owned(), |silent| format!("{} ago", format_elapsed(silent.as_secs())));
            vec![lease.name.to_owned(), last_heard]
        };
        table::print(&["gateway", "last heard"], &leases(&status).map(row).collect::<Vec<_>>());
        return Ok(());
    };
    let matching: Vec<GatewayLease<'_>> = leases(&status).filter(|lease| lease.name == name).collect();
    if matching.is_empty() {
        bail!(
            "no gateway of the name {name:?} holds anything back; `tenfour admin gateway list` shows those that may"
        );
    }
    if !force && !matching.iter().all(GatewayLease::is_silent) {
        bail!("{name:?} was heard of a moment ago: stop it first, or say --force");
    }
    for lease in matching {
        change(&metadata, ClusterCommand::EndLease { lease: lease.id }).await?;
    }
    println!("{name:?} is forgotten: what was deleted since its last word is let go");
    Ok(())
}
