//! `tenfour admin kms`: manages the cluster's encryption keys, and checks external key services.
//! The keys are stored in the cluster's keyring, encrypted (sealed) with a master key.

use super::key_usage::{self, KeyUsageArguments};
use crate::commands::session::{Session, noteln, outln};
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_ops::dates::iso_date;

use tenfour_daemon::report::keys::buckets_using_key;
use tenfour_kms::deletion::schedule_deletion;
use tenfour_kms::keyring::{
    DEFAULT_KEY_ID, DELETION_TIME_UNSET, DocumentChanges, KeyState, Keyring, KeyringKey,
};
use tenfour_kms::master::{MasterKey, MasterKeys};
use tenfour_kms::service::KeyServices;
use tenfour_kms::store::{KeyringStore as _, update_keyring};
use tenfour_kms::{KeyError, KeysConfig, now_s};
use tenfour_report::units::{Period, format_age_since};

/// Default waiting period before a key is deleted, the same as in AWS KMS.
const DEFAULT_DELETION_DELAY: Period = Period(Duration::from_hours(30 * 24));

/// Options that locate the master keys. A master key encrypts the cluster's encryption keys.
#[derive(clap::Args, Clone, Debug)]
pub struct MasterKeyArguments {
    /// File with the master keys [default: the master key file in the cluster's directory, or the
    /// one named in the gateway configuration given by --config].
    #[arg(long, value_name = "FILE")]
    master_key_file: Option<PathBuf>,
}

/// Subcommands of `tenfour admin kms`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum KmsCommand {
    /// List the cluster's keys, and the buckets that use each one as their default key.
    List(MasterKeyArguments),
    /// Count the objects in each bucket by encryption key, including unencrypted objects. Scans all
    /// object versions. Uploads in progress are not counted.
    Usage(KeyUsageArguments),
    /// Check that the master keys can decrypt the cluster's encryption keys, and that the
    /// configured external key services respond. Exits with status 1 if a check fails.
    Status(MasterKeyArguments),
    /// Create a key for SSE-KMS.
    Create {
        /// Key id, used in requests: letters, digits, `-`, `_` and `.`.
        id: String,
        /// Free-text description of the key.
        #[arg(long, default_value = "")]
        description: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Generate new key material for future writes. Existing objects are unchanged and stay
    /// readable.
    Rotate {
        /// Key id.
        id: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Disable a key. Objects that use it cannot be read or written until it is enabled again.
    Disable {
        /// Key id.
        id: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Enable a disabled key.
    Enable {
        /// Key id.
        id: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Require explicit permission to use a key. SSE-KMS requests that use the key then need a
    /// policy that allows kms:GenerateDataKey (to write) or kms:Decrypt (to read).
    Restrict {
        /// Key id.
        id: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Lift the restriction on a key. Permission to read or write an object is then enough to use
    /// the key.
    Unrestrict {
        /// Key id.
        id: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Delete a key after a waiting period. All objects encrypted with it become permanently
    /// unreadable.
    Delete {
        /// Key id.
        id: String,
        /// Time until the key is deleted, measured by the cluster's clock. During this period the
        /// key cannot be used, but `cancel-deletion` can still restore it.
        #[arg(long, value_name = "TIME", default_value_t = DEFAULT_DELETION_DELAY)]
        wait: Period,
        /// Repeat the key id to skip the confirmation prompt.
        #[arg(long, value_name = "ID")]
        confirm: Option<String>,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Cancel the deletion of a key. The key stays disabled until you run `enable`.
    CancelDeletion {
        /// Key id.
        id: String,
        #[command(flatten)]
        master_keys: MasterKeyArguments,
    },
    /// Re-encrypt all of the cluster's keys with the last master key in the master key file. Every
    /// gateway must already have that master key.
    Reseal(MasterKeyArguments),
}

impl MasterKeyArguments {
    pub(crate) fn load(&self, session: &Session) -> Result<KeysConfig> {
        session.keys_config(self.master_key_file.as_deref())
    }
}

async fn commit_keyring_changes(
    session: &Session,
    compute_changes: impl Fn(&Keyring) -> Result<DocumentChanges, KeyError> + Send,
) -> Result<()> {
    let result = update_keyring(&session.metadata().await?, compute_changes).await;
    result
        .context("failed to update the cluster's encryption keys; nothing was changed")
        .map(drop)
}

async fn commit_key_change(
    session: &Session,
    key_id: &str,
    update_key: impl Fn(&KeyringKey) -> Result<KeyringKey, KeyError> + Send + Sync,
) -> Result<()> {
    commit_keyring_changes(session, |keyring| {
        update_key(keyring.find(key_id)?).map(|key| keyring.changes_to_store_key(&key))
    })
    .await
}

pub(super) async fn run(session: &Session, command: KmsCommand) -> Result<()> {
    match command {
        KmsCommand::List(_) => list_keys(session).await,
        KmsCommand::Usage(arguments) => key_usage::run(session, arguments).await,
        KmsCommand::Status(master_keys) => {
            check_keys_and_services(session, master_keys.load(session)?).await
        }
        KmsCommand::Create {
            id,
            description,
            master_keys,
        } => {
            let master_keys = master_keys.load(session)?.master_keys;
            commit_keyring_changes(session, |keyring| {
                keyring.changes_to_create_key(&master_keys, &id, &description, now_s())
            })
            .await?;
            outln!(session, "created the key {id}");
            Ok(())
        }
        KmsCommand::Rotate { id, master_keys } => {
            let master_keys = master_keys.load(session)?.master_keys;
            commit_keyring_changes(session, |keyring| {
                keyring.changes_to_rotate_key(&master_keys, &id, now_s())
            })
            .await?;
            outln!(session, "rotated the key {id}");
            Ok(())
        }
        KmsCommand::Disable { id, .. } => {
            commit_key_change(session, &id, KeyringKey::to_disabled).await
        }
        KmsCommand::Enable { id, .. } => {
            commit_key_change(session, &id, KeyringKey::to_enabled).await
        }
        KmsCommand::Restrict { id, .. } => {
            commit_key_change(session, &id, |key| Ok(key.with_restricted(true))).await
        }
        KmsCommand::Unrestrict { id, .. } => {
            commit_key_change(session, &id, |key| Ok(key.with_restricted(false))).await
        }
        KmsCommand::CancelDeletion { id, .. } => {
            commit_key_change(session, &id, KeyringKey::with_deletion_cancelled).await?;
            outln!(
                session,
                "deletion of the key {id} is cancelled, and the key is disabled; run `tenfour \
                 admin kms enable {id}` to use it again"
            );
            Ok(())
        }
        KmsCommand::Delete {
            id, wait, confirm, ..
        } => schedule_key_deletion(&id, wait, confirm, session).await,
        KmsCommand::Reseal(master_keys) => {
            reseal_all_keys(session, &master_keys.load(session)?.master_keys).await
        }
    }
}

async fn list_keys(session: &Session) -> Result<()> {
    let metadata = session.metadata().await?;
    let config = metadata.refresh_config().await?;
    let keyring = Keyring::from_config(&config);
    let cluster_time_s = metadata.cluster_time_s().await?.unwrap_or_default();
    let format_row = |key: &KeyringKey| {
        let state = match (key.state, key.delete_at_s) {
            (KeyState::Enabled, _) if key.restricted => "enabled, restricted".to_owned(),
            (KeyState::Enabled, _) => "enabled".to_owned(),
            (KeyState::Disabled, _) => "disabled".to_owned(),
            (KeyState::PendingDeletion, Some(DELETION_TIME_UNSET)) => {
                "deletion incomplete: run `tenfour admin kms delete` again".to_owned()
            }
            (KeyState::PendingDeletion, delete_at_s) => {
                let remaining_s = delete_at_s
                    .unwrap_or_default()
                    .saturating_sub(cluster_time_s);
                format!(
                    "to be deleted in {}",
                    tenfour_report::units::format_elapsed(remaining_s)
                )
            }
        };
        let rotated_at_s = key.versions.last().map_or(0, |version| version.created_s);
        let cells = [
            &key.id,
            &state,
            &format!("{} ago", format_age_since(key.created_s * 1000)),
            &format!("{} ago", format_age_since(rotated_at_s * 1000)),
            &key.versions.len().to_string(),
            &buckets_using_key(&config, &key.id).join(" "),
            &key.description,
        ];
        cells
            .map(|cell| {
                if cell.is_empty() {
                    "-".to_owned()
                } else {
                    cell.clone()
                }
            })
            .to_vec()
    };
    let key_to_json = |key: &KeyringKey| {
        json!({
            "id": key.id, "state": key.state, "restricted": key.restricted, "description": key.description,
            "created": iso_date(key.created_s * 1000), "versions": key.versions.len(),
            "rotated": key.versions.last().map(|version| iso_date(version.created_s * 1000)),
            "default_for_buckets": buckets_using_key(&config, &key.id),
        })
    };
    session.set_result(keyring.keys().map(key_to_json).collect());
    let header = [
        "key",
        "state",
        "created",
        "last rotated",
        "versions",
        "default for buckets",
        "description",
    ];
    session.print_table(&header, &keyring.keys().map(format_row).collect::<Vec<_>>());
    for key_id in keyring.unparsable_ids() {
        outln!(
            session,
            "  {key_id}: cannot read this key's record: it was written by a newer version of tenfour, or is damaged"
        );
    }
    if keyring.keys().next().is_none() {
        outln!(
            session,
            "no keys yet: {DEFAULT_KEY_ID:?} is created when the first object is encrypted with SSE-S3"
        );
    }
    Ok(())
}

async fn check_keys_and_services(session: &Session, keys_config: KeysConfig) -> Result<()> {
    let master_keys = keys_config.master_keys;
    let mut key_reports = Vec::new();
    let mut service_reports = Vec::new();
    let keyring = Keyring::from_config(&*session.metadata().await?.refresh_config().await?);
    let mut is_healthy = true;
    let master_key_names: Vec<_> = master_keys.iter().map(MasterKey::name).collect();
    outln!(
        session,
        "available master keys: {}",
        if master_key_names.is_empty() {
            "none".to_owned()
        } else {
            master_key_names.join(", ")
        }
    );
    for key in keyring.keys() {
        let unseal_result = key.check_can_unseal(&master_keys);
        key_reports.push(
            json!({ "id": key.id, "error": unseal_result.as_ref().err().map(ToString::to_string) }),
        );
        match unseal_result {
            Ok(()) => outln!(session, "key {}: can be unsealed", key.id),
            Err(error) => {
                is_healthy = false;
                outln!(session, "key {}: {error}", key.id);
            }
        }
    }
    for (service, self_test_result) in KeyServices::new(&keys_config.services)?.self_test().await {
        service_reports.push(json!({ "service": service, "error": self_test_result.as_ref().err().map(ToString::to_string) }));
        match self_test_result {
            Ok(elapsed) => outln!(
                session,
                "{service}: responded in {} ms",
                elapsed.as_millis()
            ),
            Err(error) => {
                is_healthy = false;
                outln!(session, "{service}: {error}");
            }
        }
    }
    session.set_result(json!({ "ok": is_healthy, "master_keys": master_key_names, "keys": key_reports, "services": service_reports }));
    if is_healthy {
        Ok(())
    } else {
        Err(tenfour_daemon::exit::CheckFailed.into())
    }
}

async fn schedule_key_deletion(
    key_id: &str,
    waiting_period: Period,
    confirm_flag_value: Option<String>,
    session: &Session,
) -> Result<()> {
    let config = session.metadata().await?.refresh_config().await?;
    let keyring = Keyring::from_config(&config);
    let key = keyring.find(key_id)?;
    let buckets_defaulting_to_key = buckets_using_key(&config, key_id);
    noteln!(
        session,
        "All versions of every object encrypted with the key {key_id} will become permanently \
         unreadable in {waiting_period}. Once deleted, the key cannot be recovered. `tenfour admin kms usage {key_id}` \
         counts these objects."
    );
    if key_id == DEFAULT_KEY_ID {
        noteln!(
            session,
            "This is the SSE-S3 key: it protects every encrypted object that was stored without naming a key."
        );
    }
    if !buckets_defaulting_to_key.is_empty() {
        noteln!(
            session,
            "These buckets use this key as their default: {}",
            buckets_defaulting_to_key.join(" ")
        );
    }
    if key.versions.len() > 1 {
        noteln!(
            session,
            "The key has been rotated: objects stored before the rotation will be lost too."
        );
    }
    let confirmation = match confirm_flag_value {
        Some(confirmation) => confirmation,
        None => session.prompt_for_line(
            "To confirm, type the key id: ",
            &format!("--confirm {key_id}"),
        )?,
    };
    if confirmation != key_id {
        bail!(
            "the confirmation {confirmation:?} does not match the key id {key_id:?}; nothing was changed"
        );
    }
    schedule_deletion(&session.metadata().await?, key_id, waiting_period.0)
        .await
        .context("failed to schedule the deletion of the encryption key")?;
    outln!(
        session,
        "the key {key_id} is now unusable, and will be deleted in {waiting_period}; until then, `tenfour admin \
         kms cancel-deletion {key_id}` cancels the deletion"
    );
    Ok(())
}

/// Re-encrypts (reseals) all keys with the newest master key. Afterwards, a gateway that lacks that
/// master key cannot use any encryption key. The operator must first give it to every gateway,
/// because this function cannot check that.
async fn reseal_all_keys(session: &Session, master_keys: &MasterKeys) -> Result<()> {
    let Some(new_master_key) = master_keys.iter().next_back() else {
        bail!("{}", KeyError::NoMasterKey)
    };
    commit_keyring_changes(session, |keyring| {
        keyring.changes_to_reseal(master_keys, new_master_key)
    })
    .await?;
    outln!(
        session,
        "all keys are now sealed with the master key {}; gateways no longer need any other master \
         key",
        new_master_key.name()
    );
    Ok(())
}
