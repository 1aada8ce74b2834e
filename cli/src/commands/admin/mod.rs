//! `tenfour admin`: manages users, buckets, quotas, nodes, gateways, metadata replicas and backups,
//! and verifies shards.

mod buckets;
mod cache;
pub mod check_policies;
mod collect;
mod defaults;
mod encrypt;
pub mod explain;
mod gateways;
mod inventory;
pub mod jobs;
mod key_usage;
mod kms;
mod lay_groups;
pub mod level;
mod move_group;
mod nodes;
mod quotas;
mod rebalance;
mod replicas;
mod replication;
pub mod restore;
pub mod scrub;
mod split_group;
mod stripes;
mod token;
mod user_names;
mod users;
mod verify;

pub use buckets::BucketCommand;
pub(crate) use buckets::create_bucket;
pub use gateways::GatewayCommand;
pub use kms::{KmsCommand, MasterKeyArguments};
pub use nodes::NodeCommand;
pub use quotas::{QuotaCommand, UsageArguments};
pub use replicas::ReplicaCommand;
pub use token::TokenCommand;
pub use users::UserCommand;

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use collect::CollectCommand;
use defaults::DefaultsArguments;
use encrypt::EncryptArguments;
use explain::ExplainArguments;
use level::LevelArguments;
use move_group::MoveGroupArguments;
use restore::RestoreArguments;
use serde_json::json;
use split_group::SplitGroupArguments;
use tenfour_kms::KeysConfig;

use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_rdma::Fabric;
use tenfour_report::units::ByteSize;

/// Subcommands of `tenfour admin`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum AdminCommand {
    /// Manage users. Each has one access key and owns the buckets that it creates.
    #[command(subcommand)]
    User(UserCommand),
    /// Create, list and remove buckets.
    #[command(subcommand)]
    Bucket(BucketCommand),
    /// Manage cache buckets, whose objects expire after minutes and are evicted at the quota.
    #[command(subcommand)]
    Cache(cache::CacheCommand),
    /// Show or change the defaults for new buckets: object ownership (ACLs) and the public access
    /// block.
    Defaults(DefaultsArguments),
    /// Check whether a user may perform an action, and show the policy statement that decides it.
    /// Exits with status 1 if the action is denied.
    Explain(ExplainArguments),
    /// List the statements in stored policies that can never match a request. Exits with status 1
    /// if there are any.
    CheckPolicies,
    /// Encrypt the unencrypted objects of a bucket while it stays online.
    ///
    /// Current and noncurrent versions are encrypted in place. Version ids, ETags, Last-Modified,
    /// metadata, tags, ACLs and object locks stay as they are, and no events are sent.
    Encrypt(EncryptArguments),
    /// Show each bucket's replication backlog, and retry failed replications.
    #[command(subcommand)]
    Replication(replication::ReplicationCommand),
    /// Set, remove and show quotas of buckets and users.
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Show how many objects and bytes each bucket holds.
    Usage(UsageArguments),
    /// List, add, drain, replace and remove nodes, or return a node to service after a long outage.
    #[command(subcommand)]
    Node(NodeCommand),
    /// List disks.
    #[command(subcommand)]
    Disk(inventory::DiskCommand),
    /// List gateways, or forget one that has stopped permanently. Forgetting it lets the cluster
    /// reclaim deleted data that the gateway might have been reading.
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Create, rotate, disable and delete the cluster's encryption keys, and change the master key.
    #[command(subcommand)]
    Kms(KmsCommand),
    /// List, add, replace and remove metadata replicas, or move one to another machine.
    #[command(subcommand)]
    Replica(ReplicaCommand),
    /// Create, list and revoke tokens that let machines join the cluster.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Resume garbage collection after a metadata restore.
    #[command(subcommand)]
    Collect(CollectCommand),
    /// Start, end or show planned maintenance. During maintenance, nodes that are down are not
    /// taken out of the cluster, so their shards are not rebuilt.
    Maintenance {
        /// Start maintenance, or extend it, until this much time from now, such as 2h.
        #[arg(long = "for", value_name = "PERIOD", conflicts_with = "end")]
        period: Option<tenfour_report::units::Period>,
        /// End maintenance now.
        #[arg(long)]
        end: bool,
    },
    /// Show or change how fast shards move when the cluster grows or shrinks.
    Rebalance {
        /// Maximum number of slots that move concurrently. A slot is the unit of rebalancing. It
        /// holds one shard of every stripe in a placement group.
        #[arg(long, value_name = "N", conflicts_with_all = ["pause", "resume"])]
        slots: Option<u32>,
        /// Maximum rate at which each node reads shards to move them, in bytes per second.
        /// Overrides the node's `rebalance_bandwidth`; 0 means unlimited.
        #[arg(long, value_name = "SIZE")]
        bandwidth: Option<ByteSize>,
        /// Pause rebalancing: start no new moves.
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Resume rebalancing, and reset --slots and --bandwidth to their defaults.
        #[arg(long)]
        resume: bool,
    },
    /// Create the placement groups of a new multi-machine cluster. Needed only once. If one
    /// cluster.toml describes all hosts, the command first waits for every node in that file to
    /// register.
    #[command(name = "lay-groups")]
    CreatePlacementGroups {
        /// Number of placement groups [default: based on the number of disks].
        #[arg(long)]
        count: Option<u32>,
    },
    /// Show the Raft groups that hold the metadata, or split one that has grown too large. The
    /// cluster stays online.
    SplitGroup(SplitGroupArguments),
    /// Show which replicas host each metadata group, or move a group to another replica. The
    /// cluster stays online.
    MoveGroup(MoveGroupArguments),
    /// Show how many data and parity shards the stripes have, or set how many node losses a small
    /// cluster survives.
    ///
    /// A small cluster writes stripes with fewer shards. For example, three nodes write 8+4 instead
    /// of 10+4. If existing stripes have more shards than new ones, gateways rewrite their objects
    /// in the background. They do so only while all nodes are up and a fifth of the space is free.
    ///
    /// After a rewrite, the old stripe is freed only after the next metadata backup. Until then,
    /// this command still counts it. If automatic metadata backups are disabled, nothing is
    /// rewritten, because the old stripes would not be freed.
    ///
    /// Gateways cannot rewrite objects that are encrypted with a client's key (SSE-C). To rewrite
    /// such an object, its owner must copy it.
    Stripes(stripes::StripesArguments),
    /// Show the cluster's feature level and the processes that an upgrade is waiting for, or raise
    /// the level.
    Level(LevelArguments),
    /// Back up the metadata now, in addition to the gateways' automatic backups.
    BackupMetadata {
        /// Transport to the nodes: auto, verbs, shm or tcp.
        #[arg(long, default_value_t = Fabric::Auto)]
        fabric: Fabric,
    },
    /// Restore lost metadata from the newest backup on the nodes' disks, or from the last surviving
    /// replica.
    RestoreMetadata(RestoreArguments),
    /// Read every shard on every disk now, and repair those that are damaged or missing.
    Scrub {
        /// Return immediately; `tenfour status` shows the progress.
        #[arg(long)]
        no_wait: bool,
    },
    /// Ask the nodes to read and verify every shard of the objects and the metadata backups. Exits
    /// with status 1 if any shard is missing or damaged.
    Verify {
        /// Transport to the nodes: auto, verbs, shm or tcp.
        #[arg(long, default_value_t = Fabric::Auto)]
        fabric: Fabric,
    },
}

pub async fn run(session: &Session, command: AdminCommand) -> Result<()> {
    match command {
        AdminCommand::User(command) => users::run(session, command).await,
        AdminCommand::Bucket(command) => buckets::run(session, command).await,
        AdminCommand::Cache(command) => cache::run(session, command).await,
        AdminCommand::Defaults(arguments) => defaults::run(session, arguments).await,
        AdminCommand::Explain(arguments) => explain::run(session, arguments).await,
        AdminCommand::CheckPolicies => check_policies::run(session).await,
        AdminCommand::Encrypt(arguments) => encrypt::run(session, arguments).await,
        AdminCommand::Replication(command) => replication::run(session, command).await,
        AdminCommand::Quota(command) => quotas::run(session, command).await,
        AdminCommand::Usage(arguments) => quotas::show_usage(session, arguments).await,
        AdminCommand::Node(command) => nodes::run(session, command).await,
        AdminCommand::Disk(inventory::DiskCommand::List) => inventory::list_disks(session).await,
        AdminCommand::Gateway(command) => gateways::run(session, command).await,
        AdminCommand::Replica(command) => replicas::run(session, command).await,
        AdminCommand::Token(command) => token::run(session, command).await,
        AdminCommand::Rebalance {
            slots,
            bandwidth,
            pause,
            resume,
        } => {
            let max_moving_slots = if pause { Some(0) } else { slots };
            rebalance::set_and_show_limits(
                session,
                max_moving_slots,
                bandwidth.map(|size| size.0),
                resume,
            )
            .await
        }
        AdminCommand::Maintenance { period, end } => jobs::maintain(session, period, end).await,
        AdminCommand::Kms(command) => kms::run(session, command).await,
        AdminCommand::Collect(command) => collect::run(session, command).await,
        AdminCommand::CreatePlacementGroups { count } => lay_groups::run(session, count).await,
        AdminCommand::SplitGroup(arguments) => split_group::run(session, arguments).await,
        AdminCommand::MoveGroup(arguments) => move_group::run(session, arguments).await,
        AdminCommand::Stripes(arguments) => stripes::run(session, arguments).await,
        AdminCommand::Level(arguments) => level::run(session, arguments).await,
        AdminCommand::BackupMetadata { fabric } => back_up_metadata(session, fabric).await,
        AdminCommand::RestoreMetadata(arguments) => restore::run(session, arguments).await,
        AdminCommand::Scrub { no_wait } => scrub::run(session, !no_wait).await,
        AdminCommand::Verify { fabric } => verify::run(session, fabric).await,
    }
}

async fn commit_cluster_command(metadata: &Metadata, command: ClusterCommand) -> Result<()> {
    match metadata.cluster_command(command).await? {
        Ok(_) => Ok(()),
        Err(error) => bail!("the metadata service rejected the command: {error}"),
    }
}

async fn back_up_metadata(session: &Session, fabric: Fabric) -> Result<()> {
    let backup_future = session.with_gateway(fabric, KeysConfig::default(), async |gateway| {
        gateway
            .back_up_metadata()
            .await
            .context("failed to back up the metadata")
    });
    let backup = backup_future.await?;
    session.set_result(json!({ "number": backup.number, "bytes": backup.bytes }));
    outln!(
        session,
        "backup {} of the metadata: {}",
        backup.number,
        ByteSize(backup.bytes)
    );
    Ok(())
}
