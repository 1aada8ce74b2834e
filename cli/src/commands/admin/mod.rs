//! `tenfour admin`: users, buckets, quotas, nodes, gateways, metadata replicas, backups of the metadata, and the check of every shard.

mod buckets;
pub mod check_policies;
mod collect;
mod defaults;
mod encrypt;
pub mod explain;
mod gateways;
mod key_usage;
mod kms;
mod lay_groups;
pub mod level;
mod move_group;
mod nodes;
mod quotas;
mod rebalance;
mod replicas;
pub mod restore;
pub mod scrub;
mod split_group;
mod token;
mod users;

pub use buckets::BucketCommand;
pub use gateways::GatewayCommand;
pub use kms::KmsCommand;
pub use nodes::NodeCommand;
pub use quotas::{QuotaCommand, UsageArguments};
pub use replicas::ReplicaCommand;
pub use token::TokenCommand;
pub use users::UserCommand;

use anyhow::{Context, Result, bail};
use collect::CollectCommand;
use defaults::DefaultsArguments;
use encrypt::EncryptArguments;
use explain::ExplainArguments;
use level::LevelArguments;
use move_group::MoveArguments;
use restore::RestoreArguments;
use split_group::SplitArguments;
use tenfour_daemon::config::ClusterSection;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::internal_gateway::with_internal_gateway;
use tenfour_daemon::verify;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_rdma::Fabric;
use tenfour_report::units::ByteSize;

/// Subcommands of `tenfour admin`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum AdminCommand {
    /// Users: each has one access key and owns the buckets that it creates.
    #[command(subcommand)]
    User(UserCommand),
    /// Buckets: create, list and remove them.
    #[command(subcommand)]
    Bucket(BucketCommand),
    /// What new buckets begin with: whether they have access control lists, and a public access block. Shows it, or changes it.
    Defaults(DefaultsArguments),
    /// Whether a user may do something, and which statement says so; exit status 1 when not.
    Explain(ExplainArguments),
    /// List the statements of stored policies that can never apply; exit status 1 if there are any.
    CheckPolicies(check_policies::CheckPoliciesArguments),
    /// Encrypt the objects of a bucket that were stored in plain text, while clients go on.
    ///
    /// Current and noncurrent versions are encrypted in place. Version ids, ETags, Last-Modified, metadata, tags, ACLs and object locks stay as they
    /// are, and no events are sent.
    Encrypt(EncryptArguments),
    /// Quotas of buckets and users: set, remove and show them.
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Show how many objects and bytes each bucket holds.
    Usage(UsageArguments),
    /// Nodes: add, drain, replace and remove them, or bring one back that was taken out.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Gateways: list them, and forget one that never comes back.
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Encryption keys of the cluster: create, rotate, disable and delete them, and change the master key.
    #[command(subcommand)]
    Kms(KmsCommand),
    /// Metadata replicas: add, replace and remove them, or move one to another machine.
    #[command(subcommand)]
    Replica(ReplicaCommand),
    /// Tokens for machines that are to join: create, list and revoke them.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Garbage collection: let it go on after metadata was restored.
    #[command(subcommand)]
    Collect(CollectCommand),
    /// How fast shards move when the cluster grows or shrinks: shows it, or changes it.
    Rebalance {
        /// Slots of placement groups that may be on their way at once.
        #[arg(long, value_name = "N", conflicts_with_all = ["pause", "resume"])]
        slots: Option<u32>,
        /// Bytes a second that each node reads for it, instead of its own `rebalance_bandwidth`; 0 for as many as it can.
        #[arg(long, value_name = "SIZE")]
        bandwidth: Option<ByteSize>,
        /// Let no more slots begin to move.
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Go on, as if nothing had been set.
        #[arg(long)]
        resume: bool,
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
    },
    /// Lay the placement groups of a new cluster of machines over its nodes, once. All that the file names are waited for, if it is one for all hosts.
    LayGroups {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// How many [default: by the number of targets].
        #[arg(long)]
        count: Option<u32>,
    },
    /// Groups of the metadata: show them, and split one that has grown too large, while clients go on.
    SplitGroup(SplitArguments),
    /// Groups of the metadata: show which replicas have them, and move one to another replica, while clients go on.
    MoveGroup(MoveArguments),
    /// Show what an upgrade of the cluster waits for, and finish it.
    Level(LevelArguments),
    /// Take a backup of the metadata now, beside those that gateways take by themselves.
    BackupMetadata {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// What carries it to the nodes: auto, verbs, shm or tcp.
        #[arg(long, default_value_t = Fabric::Auto)]
        fabric: Fabric,
    },
    /// Bring back a cluster whose metadata is lost, from the newest backup on its nodes' disks or from the one replica that is left.
    RestoreMetadata(RestoreArguments),
    /// Read every shard of every disk now, find what is damaged or missing, and have it rebuilt.
    Scrub {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// Do not wait for the end: `tenfour status` shows how far it is.
        #[arg(long)]
        no_wait: bool,
    },
    /// Ask the nodes to read and verify every shard of every stripe; exit status 1 when one is missing or damaged.
    Verify {
        /// Which cluster.
        #[command(flatten)]
        which: ClusterArguments,
        /// What carries the questions: auto, verbs, shm or tcp.
        #[arg(long, default_value_t = Fabric::Auto)]
        fabric: Fabric,
    },
}

/// Does it.
pub async fn run(command: AdminCommand) -> Result<()> {
    match command {
        AdminCommand::User(command) => users::run(command).await,
        AdminCommand::Bucket(command) => buckets::run(command).await,
        AdminCommand::Defaults(arguments) => defaults::run(arguments).await,
        AdminCommand::Explain(arguments) => explain::run(arguments).await,
        AdminCommand::CheckPolicies(arguments) => check_policies::run(arguments).await,
        AdminCommand::Encrypt(arguments) => encrypt::run(arguments).await,
        AdminCommand::Quota(command) => quotas::run(command).await,
        AdminCommand::Usage(arguments) => quotas::show_usage(arguments).await,
        AdminCommand::Node(command) => nodes::run(command).await,
        AdminCommand::Gateway(command) => gateways::run(command).await,
        AdminCommand::Replica(command) => replicas::run(command).await,
        AdminCommand::Token(command) => token::run(command).await,
        AdminCommand::Rebalance { slots, bandwidth, pause, resume, which: cluster } => {
            let metadata = connect(&cluster.section()?).await?;
            let slots = if pause { Some(0) } else { slots };
            rebalance::set_rate(&metadata, slots, bandwidth.map(|size| size.0), resume).await
        }
        AdminCommand::Kms(command) => kms::run(command).await,
        AdminCommand::Collect(command) => collect::run(command).await,
        AdminCommand::LayGroups { which: cluster, count } => lay_groups::run(&cluster, count).await,
        AdminCommand::SplitGroup(arguments) => split_group::run(arguments).await,
        AdminCommand::MoveGroup(arguments) => move_group::run(arguments).await,
        AdminCommand::Level(arguments) => level::run(arguments).await,
        AdminCommand::BackupMetadata { which: cluster, fabric } => back_up(&cluster.section()?, fabric).await,
        AdminCommand::RestoreMetadata(arguments) => restore::run(arguments).await,
        AdminCommand::Scrub { which: cluster, no_wait } => scrub::run(&cluster.section()?, !no_wait).await,
        AdminCommand::Verify { which: cluster, fabric } => verify::run(&cluster.section()?, fabric).await,
    }
}

async fn change(metadata: &Metadata, command: ClusterCommand) -> Result<()> {
    match metadata.cluster(command).await? {
        Ok(_) => Ok(()),
        Err(error) => bail!("refused: {error}"),
    }
}

async fn back_up(section: &ClusterSection, fabric: Fabric) -> Result<()> {
    let backup = with_internal_gateway(section, fabric, async |gateway| {
        gateway.back_up_metadata().await.context("the metadata was not backed up")
    });
    let backup = backup.await?;
    println!("backup {} of the metadata: {}", backup.number, ByteSize(backup.bytes));
    Ok(())
}
