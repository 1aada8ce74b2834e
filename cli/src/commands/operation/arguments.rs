//! Converts between a command's arguments and the JSON object that the admin API takes.
//!
//! The CLI sends that object to a gateway, which turns it back into a command line. The same clap
//! definitions therefore validate a command whether it runs locally or in a gateway.

use super::definition::Operation;
use anyhow::{Result, bail};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, Subcommand as _};
use serde_json::{Map, Value, json};
use std::any::TypeId;
use std::path::PathBuf;

/// Arguments that the CLI handles locally and does not send to the gateway.
const CLI_ONLY_ARGUMENTS: [&str; 2] = ["once", "watch"];

/// Returns the clap definition of all operations. An operation is a command that acts on a running
/// cluster.
pub(super) fn operation_definitions() -> Command {
    ignore_environment(Operation::augment_subcommands(Command::new("tenfour")))
}

/// Disables environment variable fallbacks, so that a gateway's own environment cannot supply
/// arguments to a remote caller's command.
fn ignore_environment(command: Command) -> Command {
    command
        .mut_args(|argument| argument.env(None))
        .mut_subcommands(ignore_environment)
}

/// Whether the argument is a file path or `--fabric`, which selects the network transport. Both
/// refer to resources of the machine that runs the command. The admin API rejects these arguments,
/// so that a caller cannot make a gateway read files on the gateway's host.
fn refers_to_local_resource(argument: &Arg) -> bool {
    argument.get_id() == "fabric"
        || argument.get_value_parser().type_id() == TypeId::of::<PathBuf>()
}

fn command_specific_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| {
        !argument.is_global_set() && !CLI_ONLY_ARGUMENTS.contains(&argument.get_id().as_str())
    })
}

/// Returns the arguments that the admin API accepts for a command.
pub(super) fn api_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command_specific_arguments(command).filter(|argument| !refers_to_local_resource(argument))
}

/// Returns the name of an argument's JSON field.
pub(super) fn field_name(argument: &Arg) -> String {
    argument
        .get_long()
        .unwrap_or(argument.get_id().as_str())
        .replace('-', "_")
}

pub(super) fn is_flag(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::SetTrue)
}

pub(super) fn is_list(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::Append)
}

/// Returns the path of the command that `matches` selects, such as `admin/node/drain`, and a JSON
/// object with the arguments that were given.
pub(super) fn to_api_request(mut matches: &ArgMatches) -> Result<(String, Map<String, Value>)> {
    let definitions = operation_definitions();
    let mut command = &definitions;
    let mut command_path = Vec::new();
    while let Some((subcommand_name, subcommand_matches)) = matches.subcommand()
        && let Some(selected_subcommand) = command.find_subcommand(subcommand_name)
    {
        (command, matches) = (selected_subcommand, subcommand_matches);
        command_path.push(subcommand_name);
    }
    let mut json_arguments = Map::new();
    for argument in command_specific_arguments(command) {
        let argument_id = argument.get_id().as_str();
        if matches!(
            matches.value_source(argument_id),
            None | Some(ValueSource::DefaultValue)
        ) {
            continue;
        }
        if refers_to_local_resource(argument) {
            let option_name = argument.get_long().unwrap_or(argument_id);
            bail!(
                "--{option_name} cannot be used with --endpoint: the gateway uses its own configuration"
            );
        }
        let raw_values = matches.get_raw(argument_id).into_iter().flatten();
        let values: Vec<_> = raw_values.map(|value| value.to_string_lossy()).collect();
        let value = match () {
            () if is_flag(argument) => json!(true),
            () if is_list(argument) => json!(values),
            () => json!(values.first()),
        };
        json_arguments.insert(field_name(argument), value);
    }
    Ok((command_path.join("/"), json_arguments))
}

/// Converts a command's JSON arguments to command-line words. Each value is passed as
/// `--name=value` or after `--`, so that it cannot be mistaken for an option.
pub(super) fn to_command_line(
    command: &Command,
    json_arguments: &Map<String, Value>,
) -> Result<Vec<String>, String> {
    if let Some(name) = json_arguments
        .keys()
        .find(|name| api_arguments(command).all(|argument| field_name(argument) != **name))
    {
        return Err(format!("This command has no argument {name:?}."));
    }
    let mut options = Vec::new();
    let mut positionals = vec!["--".to_owned()];
    let mut omitted_positional_name = None;
    for argument in api_arguments(command) {
        let name = field_name(argument);
        let values = match json_arguments.get(&name) {
            Some(Value::Array(values)) if is_list(argument) => values.as_slice(),
            None | Some(Value::Null) => &[],
            Some(value) => std::slice::from_ref(value),
        };
        for value in values {
            let text = match (value, argument.get_long()) {
                (Value::Bool(is_set), Some(long_name)) if is_flag(argument) => {
                    options.extend(is_set.then(|| format!("--{long_name}")));
                    continue;
                }
                (Value::String(text), _) if !is_flag(argument) => text.clone(),
                (Value::Number(number), _) if !is_flag(argument) => number.to_string(),
                _ => return Err(format!("The argument {name:?} has the wrong type.")),
            };
            match (argument.get_long(), &omitted_positional_name) {
                (Some(long_name), _) => options.push(format!("--{long_name}={text}")),
                (None, None) => positionals.push(text),
                (None, Some(omitted_name)) => {
                    return Err(format!(
                        "The argument {name:?} can be given only together with {omitted_name:?}."
                    ));
                }
            }
        }
        if values.is_empty() && argument.is_positional() {
            omitted_positional_name = Some(name);
        }
    }
    Ok([options, positionals].concat())
}
