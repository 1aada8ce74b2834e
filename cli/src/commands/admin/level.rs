//! `tenfour admin level`: shows or raises the cluster's feature level, and lists the processes that
//! an upgrade is waiting for.

use anyhow::Result;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_report::level::to_text;

/// Options of `tenfour admin level`.
#[derive(clap::Args, Clone, Debug)]
pub struct LevelArguments {
    #[command(flatten)]
    which: ClusterArguments,
    /// Raise the cluster now to the highest level that all processes support, instead of a minute
    /// after the last old process stops.
    #[arg(long)]
    raise: bool,
}

pub async fn run(arguments: LevelArguments) -> Result<()> {
    let metadata = connect(&arguments.which.load_cluster_section()?).await?;
    if arguments.raise {
        println!("the cluster is at level {}", metadata.raise_level().await?);
        return Ok(());
    }
    let level_status = metadata.refresh_level().await?;
    println!("the cluster is at {}", to_text(&level_status));
    if level_status.level < level_status.max_supported && level_status.lagging_processes.is_empty()
    {
        println!(
            "all processes support level {}; the level will be raised within a minute, or \
             immediately with --raise",
            level_status.max_supported
        );
    }
    level_status
        .lagging_processes
        .iter()
        .for_each(|process| println!("  waiting for: {process}"));
    Ok(())
}
