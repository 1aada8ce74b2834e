//! `tenfour admin collect`: resumes garbage collection after the metadata was restored or rolled
//! back.

use crate::commands::session::{Session, outln};
use anyhow::{Result, bail};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, StateMark};
use tenfour_metadata_client::api::queries;

/// Subcommands of `tenfour admin collect`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum CollectCommand {
    /// Resume garbage collection, which stops when the metadata is restored or rolled back. The
    /// nodes then delete every shard that the current metadata does not reference.
    Resume,
}

pub async fn run(session: &Session, command: CollectCommand) -> Result<()> {
    let CollectCommand::Resume = command;
    let metadata = session.metadata().await?;
    let previous_state_mark = metadata.cluster_query(queries::StateMark).await?;
    let new_state_mark = StateMark {
        id: rand::random(),
        adopts_all_shards: true,
    };
    let set_mark_command = ClusterCommand::SetStateMark {
        expected_mark_id: previous_state_mark.map(|previous| previous.id),
        state_mark: new_state_mark,
    };
    match metadata.cluster_command(set_mark_command).await? {
        Ok(ClusterSuccess::StateMark(current_mark)) if current_mark == new_state_mark => {
            outln!(
                session,
                "the nodes will now treat the current metadata as authoritative and resume garbage \
                 collection"
            );
            Ok(())
        }
        Ok(_) => bail!(
            "failed to resume garbage collection: another command changed the metadata at the same time; check `tenfour status`, and try again"
        ),
        Err(error) => bail!("failed to resume garbage collection: {error}"),
    }
}
