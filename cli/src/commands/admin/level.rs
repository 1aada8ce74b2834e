//! `tenfour admin level`: shows or raises the cluster's feature level, and lists the processes that
//! an upgrade is waiting for.
//!
//! The feature level determines which features are enabled. It can rise only to a level that every
//! running process supports.

use crate::commands::session::{Session, outln};
use anyhow::Result;
use serde_json::json;
use tenfour_report::level::to_text;

/// Options of `tenfour admin level`.
#[derive(clap::Args, Clone, Debug)]
pub struct LevelArguments {
    /// Raise the feature level now, to the highest level that all processes support. Without this
    /// flag, the level rises automatically one minute after the last process of an older version
    /// has stopped.
    #[arg(long)]
    raise: bool,
}

pub async fn run(session: &Session, arguments: LevelArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    if arguments.raise {
        let level = metadata.raise_level().await?;
        outln!(session, "the cluster is at level {level}");
        session.set_result(json!({ "level": level }));
        return Ok(());
    }
    let level_status = metadata.refresh_level().await?;
    outln!(session, "the cluster is at {}", to_text(&level_status));
    let lagging_processes: Vec<_> = level_status
        .lagging_processes
        .iter()
        .map(ToString::to_string)
        .collect();
    session.set_result(json!({ "level": level_status.level, "supported": level_status.max_supported, "waiting_for": lagging_processes }));
    if level_status.level < level_status.max_supported && level_status.lagging_processes.is_empty()
    {
        outln!(
            session,
            "all processes support level {}; the level will be raised within a minute, or \
             immediately with --raise",
            level_status.max_supported
        );
    }
    level_status
        .lagging_processes
        .iter()
        .for_each(|process| outln!(session, "  waiting for: {process}"));
    Ok(())
}
