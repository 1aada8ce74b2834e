//! The interface between the admin API and the operators' commands (`tenfour status`, `top` and
//! `admin`).
//!
//! The `cli` crate implements the commands, and passes them to the gateway as [`Commands`]. This
//! crate authenticates, authorizes and audits each call, and sends its [`Event`]s to the client.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::pin::Pin;

/// The path below which each command is served, as in `/-/admin/v1/commands/admin/node/drain`.
pub const PATH_PREFIX: &str = "/-/admin/v1/commands/";
/// A client accepts this media type to receive all of a command's events, not just its result. Each
/// event is one line of JSON. Empty lines keep the connection alive.
pub const EVENT_STREAM: &str = "application/x-ndjson";

/// The commands that a gateway can run.
pub trait Commands: Send + Sync + std::fmt::Debug {
    /// Validates a call of the command `name`, such as `admin/node/drain`.
    fn prepare(
        &self,
        name: &str,
        arguments: &Map<String, Value>,
    ) -> Result<PreparedCommand, InvalidCommand>;
    /// Returns the OpenAPI path items of all commands.
    fn openapi_paths(&self) -> Map<String, Value>;
}

/// Why a command request is invalid.
#[derive(Debug)]
pub enum InvalidCommand {
    Unknown,
    Arguments(String),
}

/// Receives a command's events. It may block while the client is slow.
pub type EventSink = Box<dyn Fn(Event) + Send + Sync>;
/// A running command. It has a thread of its own, and is dropped if the client disconnects.
pub type CommandFuture = Pin<Box<dyn Future<Output = Outcome>>>;

/// A command whose arguments are valid, but that has not been authorized yet.
pub struct PreparedCommand {
    /// The IAM action that the command requires.
    pub action: &'static str,
    /// Additional `iam:` actions that the command requires on the resource `*`.
    pub additional_actions: &'static [&'static str],
    /// The arguments without secrets, for the audit log.
    pub audited_arguments: Map<String, Value>,
    pub start: Box<dyn FnOnce(Caller, EventSink) -> CommandFuture + Send>,
}

/// The caller's rights beyond the command's own action.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub is_root: bool,
    /// Whether the caller may see other users' requests (`tenfour:GetAuditLog`).
    pub may_see_requests: bool,
}

/// What a running command reports.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// Lines of the command's text output.
    Output(String),
    /// A message that is not part of the output.
    Notice(String),
    /// A line that replaces the previous `Progress`.
    Progress(String),
    /// The output as JSON.
    Result(Value),
    /// The last event.
    End(Outcome),
}

/// How a command ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    Succeeded,
    /// The command ran, and its output reports a failed check.
    CheckFailed,
    Failed {
        message: String,
    },
}

/// Returns the OpenAPI description of the admin API, given the path items of the commands.
pub fn openapi(command_paths: Map<String, Value>) -> Value {
    let mut document: Value =
        serde_json::from_str(include_str!("admin/openapi.json")).unwrap_or_default();
    if let Some(paths) = document["paths"].as_object_mut() {
        paths.extend(command_paths);
    }
    document
}
