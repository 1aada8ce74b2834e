//! `tenfour admin defaults`: shows and changes the default settings of new buckets.

use crate::commands::session::Session;
use anyhow::{Result, bail};
use serde_json::json;
use tenfour_access::acl_request::Ownership;
use tenfour_access::bucket_defaults::{BucketDefaults, DOCUMENT_NAME};
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};

/// Maximum number of attempts to update the defaults. The defaults share a revision number with the
/// IAM users and policies, so a concurrent IAM change makes an attempt fail.
const ATTEMPTS_MAX: usize = 10;

/// The value of an option that is either on or off.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnOff {
    /// Enabled.
    On,
    /// Disabled.
    Off,
}

/// Options of `tenfour admin defaults`.
#[derive(clap::Args, Clone, Debug)]
pub struct DefaultsArguments {
    /// Object ownership for new buckets: BucketOwnerEnforced (ACLs disabled), BucketOwnerPreferred
    /// or ObjectWriter.
    #[arg(long, value_name = "NAME", value_parser = parse_ownership)]
    object_ownership: Option<Ownership>,
    /// Whether new buckets block all public access.
    #[arg(long, value_name = "SWITCH")]
    public_access_block: Option<OnOff>,
}

fn parse_ownership(name: &str) -> Result<Ownership> {
    let message = "must be BucketOwnerEnforced, BucketOwnerPreferred or ObjectWriter";
    Ownership::from_name(name).ok_or_else(|| anyhow::Error::msg(message))
}

/// Changes the defaults that `arguments` specifies, and then prints all defaults.
pub(super) async fn run(session: &Session, arguments: DefaultsArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    for _ in 0..ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        let current_defaults =
            BucketDefaults::from_document(config.identities.documents.get(DOCUMENT_NAME));
        let requested_public_access_block = arguments
            .public_access_block
            .map(|switch| switch == OnOff::On);
        let new_defaults = BucketDefaults {
            object_ownership: arguments
                .object_ownership
                .unwrap_or(current_defaults.object_ownership),
            public_access_block: requested_public_access_block
                .unwrap_or(current_defaults.public_access_block),
        };
        if new_defaults != current_defaults {
            let documents = vec![(DOCUMENT_NAME.to_owned(), Some(new_defaults.to_document()))];
            let expected_revision = config.identities.revision;
            let change = IdentityChange {
                expected_revision,
                documents,
                ..IdentityChange::default()
            };
            match metadata
                .cluster_command(ClusterCommand::ChangeIdentities { change })
                .await?
            {
                Ok(_) => {}
                Err(ClusterRejection::IdentitiesChanged) => continue,
                Err(error) => bail!("failed to change the bucket defaults: {error}"),
            }
        }
        print_defaults(session, new_defaults);
        return Ok(());
    }
    bail!(
        "failed to change the bucket defaults: {}",
        ClusterRejection::IdentitiesChanged
    )
}

fn print_defaults(session: &Session, defaults: BucketDefaults) {
    session.set_result(json!({ "object_ownership": defaults.object_ownership.name(), "public_access_block": defaults.public_access_block }));
    let public_access_block_text = if defaults.public_access_block {
        "on"
    } else {
        "off"
    };
    let make_row = |name: &str, value: &str| vec![name.to_owned(), value.to_owned()];
    session.print_table(
        &["default for new buckets", ""],
        &[
            make_row("object ownership", defaults.object_ownership.name()),
            make_row("public access block", public_access_block_text),
        ],
    );
}
