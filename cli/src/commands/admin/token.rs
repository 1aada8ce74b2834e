//! `tenfour admin token`: manages join tokens. A token lets its holder add machines with
//! `tenfour join` until it expires or is revoked.

use crate::commands::session::{Session, noteln, outln};
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::time::Duration;
use tenfour_daemon::joining::tokens::{self, HOST_ROLES, TokenRecord};
use tenfour_daemon::joining::{DocumentUpdates, update_documents};
use tenfour_metadata_client::JoinToken;
use tenfour_ops::dates::iso_date;
use tenfour_report::units::{Period, format_age_since, format_elapsed, now_ms};

const DEFAULT_LIFETIME: Period = Period(Duration::from_hours(1));
const TOKEN_ID_HEX_DIGITS: usize = 16;

/// Subcommands of `tenfour admin token`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Create a token and print it. Keep the token secret, because any machine that joins with it
    /// receives the key that authenticates the cluster's processes. When run through a gateway,
    /// this command requires root's access key.
    Create {
        /// How long the token is valid.
        #[arg(long = "for", value_name = "TIME", default_value_t = DEFAULT_LIFETIME)]
        lifetime: Period,
        /// Roles that a machine may run after joining with the token. Only machines that run a
        /// gateway receive the master key for encrypted objects.
        #[arg(long, value_name = "ROLES", value_delimiter = ',', value_parser = HOST_ROLES, default_values = HOST_ROLES)]
        roles: Vec<String>,
    },
    /// List the tokens that have not been revoked.
    List,
    /// Revoke a token. Machines that have already joined are not affected.
    Revoke {
        /// The token's id as shown by `list`, or the full token.
        token: String,
    },
}

pub(super) async fn run(session: &Session, command: TokenCommand) -> Result<()> {
    let cluster_config = session.cluster_section()?;
    let metadata = session.metadata().await?;
    match command {
        TokenCommand::Create {
            lifetime, roles, ..
        } => {
            // Require root, so that no IAM policy can grant this. A token gives access to the
            // cluster key, and whoever holds that key can bypass every policy.
            if !session.caller_permissions().is_root {
                bail!("only root may create a join token; use root's own access key");
            }
            let token = JoinToken::new(&cluster_config.read_cluster_key()?, rand::random());
            let current_time_ms = now_ms();
            let expires_at_ms = current_time_ms.saturating_add(lifetime.0.as_millis() as u64);
            let new_token_record = TokenRecord {
                created_ms: current_time_ms,
                until_ms: expires_at_ms,
                roles,
            };
            update_documents(&metadata, |config| {
                let expired_tokens = tokens::list_records(config)
                    .into_iter()
                    .filter(|(_, token_record)| token_record.until_ms <= current_time_ms);
                let expired_token_removals =
                    expired_tokens.map(|(token_id, _)| tokens::document_update(token_id, None));
                expired_token_removals
                    .chain([tokens::document_update(token.id(), Some(&new_token_record))])
                    .collect::<Result<DocumentUpdates>>()
            })
            .await?;
            session.print(token.to_secret_text());
            let metadata_address = cluster_config
                .metadata
                .first()
                .map(ToString::to_string)
                .unwrap_or_default();
            session.set_result(json!({
                "token": token.to_secret_text(), "id": format!("{:016x}", token.id()), "expires": iso_date(expires_at_ms), "address": metadata_address,
            }));
            noteln!(
                session,
                "the token is valid for {lifetime}; on the new machine, run: tenfour join \
                 {metadata_address} --token …"
            );
        }
        TokenCommand::List => {
            let format_row = |(token_id, token_record): (u64, TokenRecord)| {
                let expiry_text = match token_record.until_ms.checked_sub(now_ms()) {
                    Some(remaining_ms) if remaining_ms > 0 => {
                        format!("in {}", format_elapsed(remaining_ms / 1000))
                    }
                    _ => "expired".to_owned(),
                };
                let created_text = format!("{} ago", format_age_since(token_record.created_ms));
                vec![
                    format!("{token_id:016x}"),
                    created_text,
                    expiry_text,
                    token_record.roles.join(" "),
                ]
            };
            let token_records = tokens::list_records(&*metadata.refresh_config().await?);
            let token_to_json = |(token_id, token_record): (&u64, &TokenRecord)| json!({ "id": format!("{token_id:016x}"), "created": iso_date(token_record.created_ms), "expires": iso_date(token_record.until_ms), "roles": token_record.roles });
            session.set_result(token_records.iter().map(token_to_json).collect());
            session.print_table(
                &["token", "created", "expires", "roles"],
                &token_records
                    .into_iter()
                    .map(format_row)
                    .collect::<Vec<_>>(),
            );
        }
        TokenCommand::Revoke { token, .. } => {
            let token_id = token
                .get(..TOKEN_ID_HEX_DIGITS)
                .and_then(|id_hex| u64::from_str_radix(id_hex, 16).ok());
            let token_id = token_id.context(
                "a join token id must be 16 hexadecimal digits; see `tenfour admin token list`",
            )?;
            update_documents(&metadata, |config| {
                if !tokens::list_records(config).contains_key(&token_id) {
                    bail!("there is no join token {token_id:016x}: it was revoked, or has expired");
                }
                Ok(vec![tokens::document_update(token_id, None)?])
            })
            .await?;
            outln!(session, "revoked the token {token_id:016x}");
        }
    }
    Ok(())
}
