//! `tenfour admin encrypt`: encrypts the plaintext objects of a bucket.

use super::kms::MasterKeyArguments;
use crate::commands::session::{Session, noteln};
use anyhow::{Context, Result, bail};
use serde_json::json;

use tenfour_gateway::Gateway;
use tenfour_gateway::jobs::encrypt::{EncryptionProgress, EncryptionScope};
use tenfour_metadata_client::api::index::VersionEntry;
use tenfour_ops::OpError;
use tenfour_ops::requester::{Requester, root_user};
use tenfour_rdma::Fabric;
use tenfour_report::units::ByteSize;
use tenfour_types::BucketName;

/// Options of `tenfour admin encrypt`.
#[derive(clap::Args, Clone, Debug)]
pub struct EncryptArguments {
    /// Bucket to encrypt. Its objects are encrypted with the bucket's default encryption
    /// (`PutBucketEncryption`). If the bucket has no default, SSE-S3 is used.
    #[arg(long, value_name = "BUCKET")]
    bucket: String,
    /// Encrypt only objects whose keys have this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: String,
    /// Encrypt only objects whose keys sort after KEY. Use this to resume an earlier run.
    #[arg(long, value_name = "KEY")]
    after: Option<String>,
    /// Maximum rate of encryption, in bytes per second [default: unlimited].
    #[arg(long, value_name = "SIZE")]
    bandwidth: Option<ByteSize>,
    /// Transport to the nodes: auto, verbs, shm or tcp.
    #[arg(long, default_value_t = Fabric::Auto)]
    fabric: Fabric,
    #[command(flatten)]
    master_keys: MasterKeyArguments,
}

/// Encrypts the bucket's unencrypted objects, showing progress.
pub async fn run(session: &Session, arguments: EncryptArguments) -> Result<()> {
    let master_keys = arguments.master_keys.load(session)?;
    let mut last_progress = EncryptionProgress::default();
    let result = session
        .with_gateway(arguments.fabric, master_keys, async |gateway| {
            encrypt_objects(gateway, &arguments, session, &mut last_progress).await
        })
        .await;

    let progress = result.with_context(|| match &last_progress.resume_after {
        Some(key) => {
            format!(
                "encryption is incomplete: some existing objects are still unencrypted (run the \
                 command again, or resume with --after {key:?})"
            )
        }
        None if last_progress.encrypted_versions > 0 => {
            "encryption is incomplete (run the command again)".to_owned()
        }
        None => "nothing was encrypted".to_owned(),
    })?;
    session.print(format_summary(&progress));
    session.set_result(json!({
        "encrypted": progress.encrypted_versions, "encrypted_bytes": progress.encrypted_bytes,
        "already_encrypted": progress.skipped_versions, "failed": progress.failed_versions,
    }));
    match progress.failed_versions {
        0 => Ok(()),
        failed_count => bail!("{failed_count} objects could not be encrypted"),
    }
}

async fn encrypt_objects(
    gateway: &Gateway,
    arguments: &EncryptArguments,
    session: &Session,
    last_progress: &mut EncryptionProgress,
) -> Result<EncryptionProgress> {
    let config = gateway.metadata().refresh_config().await?;
    let root = root_user(&config).context("the cluster has no root user")?;
    let bucket_name = BucketName::new(&arguments.bucket)?;
    let access_request =
        Requester::new(&root.access_key, &root.secret_key).access_request(bucket_name, None);
    let scope = EncryptionScope {
        single_commit_bytes_max: None,
        prefix: arguments.prefix.clone(),
        start_after: arguments.after.clone(),
        max_bytes_per_second: arguments.bandwidth.map(|size| size.0),
    };
    let on_progress =
        |progress: &EncryptionProgress, version: &VersionEntry, error: Option<OpError>| {
            if let Some(error) = error {
                noteln!(
                    session,
                    "failed to encrypt {} (version {}): {error}",
                    version.key,
                    version.attributes.id
                );
            }
            session.report_progress(|| format_summary(progress));
            last_progress.clone_from(progress);
        };
    Ok(gateway
        .encrypt_bucket(&access_request, &scope, on_progress)
        .await?)
}

fn format_summary(progress: &EncryptionProgress) -> String {
    let EncryptionProgress {
        encrypted_versions: encrypted_count,
        encrypted_bytes,
        skipped_versions: skipped_count,
        ..
    } = progress;
    format!(
        "{encrypted_count} objects encrypted ({}), {skipped_count} were already encrypted",
        ByteSize(*encrypted_bytes)
    )
}

#[cfg(test)]
mod tests {
    use crate::commands::admin::AdminCommand;
    use clap::{Command, Subcommand as _};

    #[test]
    fn help_mentions_noncurrent_versions_and_last_modified() {
        let mut admin_command = AdminCommand::augment_subcommands(Command::new("admin"));
        let help = admin_command
            .find_subcommand_mut("encrypt")
            .unwrap()
            .render_long_help()
            .to_string();
        let help_words: Vec<&str> = help.split_whitespace().collect();
        let help = help_words.join(" ");
        assert!(
            help.contains("Last-Modified") && help.contains("noncurrent versions"),
            "{help}"
        );
    }
}
