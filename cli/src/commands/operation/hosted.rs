//! Exposes the CLI's operations (`status`, `top`, `admin`, `import` and `remote`) through a
//! gateway's admin API. Defines each command's required IAM actions and OpenAPI description. A
//! command is identified by its path, such as `admin/node/drain`.

use super::arguments::{
    api_arguments, field_name, is_flag, is_list, operation_definitions, to_command_line,
};
use super::definition::{Operation, format_error_chain};
use crate::commands::session::{ClusterAccess, Session};
use clap::{Arg, Command, FromArgMatches as _};
use serde_json::{Map, Value, json};
use std::any::TypeId;
use std::sync::Arc;
use tenfour_admin::commands::{
    CommandOutcome, CommandRegistry, InvalidCommand, PATH_PREFIX, PreparedCommand,
};
use tenfour_daemon::exit::CheckFailed;
use tenfour_daemon::process::gateway::GatewayCommandContext;

const GET_CLUSTER_ACTION: &str = "tenfour:GetCluster";
const UPDATE_CLUSTER_ACTION: &str = "tenfour:UpdateCluster";
/// Arguments whose values must not be logged.
const SECRET_ARGUMENTS: [&str; 2] = ["secret_key", "token"];
/// Maximum length of a logged argument, so that a long one cannot push out the others.
const AUDITED_ARGUMENT_CHARS_MAX: usize = 100;

/// Returns the IAM action that a command requires, or `None` if the admin API does not offer the
/// command. When run without arguments, some commands show a setting instead of changing it. They
/// then require only read access.
fn required_iam_action(command_path: &str, has_arguments: bool) -> Option<&'static str> {
    let path_segments: Vec<&str> = command_path.split('/').collect();
    let ["admin", ref admin_segments @ ..] = path_segments[..] else {
        return match path_segments[..] {
            ["status" | "top"] | ["remote" | "job", "list"] | ["import", "status"] => {
                Some(GET_CLUSTER_ACTION)
            }
            ["job", _] => Some(UPDATE_CLUSTER_ACTION),
            ["remote", _] => Some("tenfour:ManageRemotes"),
            ["import", "start" | "verify" | "finish" | "cancel"] => Some("tenfour:ManageImports"),
            _ => None,
        };
    };
    Some(match admin_segments {
        ["user", _] => "tenfour:ManageUsers",
        ["token", _] => "tenfour:ManageJoinTokens",
        ["usage" | "explain" | "check-policies"] | [_, "list" | "show" | "usage" | "status"] => {
            GET_CLUSTER_ACTION
        }
        [
            "defaults" | "maintenance" | "level" | "rebalance" | "split-group" | "move-group"
            | "stripes",
        ] if !has_arguments => GET_CLUSTER_ACTION,
        ["bucket" | "replication", _] | ["defaults" | "encrypt"] => "tenfour:ManageBuckets",
        ["cache", _] => "tenfour:ManageCaches",
        ["quota", _] => "tenfour:ManageQuotas",
        ["kms", _] => "tenfour:ManageKeys",
        ["node" | "gateway" | "replica" | "collect", _]
        | [
            "level" | "rebalance" | "split-group" | "move-group" | "lay-groups" | "backup-metadata"
            | "maintenance" | "scrub" | "verify" | "stripes",
        ] => UPDATE_CLUSTER_ACTION,
        _ => return None,
    })
}

/// Returns the `iam:` actions that a command requires in addition to its `required_iam_action`. If
/// these were not required, a caller who is allowed only `tenfour:*` could take over another user's
/// account.
fn additional_iam_actions(command_path: &str) -> &'static [&'static str] {
    match command_path.strip_prefix("admin/user/") {
        None => &[],
        Some("list") => &["iam:ListUsers", "iam:ListAccessKeys"],
        Some("add") => &["iam:CreateUser", "iam:CreateAccessKey"],
        Some("rotate-secret") => &["iam:CreateAccessKey", "iam:DeleteAccessKey"],
        Some("disable" | "enable") => &["iam:UpdateAccessKey"],
        Some("remove") => &["iam:DeleteUser", "iam:DeleteAccessKey"],
        Some(_) => &["iam:*"],
    }
}

/// Returns the commands that have no subcommands, each with its path.
fn leaf_commands(command: &Command) -> Vec<(String, &Command)> {
    let mut paths_and_commands = Vec::new();
    for child in command.get_subcommands() {
        let name = child.get_name();
        let child_leaf_commands = leaf_commands(child).into_iter();
        paths_and_commands
            .extend(child_leaf_commands.map(|(subpath, leaf)| (format!("{name}/{subpath}"), leaf)));
        paths_and_commands.extend((!child.has_subcommands()).then(|| (name.to_owned(), child)));
    }
    paths_and_commands
}

/// Parses an admin API call. Returns the operation and the IAM action that it requires.
fn parse_api_call(
    command_path: &str,
    json_arguments: &Map<String, Value>,
) -> Result<(Operation, &'static str), InvalidCommand> {
    let action = required_iam_action(command_path, !json_arguments.is_empty())
        .ok_or(InvalidCommand::Unknown)?;
    let definitions = operation_definitions();
    let command = command_path
        .split('/')
        .try_fold(&definitions, Command::find_subcommand);
    let argument_words = to_command_line(command.ok_or(InvalidCommand::Unknown)?, json_arguments)
        .map_err(InvalidCommand::InvalidArguments)?;
    let command_words = ["tenfour"]
        .into_iter()
        .chain(command_path.split('/'))
        .map(str::to_owned);
    let operation = definitions
        .try_get_matches_from(command_words.chain(argument_words))
        .and_then(|matches| Operation::from_arg_matches(&matches))
        .map_err(|error| {
            let text = error.to_string();
            let first_paragraph = text.split("\n\n").next().unwrap_or_default();
            InvalidCommand::InvalidArguments(
                first_paragraph.trim_start_matches("error: ").to_owned(),
            )
        })?;
    Ok((operation, action))
}

/// Removes the credentials from a URL, and truncates a long text.
fn shorten_for_audit(argument: &mut Value) {
    match argument {
        Value::String(text) => {
            if let Some((scheme, rest)) = text.split_once("://")
                && let Some((_, address)) = rest.rsplit_once('@')
            {
                *text = format!("{scheme}://…@{address}");
            }
            if let Some((end, _)) = text.char_indices().nth(AUDITED_ARGUMENT_CHARS_MAX) {
                text.replace_range(end.., "…");
            }
        }
        Value::Array(items) => items.iter_mut().for_each(shorten_for_audit),
        _ => {}
    }
}

struct GatewayCommandRegistry(Arc<GatewayCommandContext>);

impl std::fmt::Debug for GatewayCommandRegistry {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_tuple("GatewayCommandRegistry")
            .field(&self.0.gateway_name)
            .finish()
    }
}

/// Returns the command registry for the admin API. The commands run inside the gateway that
/// `gateway_context` describes.
pub fn gateway_command_registry(
    gateway_context: GatewayCommandContext,
) -> Arc<dyn CommandRegistry> {
    Arc::new(GatewayCommandRegistry(Arc::new(gateway_context)))
}

impl CommandRegistry for GatewayCommandRegistry {
    fn prepare(
        &self,
        command_path: &str,
        json_arguments: &Map<String, Value>,
    ) -> Result<PreparedCommand, InvalidCommand> {
        let (operation, action) = parse_api_call(command_path, json_arguments)?;
        let gateway_context = self.0.clone();
        let mut audited_arguments = json_arguments.clone();
        audited_arguments.retain(|field, _| !SECRET_ARGUMENTS.contains(&field.as_str()));
        audited_arguments.values_mut().for_each(shorten_for_audit);
        Ok(PreparedCommand {
            action,
            additional_actions: additional_iam_actions(command_path),
            audited_arguments,
            start: Box::new(move |caller, sink| {
                Box::pin(async move {
                    let session =
                        Session::new(ClusterAccess::Gateway(gateway_context, caller), sink);
                    match operation.execute(&session).await {
                        Ok(()) => CommandOutcome::Succeeded,
                        Err(error) if error.is::<CheckFailed>() => CommandOutcome::CheckFailed,
                        Err(error) => CommandOutcome::Failed {
                            message: format_error_chain(&error),
                        },
                    }
                })
            }),
        })
    }

    fn openapi_paths(&self) -> Map<String, Value> {
        openapi_paths()
    }
}

/// Returns the OpenAPI path items of the commands that the admin API offers.
pub fn openapi_paths() -> Map<String, Value> {
    let to_path_item = |(command_path, command): (String, &Command)| {
        let properties: Map<_, _> = api_arguments(command)
            .map(|argument| (field_name(argument), argument_schema(argument)))
            .collect();
        let required_arguments =
            api_arguments(command).filter(|argument| argument.is_required_set());
        let required_fields: Vec<_> = required_arguments.map(field_name).collect();
        let mut openapi_operation = json!({
            "operationId": command_path.replace(['/', '-'], "_"),
            "summary": command.get_about().map(ToString::to_string),
            "x-iam-action": required_iam_action(&command_path, true)?,
            "requestBody": { "content": { "application/json": { "schema": {
                "type": "object", "properties": properties, "required": required_fields, "additionalProperties": false,
            } } } },
            "responses": {
                "200": { "$ref": "#/components/responses/Command" },
                "default": { "$ref": "#/components/responses/Error" },
            },
        });
        if required_iam_action(&command_path, false) != required_iam_action(&command_path, true) {
            openapi_operation["x-iam-action-without-arguments"] =
                json!(required_iam_action(&command_path, false));
        }
        if !additional_iam_actions(&command_path).is_empty() {
            openapi_operation["x-iam-additional-actions"] =
                json!(additional_iam_actions(&command_path));
        }
        Some((
            format!("{PATH_PREFIX}{command_path}"),
            json!({ "post": openapi_operation }),
        ))
    };
    leaf_commands(&operation_definitions())
        .into_iter()
        .filter_map(to_path_item)
        .collect()
}

fn argument_schema(argument: &Arg) -> Value {
    let integer_types = [
        TypeId::of::<u8>(),
        TypeId::of::<u16>(),
        TypeId::of::<u32>(),
        TypeId::of::<u64>(),
        TypeId::of::<usize>(),
    ];
    let value_type = argument.get_value_parser().type_id();
    let possible_values = argument.get_possible_values();
    let value_names: Vec<&str> = possible_values
        .iter()
        .map(clap::builder::PossibleValue::get_name)
        .collect();
    let mut schema = match () {
        () if is_flag(argument) => json!({ "type": "boolean" }),
        () if integer_types
            .iter()
            .any(|integer_type| value_type == *integer_type) =>
        {
            json!({ "type": "integer" })
        }
        () if value_names.is_empty() => json!({ "type": "string" }),
        () => json!({ "type": "string", "enum": value_names }),
    };
    if is_list(argument) {
        schema = json!({ "type": "array", "items": schema });
    }
    if let Some(help) = argument.get_help() {
        schema["description"] = json!(help.to_string());
    }
    schema
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::operation::arguments::to_api_request;

    fn parse_json_call(
        command_path: &str,
        json_arguments: &Value,
    ) -> Result<(Operation, &'static str), InvalidCommand> {
        parse_api_call(command_path, json_arguments.as_object().unwrap())
    }

    #[test]
    fn admin_api_offers_all_commands_except_those_needing_cluster_key() {
        let definitions = operation_definitions();
        let path_items = openapi_paths();
        let command_paths = leaf_commands(&definitions)
            .into_iter()
            .map(|(command_path, _)| command_path);
        let missing_command_paths: Vec<_> = command_paths
            .filter(|command_path| {
                !path_items.contains_key(&format!("{PATH_PREFIX}{command_path}"))
            })
            .collect();
        assert_eq!(
            missing_command_paths,
            ["admin/restore-metadata", "import/iam"]
        );
    }

    #[test]
    fn arguments_reach_the_gateway_unchanged() {
        for command_line in [
            "status --check 2",
            "top --every 5s",
            "admin node add 15 16 --wait",
            "admin node replace 3 15",
            "admin stripes --survive 2",
            "admin quota set --bucket photos --bytes 10TB --objects none",
            "admin token create --for 2h --roles node,gateway",
            "admin explain --user a --action s3:GetObject --resource * --context aws:SourceIp=10.0.0.1",
            "admin kms create --description=--json -- --data",
        ] {
            let matches = operation_definitions()
                .get_matches_from(["tenfour"].into_iter().chain(command_line.split(' ')));
            let (command_path, json_arguments) = to_api_request(&matches).unwrap();
            let expected = Operation::from_arg_matches(&matches).unwrap();
            assert_eq!(
                format!(
                    "{:?}",
                    parse_api_call(&command_path, &json_arguments).unwrap().0
                ),
                format!("{expected:?}")
            );
        }
    }

    #[test]
    fn admin_api_rejects_local_and_invalid_arguments() {
        for (command_path, json_arguments) in [
            ("admin/kms/status", json!({ "master_key_file": "key" })),
            ("status", json!({ "config": "file" })),
            ("admin/verify", json!({ "fabric": "tcp" })),
            ("admin/node/drain", json!({})),
            ("admin/node/drain", json!({ "node": 1, "force": "yes" })),
            ("admin/node/replace", json!({ "new": 1 })),
        ] {
            assert!(
                matches!(
                    parse_json_call(command_path, &json_arguments),
                    Err(InvalidCommand::InvalidArguments(_))
                ),
                "{command_path} {json_arguments}"
            );
        }
        for command_path in [
            "admin/restore-metadata",
            "admin/node",
            "admin/node/help",
            "up",
            "",
        ] {
            assert!(
                matches!(
                    parse_json_call(command_path, &json!({})),
                    Err(InvalidCommand::Unknown)
                ),
                "{command_path}"
            );
        }
    }

    #[test]
    fn u8_argument_has_integer_schema() {
        let path_items = openapi_paths();
        let body = &path_items[&format!("{PATH_PREFIX}admin/stripes")]["post"]["requestBody"];
        let properties = &body["content"]["application/json"]["schema"]["properties"];
        assert_eq!(properties["survive"]["type"], "integer");
    }

    #[test]
    fn showing_a_setting_requires_only_read_access() {
        let action_for = |json_arguments| {
            parse_json_call("admin/rebalance", &json_arguments)
                .unwrap()
                .1
        };
        assert_eq!(action_for(json!({})), GET_CLUSTER_ACTION);
        assert_eq!(action_for(json!({ "pause": true })), UPDATE_CLUSTER_ACTION);
    }

    #[test]
    fn making_a_cache_requires_its_own_action() {
        let arguments = json!({ "bucket": "blocks", "expire_after": "10m" });
        let (_, action) = parse_json_call("admin/cache/set", &arguments).unwrap();
        assert_eq!(action, "tenfour:ManageCaches");
    }

    #[test]
    fn audited_arguments_are_short_and_hold_no_password() {
        let mut arguments = json!(["https://me:p@ss@s3.example", "ä".repeat(101), 7]);
        shorten_for_audit(&mut arguments);
        assert_eq!(
            arguments,
            json!(["https://…@s3.example", "ä".repeat(100) + "…", 7])
        );
    }
}
