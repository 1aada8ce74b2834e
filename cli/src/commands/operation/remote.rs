//! Runs a command through a gateway's admin API.

use super::arguments::to_api_request;
use super::definition::format_error_chain;
use super::terminal::{Terminal, replace_control_characters};
use anyhow::{Context, Result, anyhow, bail};
use clap::ArgMatches;
use serde_json::Value;
use std::fmt;
use tenfour_admin::commands::{CommandEvent, CommandOutcome, EVENT_STREAM_MEDIA_TYPE, PATH_PREFIX};
use tenfour_client::ClientError;
use tenfour_client::admin::AdminClient;
use tenfour_client::aws_profile::AwsSettings;
use tenfour_daemon::exit::CheckFailed;

const CONNECTION_LOST_MESSAGE: &str = "the connection to the gateway closed before the command finished; the command may have taken effect";

/// The gateway did not start the command.
#[derive(Debug)]
pub(super) struct RequestError {
    message: String,
    /// Whether the gateway responded that the cluster is unavailable.
    pub(super) is_outage: bool,
}

impl std::error::Error for RequestError {}

impl fmt::Display for RequestError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

pub(super) struct AdminApiCall {
    client: AdminClient,
    endpoint_url: String,
    request_path: String,
    request_body: String,
}

impl AdminApiCall {
    pub(super) fn new(
        endpoint_url: &str,
        aws_settings: &AwsSettings,
        matches: &ArgMatches,
    ) -> Result<Self> {
        let (command_path, json_arguments) = to_api_request(matches)?;
        let credentials = aws_settings.credentials()?;
        let client = AdminClient::new(
            endpoint_url,
            (&credentials.access_key, &credentials.secret_key),
            credentials.session_token.as_deref(),
            aws_settings.ca_bundle_path.as_deref(),
        )?;
        Ok(Self {
            client,
            endpoint_url: endpoint_url.to_owned(),
            request_path: format!("{PATH_PREFIX}{command_path}"),
            request_body: Value::Object(json_arguments).to_string(),
        })
    }

    pub(super) async fn send_and_show_output(&self, terminal: &Terminal) -> Result<()> {
        let response = self
            .client
            .post(
                &self.request_path,
                self.request_body.clone(),
                EVENT_STREAM_MEDIA_TYPE,
            )
            .await;
        let mut event_lines = response.map_err(|error| self.to_readable_error(error))?;
        while let Some(line) = event_lines
            .next_line()
            .await
            .context(CONNECTION_LOST_MESSAGE)?
        {
            if line.is_empty() {
                continue;
            }
            match serde_json::from_slice(&line).with_context(|| {
                format!(
                    "failed to parse the response from {}: it may not be a tenfour gateway",
                    self.endpoint_url
                )
            })? {
                CommandEvent::End(outcome) => {
                    // Read the response to its end, so that the gateway does not log the request as
                    // aborted.
                    drop(event_lines.next_line().await);
                    return match outcome {
                        CommandOutcome::Succeeded => Ok(()),
                        CommandOutcome::CheckFailed => Err(CheckFailed.into()),
                        CommandOutcome::Failed { message } => {
                            Err(anyhow!(replace_control_characters(&message)))
                        }
                    };
                }
                event => terminal.show_event(event),
            }
        }
        bail!(CONNECTION_LOST_MESSAGE)
    }

    fn to_readable_error(&self, error: ClientError) -> RequestError {
        let ClientError::Status { status, text } = error else {
            return RequestError {
                message: format_error_chain(&error.into()),
                is_outage: false,
            };
        };
        let endpoint_url = &self.endpoint_url;
        let error_json = serde_json::from_str::<Value>(&text).unwrap_or_default();
        let message = match (error_json["code"].as_str(), error_json["message"].as_str()) {
            (Some("NotFound"), _) => {
                format!(
                    "the gateway at {endpoint_url} does not support this command: upgrade the gateway"
                )
            }
            (Some(code), Some(message)) => format!("{code}: {message}"),
            _ => format!("{endpoint_url} responded with {status}: {text}"),
        };
        RequestError {
            message: replace_control_characters(&message),
            is_outage: error_json["code"] == "ServiceUnavailable",
        }
    }
}
