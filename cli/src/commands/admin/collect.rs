//! `tenfour admin collect`: garbage collection goes on after the metadata service was restored or set back.

use anyhow::{Result, bail};
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_metadata_client::api::cluster::{ClusterDone, StateMark};
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};

/// Subcommands of `tenfour admin collect`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum CollectCommand {
    /// Let the nodes collect garbage again after the metadata service was restored or set back: shards that it does not know are deleted
    /// from then on.
    Resume {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
}

/// Does it.
pub async fn run(command: CollectCommand) -> Result<()> {
    let CollectCommand::Resume { which: cluster } = command;
    let metadata = connect(&cluster.section()?).await?;
    let ClusterResponse::StateMark(known) = metadata.cluster_query(ClusterQuery::StateMark).await? else {
        bail!("the metadata service gave another answer than was asked for");
    };
    let state_mark = StateMark { mark: rand::random(), adopts_all: true };
    let found = ClusterCommand::SetStateMark { replaces: known.map(|known| known.mark), state_mark };
    match metadata.cluster(found).await? {
        Ok(ClusterDone::StateMark(now)) if now == state_mark => {
            println!(
                "the nodes take the metadata service as it is now for their own, and collect garbage again"
            );
            Ok(())
        }
        Ok(_) => bail!("somebody else changed it at the same time: look at `tenfour status`, and try again"),
        Err(error) => bail!("refused: {error}"),
    }
}
