//! Runs an operation: `status`, `top`, `admin`, `import` or `remote`.
//!
//! An operation runs either in this process, or in a gateway through the admin API. Running it in
//! this process requires the cluster key, the secret that the cluster's processes share. In both
//! cases the same code runs, and accesses the cluster through a [`Session`].

mod arguments;
mod definition;
mod hosted;
mod remote;
mod terminal;

pub use definition::{Operation, format_error_chain};
pub use hosted::{gateway_command_registry, openapi_paths};

use super::session::{ClusterAccess, Session};
use super::{check, status};
use anyhow::{Context, Result, bail};
use clap::ArgMatches;
use definition::ConnectionArguments;
use remote::{AdminApiCall, RequestError};
use std::sync::Arc;
use tenfour_admin::commands::CommandEvent;
use tenfour_client::aws_profile::AwsSettings;
use tenfour_daemon::connect::ClusterLocation;
use tenfour_daemon::exit::CheckFailed;
use tenfour_types::Scaled;
use terminal::Terminal;

enum OperationRunner {
    Local(Session),
    Remote(Box<AdminApiCall>),
}

/// Runs the operation. `matches` is the parsed command line. If a gateway runs the operation,
/// `matches` is converted to an admin API request.
pub async fn run(operation: Operation, matches: &ArgMatches) -> Result<()> {
    let terminal = Arc::new(Terminal::new(
        operation.connection().json,
        operation.prints_json_lines(),
    ));
    let result = run_once_or_repeatedly(&operation, matches, &terminal).await;
    terminal.clear_progress();
    match result {
        // A health check can fail with an ordinary error, such as an unreachable cluster. Print
        // that error to standard output too, because monitoring systems read the reason from there.
        Err(error) if operation.is_health_check() && !error.is::<CheckFailed>() => {
            let (line, json_result) = check::format_check_result(&Err(error));
            terminal.show_event(CommandEvent::Output(line));
            terminal.show_event(CommandEvent::Result(json_result));
            Err(CheckFailed.into())
        }
        // Once `status` runs, it sends this result itself.
        Err(error) if matches!(operation, Operation::Status { .. }) => {
            if let Some(request_error) = error.downcast_ref::<RequestError>() {
                let json_result = status::failure_json(&error, request_error.is_outage);
                terminal.show_event(CommandEvent::Result(json_result));
            }
            Err(error)
        }
        result => result,
    }
}

async fn run_once_or_repeatedly(
    operation: &Operation,
    matches: &ArgMatches,
    terminal: &Arc<Terminal>,
) -> Result<()> {
    let runner = match select_connection_target(operation)? {
        ClusterConnectionTarget::Endpoint(endpoint, aws_settings) => OperationRunner::Remote(
            Box::new(AdminApiCall::new(&endpoint, &aws_settings, matches)?),
        ),
        ClusterConnectionTarget::Direct(cluster_location) => {
            let terminal = terminal.clone();
            let event_sink = Box::new(move |event| terminal.show_event(event));
            OperationRunner::Local(Session::new(
                ClusterAccess::Direct(cluster_location),
                event_sink,
            ))
        }
    };
    let pause = operation.pause_between_runs();
    loop {
        if pause.is_some() {
            terminal.clear_before_next_output();
        }
        match &runner {
            OperationRunner::Local(session) => operation.clone().execute(session).await?,
            OperationRunner::Remote(api_call) if operation.is_health_check() => {
                let check_timeout = check::REMOTE_CHECK_TIMEOUT.scaled();
                let result =
                    tokio::time::timeout(check_timeout, api_call.send_and_show_output(terminal))
                        .await;
                result.context("timed out waiting for the gateway to run the health check")??;
            }
            OperationRunner::Remote(api_call) => api_call.send_and_show_output(terminal).await?,
        }
        let Some(pause) = pause else { return Ok(()) };
        tokio::time::sleep(pause).await;
    }
}

enum ClusterConnectionTarget {
    Direct(ClusterLocation),
    Endpoint(String, AwsSettings),
}

/// Selects how to reach the cluster. Command-line options take precedence, followed by a cluster
/// that is configured on this machine. An endpoint in the AWS settings comes last, because it may
/// be meant only for S3 clients.
fn select_connection_target(operation: &Operation) -> Result<ClusterConnectionTarget> {
    let ConnectionArguments {
        cluster,
        endpoint,
        profile,
        ca_bundle,
        ..
    } = operation.connection();
    let has_admin_api_option = endpoint.is_some() || profile.is_some() || ca_bundle.is_some();
    if has_admin_api_option && (cluster.data.is_some() || cluster.config.is_some()) {
        bail!("--endpoint, --profile and --ca-bundle cannot be combined with --data or --config");
    }
    if operation.needs_cluster_key() {
        if has_admin_api_option {
            bail!(
                "this command needs the cluster key, so it cannot run through --endpoint: run it on a host of the cluster"
            );
        }
        return Ok(ClusterConnectionTarget::Direct(cluster.require_cluster()?));
    }
    if let Some(cluster_location) = cluster.find_cluster().filter(|_| !has_admin_api_option) {
        return Ok(ClusterConnectionTarget::Direct(cluster_location));
    }
    let mut aws_settings = AwsSettings::load(profile.as_deref(), |name| std::env::var(name).ok())?;
    aws_settings.ca_bundle_path = ca_bundle.clone().or(aws_settings.ca_bundle_path);
    match endpoint.clone().or(aws_settings.endpoint_url.take()) {
        Some(endpoint) => Ok(ClusterConnectionTarget::Endpoint(endpoint, aws_settings)),
        None if has_admin_api_option => {
            bail!(
                "no gateway endpoint is configured: pass --endpoint URL, or set `endpoint_url` in the profile"
            )
        }
        None => match cluster.require_cluster() {
            Ok(cluster_location) => Ok(ClusterConnectionTarget::Direct(cluster_location)),
            Err(error) => bail!("{error}; from any other machine, pass --endpoint URL"),
        },
    }
}
