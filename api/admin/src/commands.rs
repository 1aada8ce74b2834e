//! The interface between the admin API and the CLI commands that a gateway runs for an operator
//! (`tenfour status`, `tenfour top` and `tenfour admin`).
//!
//! The `cli` crate implements the commands, and passes them to the gateway through the
//! [`CommandRegistry`] trait. This crate authenticates, authorizes and audits each call, and sends
//! the command's [`CommandEvent`]s to the client.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::pin::Pin;
use tenfour_metadata_client::api::Config;
use tenfour_ops::requester::Requester;
use tenfour_types::BucketName;

/// The URL path prefix of all commands. For example, `tenfour admin node drain` has the path
/// `/-/admin/v1/commands/admin/node/drain`.
pub const PATH_PREFIX: &str = "/-/admin/v1/commands/";
/// The media type of a command's event stream. A client that lists it in `Accept` receives all of
/// the command's events, instead of only the result. Each event is one line of JSON. Empty lines
/// keep the connection alive.
pub const EVENT_STREAM_MEDIA_TYPE: &str = "application/x-ndjson";

/// The commands that a gateway can run.
pub trait CommandRegistry: Send + Sync + std::fmt::Debug {
    /// Validates the arguments of the command `command_name`, such as `admin/node/drain`, without
    /// running it.
    fn prepare(
        &self,
        command_name: &str,
        arguments: &Map<String, Value>,
    ) -> Result<PreparedCommand, InvalidCommand>;
    /// Returns the OpenAPI path items of all commands.
    fn openapi_paths(&self) -> Map<String, Value>;
}

/// Why a command request is invalid.
#[derive(Debug)]
pub enum InvalidCommand {
    Unknown,
    InvalidArguments(String),
}

/// A callback through which a command emits its events. It blocks while the buffer for a slow
/// client is full.
pub type EventSink = Box<dyn Fn(CommandEvent) + Send + Sync>;
/// A running command. The future is polled on a dedicated thread, and is dropped if the client
/// disconnects.
pub type CommandFuture = Pin<Box<dyn Future<Output = CommandOutcome>>>;

/// A command whose arguments are valid, but that has not been authorized yet.
pub struct PreparedCommand {
    /// The IAM action that the command requires.
    pub action: &'static str,
    /// Additional `iam:` actions that the command requires on the resource `*`.
    pub additional_actions: &'static [&'static str],
    /// The arguments without secrets, for the audit log.
    pub audited_arguments: Map<String, Value>,
    pub start: Box<dyn FnOnce(CallerPermissions, EventSink) -> CommandFuture + Send>,
}

/// Permissions of the caller that a command checks while it runs. They are in addition to
/// `PreparedCommand::action`, which is authorized before the command starts.
#[derive(Clone)]
pub struct CallerPermissions {
    pub is_root: bool,
    /// Whether the caller may see other users' requests (`tenfour:GetAuditLog`).
    pub may_read_audit_log: bool,
    /// `None` for a caller with the cluster key, who may do everything.
    pub requester: Option<Requester>,
}

impl CallerPermissions {
    /// Whether the caller may perform an S3 action on a bucket, or on the object `key` in it.
    pub fn allows(
        &self,
        config: &Config,
        action: &'static str,
        bucket: &BucketName,
        key: Option<&str>,
    ) -> bool {
        self.requester.as_ref().is_none_or(|requester| {
            let request = requester.access_request(bucket.clone(), None);
            request.for_actions(&[action], key).is_allowed(config)
        })
    }
}

/// What a running command reports.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandEvent {
    /// Lines of the command's text output.
    Output(String),
    /// A status message for the operator, shown separately from the command's output.
    Notice(String),
    /// A progress line, which replaces the previous one on the client's terminal.
    Progress(String),
    /// The command's result, as JSON.
    Result(Value),
    /// The last event.
    End(CommandOutcome),
}

/// How a command ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum CommandOutcome {
    Succeeded,
    /// The command ran to completion, but a check that it performed failed. Its output has the
    /// details.
    CheckFailed,
    Failed {
        message: String,
    },
}

/// Returns the OpenAPI description of the admin API, given the path items of the commands.
pub fn openapi_document(command_paths: Map<String, Value>) -> Value {
    let mut document: Value =
        serde_json::from_str(include_str!("admin/openapi.json")).unwrap_or_default();
    if let Some(paths) = document["paths"].as_object_mut() {
        paths.extend(command_paths);
    }
    document
}
