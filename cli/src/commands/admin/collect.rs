//! `tenfour admin collect`: garbage collection goes on after the metadata service was restored or set back.

use anyhow::{Result, bail};
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_metadata_client::api::cluster::{ClusterDone, Founding};
use tenfour_metadata_client::api::{ClusterAnswer, ClusterCommand, ClusterQuery};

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
    let CollectCommand::Resume { which } = command;
    let metadata = connect(&which.section()?).await?;
    let ClusterAnswer::Founding(known) = metadata.cluster_query(ClusterQuery::Founding).await? else {
        bail!("the metadata service gave another answer than was asked for");
    };
    let founding = Founding { mark: rand::random(), adopts_all: true };
    let found = ClusterCommand::Found { replaces: known.map(|known| known.mark), founding };
    match metadata.cluster(found).await? {
        Ok(ClusterDone::Founding(now)) if now == founding => {
            println!(
                "the nodes take the metadata service as it is now for their own, and collect garbage again"
            );
            Ok(())
        }
        Ok(_) => bail!("somebody else changed it at the same time: look at `tenfour status`, and try again"),
        Err(refusal) => bail!("refused: {refusal}"),
    }
}
