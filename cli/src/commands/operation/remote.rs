//! Runs a command through a gateway's admin API.

use super::arguments::to_json;
use super::aws_profile::AwsSettings;
use super::terminal::{Terminal, replace_control_characters};
use anyhow::{Context, Result, anyhow, bail};
use clap::ArgMatches;
use serde_json::Value;
use tenfour_admin::commands::{EVENT_STREAM_MEDIA_TYPE, Event, Outcome, PATH_PREFIX};
use tenfour_client::ClientError;
use tenfour_client::admin::AdminClient;
use tenfour_daemon::exit::CheckFailed;

const CONNECTION_LOST_MESSAGE: &str = "the connection to the gateway closed before the command finished; the command may have taken effect";

pub(super) struct AdminApiCall {
    client: AdminClient,
    endpoint: String,
    path: String,
    body: String,
}

impl AdminApiCall {
    pub(super) fn new(
        endpoint: &str,
        settings: &AwsSettings,
        matches: &ArgMatches,
    ) -> Result<Self> {
        let (name, fields) = to_json(matches)?;
        let credentials = settings.credentials()?;
        let client = AdminClient::new(
            endpoint,
            (&credentials.access_key, &credentials.secret_key),
            credentials.session_token.as_deref(),
            settings.ca_bundle.as_deref(),
        )?;
        Ok(Self {
            client,
            endpoint: endpoint.to_owned(),
            path: format!("{PATH_PREFIX}{name}"),
            body: Value::Object(fields).to_string(),
        })
    }

    pub(super) async fn run(&self, terminal: &Terminal) -> Result<()> {
        let response = self
            .client
            .post(&self.path, self.body.clone(), EVENT_STREAM_MEDIA_TYPE)
            .await;
        let mut lines = response.map_err(|error| self.to_readable_error(error))?;
        while let Some(line) = lines.next_line().await.context(CONNECTION_LOST_MESSAGE)? {
            if line.is_empty() {
                continue;
            }
            match serde_json::from_slice(&line)
                .with_context(|| format!("{} is not a tenfour gateway", self.endpoint))?
            {
                Event::End(outcome) => {
                    // Read the response to its end, so that the gateway does not log it as aborted.
                    drop(lines.next_line().await);
                    return match outcome {
                        Outcome::Succeeded => Ok(()),
                        Outcome::CheckFailed => Err(CheckFailed.into()),
                        Outcome::Failed { message } => {
                            Err(anyhow!(replace_control_characters(&message)))
                        }
                    };
                }
                event => terminal.show(event),
            }
        }
        bail!(CONNECTION_LOST_MESSAGE)
    }

    fn to_readable_error(&self, error: ClientError) -> anyhow::Error {
        let ClientError::Status { status, text } = error else {
            return error.into();
        };
        let (endpoint, body) = (
            &self.endpoint,
            serde_json::from_str::<Value>(&text).unwrap_or_default(),
        );
        let message = match (body["code"].as_str(), body["message"].as_str()) {
            (Some("NotFound"), _) => {
                format!(
                    "the gateway at {endpoint} does not support this command: upgrade the gateway"
                )
            }
            (Some(code), Some(message)) => format!("{code}: {message}"),
            _ => format!("{endpoint} responded with {status}: {text}"),
        };
        anyhow!(replace_control_characters(&message))
    }
}
