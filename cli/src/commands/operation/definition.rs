//! Command-line definitions of the operations. An operation is a command that acts on a running
//! cluster: `status`, `top`, `admin`, `job`, `import` or `remote`. The admin API is generated from the
//! same definitions.

use crate::commands::admin::jobs::{self, JobCommand};
use crate::commands::admin::{self, AdminCommand};
use crate::commands::import::{self, ImportCommand};
use crate::commands::remotes::{self, RemoteCommand};
use crate::commands::session::Session;
use crate::commands::status::{self, StatusArguments};
use crate::commands::top::{self, TopArguments};
use anyhow::Result;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_daemon::connect::ClusterOptions;

/// Pause between the runs of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The options that all operations share.
#[derive(clap::Args, Clone, Debug)]
#[command(next_help_heading = "Cluster and output")]
pub struct ConnectionArguments {
    /// Run the command through the gateway at this URL, such as https://s3.example.com. The command
    /// then authenticates with AWS credentials instead of the cluster key. The credentials come
    /// from the environment or a profile [default: AWS_ENDPOINT_URL, if no cluster is configured on
    /// this machine].
    #[arg(
        long,
        visible_alias = "endpoint-url",
        value_name = "URL",
        global = true
    )]
    #[allow(rustdoc::bare_urls)]
    pub endpoint: Option<String>,
    /// AWS profile that supplies the credentials, and optionally the endpoint URL [default:
    /// AWS_PROFILE].
    #[arg(long, value_name = "NAME", global = true)]
    pub profile: Option<String>,
    /// PEM certificates to trust for the endpoint [default: AWS_CA_BUNDLE, or the system's].
    #[arg(long, value_name = "FILE", global = true)]
    pub ca_bundle: Option<PathBuf>,
    #[command(flatten)]
    pub cluster: ClusterOptions,
    /// Print JSON.
    #[arg(long, global = true)]
    pub json: bool,
}

/// The commands that operate a running cluster.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum Operation {
    /// Show the cluster's health: nodes, disks, placement groups, epoch and metadata leaders.
    Status {
        #[command(flatten)]
        arguments: StatusArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Show current activity and the slowest operations, requests, disks and metadata replicas.
    Top {
        #[command(flatten)]
        arguments: TopArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Administer a cluster.
    Admin {
        #[command(subcommand)]
        command: Box<AdminCommand>,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Show, pause, resume or limit background jobs, such as repair and scrub.
    Job {
        #[command(subcommand)]
        command: JobCommand,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Import buckets from another S3 store. Clients can use a bucket in this cluster while it is
    /// being imported.
    Import {
        #[command(subcommand)]
        command: ImportCommand,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Manage the S3 endpoints that buckets are imported from or replicated to.
    Remote {
        #[command(subcommand)]
        command: RemoteCommand,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

impl Operation {
    pub(super) fn connection(&self) -> &ConnectionArguments {
        let (Self::Status { connection, .. }
        | Self::Top { connection, .. }
        | Self::Job { connection, .. }
        | Self::Import { connection, .. }
        | Self::Remote { connection, .. }
        | Self::Admin { connection, .. }) = self;
        connection
    }

    /// Whether this is `status --check` or `status --check-disks`.
    pub(super) fn is_health_check(&self) -> bool {
        matches!(self, Self::Status { arguments, .. } if arguments.required_tolerance().is_some())
    }

    /// Whether the operation must connect directly with the cluster key, the secret that the
    /// cluster's processes share. Two operations cannot run through a gateway:
    /// - `admin restore-metadata`, because it is used when no gateway works;
    /// - `import iam`, because it reads a local file and can grant any access to buckets.
    pub(super) fn needs_cluster_key(&self) -> bool {
        match self {
            Self::Admin { command, .. } => matches!(**command, AdminCommand::RestoreMetadata(_)),
            Self::Import { command, .. } => matches!(command, ImportCommand::Iam(_)),
            _ => false,
        }
    }

    /// Returns the pause between runs of a repeating operation, or `None` if the operation runs
    /// only once. Each run is authorized separately.
    pub(super) fn pause_between_runs(&self) -> Option<Duration> {
        match self {
            Self::Status { arguments, .. } => arguments.watch.then_some(WATCH_INTERVAL),
            Self::Top { arguments, .. } => (!arguments.once).then_some(Duration::ZERO),
            _ => None,
        }
    }

    /// Whether `--json` prints a stream, with one line of JSON per run.
    pub(super) fn prints_json_lines(&self) -> bool {
        matches!(self, Self::Top { .. }) || self.pause_between_runs().is_some()
    }

    /// Runs the operation once.
    pub(super) async fn execute(self, session: &Session) -> Result<()> {
        let result = match self {
            Self::Status { arguments, .. } => status::run(session, arguments).await,
            Self::Top { arguments, .. } => top::run(session, arguments).await,
            Self::Job { command, .. } => Box::pin(jobs::run(session, command)).await,
            Self::Import { command, .. } => Box::pin(import::run(session, command)).await,
            Self::Remote { command, .. } => Box::pin(remotes::run(session, command)).await,
            Self::Admin { command, .. } => Box::pin(admin::run(session, *command)).await,
        };
        session.finish_command(result.is_ok());
        result
    }
}

/// Formats an error followed by its causes. Skips a cause that already appears at the end of the
/// text formatted so far.
pub fn format_error_chain(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.ends_with(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
