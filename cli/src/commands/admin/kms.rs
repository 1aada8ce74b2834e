//! `tenfour admin kms`: manages the cluster's encryption keys, and checks external key services.

use super::key_usage::{self, KeyUsageArguments};
use anyhow::{Context, Result, bail};
use std::io::{Write, stdin, stdout};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_daemon::config::{ClusterSection, GatewayKeys, read_gateway_keys, service_configs};
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::report::keys::buckets_using_key;
use tenfour_daemon::table;
use tenfour_kms::deletion::delete_after;
use tenfour_kms::keyring::{
    DEFAULT_KEY_ID, DELETION_TIME_UNSET, DocumentChanges, KeyState, Keyring, KeyringKey,
};
use tenfour_kms::master::MasterKey;
use tenfour_kms::service::Services;
use tenfour_kms::store::{KeyringStore as _, update_keyring};
use tenfour_kms::{KeyError, KeysConfig, now_s};
use tenfour_metadata_client::Metadata;
use tenfour_report::units::{Period, format_age_since};

/// Default waiting period before a key is deleted, the same as in AWS KMS.
const DEFAULT_DELETION_DELAY: Period = Period(Duration::from_hours(30 * 24));

/// Cluster and master key options.
#[derive(clap::Args, Clone, Debug)]
pub struct KmsArguments {
    /// Cluster to connect to.
    #[command(flatten)]
    which: ClusterArguments,
    /// File with the master keys [default: the one in the cluster's directory, or in the gateway
    /// configuration given by --config].
    #[arg(long, value_name = "FILE")]
    master_key_file: Option<PathBuf>,
}

/// Subcommands of `tenfour admin kms`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum KmsCommand {
    /// List the cluster's keys, and the buckets that use each as their default.
    List(KmsArguments),
    /// Count the objects in each bucket by encryption key, including unencrypted ones. Scans all
    /// versions; uploads in progress are not counted.
    Usage(KeyUsageArguments),
    /// Check that the master keys can unseal the cluster's keys and that the configured key
    /// services respond; exit status 1 if not.
    Status(KmsArguments),
    /// Create a key for SSE-KMS.
    Create {
        /// Key id, used in requests: letters, digits, `-`, `_` and `.`.
        id: String,
        /// Free-text description of the key.
        #[arg(long, default_value = "")]
        description: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Generate new key material for future writes. Existing objects are unchanged and stay
    /// readable.
    Rotate {
        /// Key id.
        id: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Disable a key. Objects that use it cannot be read or written until it is enabled again.
    Disable {
        /// Key id.
        id: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Enable a disabled key.
    Enable {
        /// Key id.
        id: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Require a policy for using a key with SSE-KMS: kms:GenerateDataKey to write, and kms:Decrypt
    /// to read.
    Restrict {
        /// Key id.
        id: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Allow anyone who may read or write the objects to use a key.
    Unrestrict {
        /// Key id.
        id: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Delete a key after a waiting period. All objects encrypted with it become permanently
    /// unreadable.
    Delete {
        /// Key id.
        id: String,
        /// Waiting period, measured in cluster time. During it the key cannot be used, and
        /// `cancel-deletion` can still cancel the deletion.
        #[arg(long, value_name = "TIME", default_value_t = DEFAULT_DELETION_DELAY)]
        wait: Period,
        /// Repeat the key id to skip the confirmation prompt.
        #[arg(long, value_name = "ID")]
        confirm: Option<String>,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Cancel the deletion of a key. The key stays disabled until it is enabled.
    CancelDeletion {
        /// Key id.
        id: String,
        /// Cluster to connect to.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Reseal all keys with the last master key in the file. Every gateway must already have that
    /// key.
    Reseal(KmsArguments),
}

impl KmsArguments {
    fn load_gateway_keys(&self) -> Result<GatewayKeys> {
        let config_path = match &self.which.config {
            Some(file) => file.clone(),
            None => self.which.data.join("gateway-1").join("config.toml"),
        };
        let configured_keys = read_gateway_keys(&config_path)?;
        Ok(GatewayKeys {
            master_key_file: self
                .master_key_file
                .clone()
                .or(configured_keys.master_key_file),
            ..configured_keys
        })
    }

    pub(super) fn section(&self) -> Result<ClusterSection> {
        self.which.load_cluster_section()
    }

    /// Returns the key configuration that an in-process gateway needs to encrypt objects.
    pub(super) fn keys_config(&self) -> Result<KeysConfig> {
        self.load_gateway_keys()?.config()
    }

    async fn connect_metadata(&self) -> Result<Metadata> {
        connect(&self.which.load_cluster_section()?).await
    }

    async fn update_keyring(
        &self,
        compute_changes: impl Fn(&Keyring) -> Result<DocumentChanges, KeyError> + Send,
    ) -> Result<()> {
        update_keyring(&self.connect_metadata().await?, compute_changes)
            .await
            .context("nothing was changed")
            .map(drop)
    }

    async fn update_key(
        &self,
        id: &str,
        update: impl Fn(&KeyringKey) -> Result<KeyringKey, KeyError> + Send + Sync,
    ) -> Result<()> {
        self.update_keyring(|keyring| {
            update(keyring.find(id)?).map(|key| keyring.put_changes(&key))
        })
        .await
    }
}

pub(super) async fn run(command: KmsCommand) -> Result<()> {
    match command {
        KmsCommand::List(kms) => list(&kms).await,
        KmsCommand::Usage(arguments) => key_usage::run(arguments).await,
        KmsCommand::Status(kms) => check_keys(&kms).await,
        KmsCommand::Create {
            id,
            description,
            of: kms,
        } => {
            let master_keys = kms.load_gateway_keys()?.load_master_keys()?;
            kms.update_keyring(|keyring| keyring.create(&master_keys, &id, &description, now_s()))
                .await
        }
        KmsCommand::Rotate { id, of: kms } => {
            let master_keys = kms.load_gateway_keys()?.load_master_keys()?;
            kms.update_keyring(|keyring| keyring.rotate(&master_keys, &id, now_s()))
                .await
        }
        KmsCommand::Disable { id, of: kms } => kms.update_key(&id, KeyringKey::disabled).await,
        KmsCommand::Enable { id, of: kms } => kms.update_key(&id, KeyringKey::enabled).await,
        KmsCommand::Restrict { id, of: kms } => {
            kms.update_key(&id, |key| Ok(key.with_restricted(true)))
                .await
        }
        KmsCommand::Unrestrict { id, of: kms } => {
            kms.update_key(&id, |key| Ok(key.with_restricted(false)))
                .await
        }
        KmsCommand::CancelDeletion { id, of: kms } => {
            kms.update_key(&id, KeyringKey::deletion_cancelled).await?;
            println!(
                "deletion of the key {id} is cancelled, and the key is disabled; run `tenfour \
                 admin kms enable {id}` to use it again"
            );
            Ok(())
        }
        KmsCommand::Delete {
            id,
            wait,
            confirm,
            of: kms,
        } => delete(&id, wait, confirm, &kms).await,
        KmsCommand::Reseal(kms) => reseal(&kms).await,
    }
}

async fn list(kms: &KmsArguments) -> Result<()> {
    let metadata = kms.connect_metadata().await?;
    let config = metadata.refresh_config().await?;
    let keyring = Keyring::from_config(&config);
    let cluster_time_s = metadata.cluster_time_s().await?.unwrap_or_default();
    let format_row = |key: &KeyringKey| {
        let state = match (key.state, key.delete_at_s) {
            (KeyState::Enabled, _) if key.restricted => "enabled, restricted".to_owned(),
            (KeyState::Enabled, _) => "enabled".to_owned(),
            (KeyState::Disabled, _) => "disabled".to_owned(),
            (KeyState::PendingDeletion, Some(DELETION_TIME_UNSET)) => {
                "deletion incomplete: run delete again".to_owned()
            }
            (KeyState::PendingDeletion, delete_at_s) => {
                let remaining_s = delete_at_s
                    .unwrap_or_default()
                    .saturating_sub(cluster_time_s);
                format!(
                    "deleted in {}",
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
    let header = [
        "key",
        "state",
        "created",
        "last rotated",
        "versions",
        "default for buckets",
        "description",
    ];
    table::print(&header, &keyring.keys().map(format_row).collect::<Vec<_>>());
    for id in keyring.unreadable_ids() {
        println!("  {id}: its document was written by a newer version of tenfour, or is damaged");
    }
    if keyring.keys().next().is_none() {
        println!(
            "no keys yet: {DEFAULT_KEY_ID:?} is created when the first object is encrypted with SSE-S3"
        );
    }
    Ok(())
}

async fn check_keys(kms: &KmsArguments) -> Result<()> {
    let keys = kms.load_gateway_keys()?;
    let master_keys = keys.load_master_keys()?;
    let keyring = Keyring::from_config(&*kms.connect_metadata().await?.refresh_config().await?);
    let mut is_healthy = true;
    let master_key_names: Vec<_> = master_keys.iter().map(MasterKey::name).collect();
    println!(
        "available master keys: {}",
        if master_key_names.is_empty() {
            "none".to_owned()
        } else {
            master_key_names.join(", ")
        }
    );
    for key in keyring.keys() {
        match key.check_unsealable(&master_keys) {
            Ok(()) => println!("key {}: can be unsealed", key.id),
            Err(error) => {
                is_healthy = false;
                println!("key {}: {error}", key.id);
            }
        }
    }
    for (service, response) in Services::new(&service_configs(&keys.kms)?)?
        .self_test()
        .await
    {
        match response {
            Ok(elapsed) => println!("{service}: responded in {} ms", elapsed.as_millis()),
            Err(error) => {
                is_healthy = false;
                println!("{service}: {error}");
            }
        }
    }
    if is_healthy {
        Ok(())
    } else {
        Err(tenfour_daemon::exit::CheckFailed.into())
    }
}

async fn delete(
    id: &str,
    waiting_period: Period,
    confirm: Option<String>,
    kms: &KmsArguments,
) -> Result<()> {
    let config = kms.connect_metadata().await?.refresh_config().await?;
    let keyring = Keyring::from_config(&config);
    let key = keyring.find(id)?;
    let buckets = buckets_using_key(&config, id);
    eprintln!(
        "All versions of every object encrypted with the key {id} will become permanently \
         unreadable in {waiting_period}. After that, this cannot be undone. `tenfour admin kms usage {id}` \
         counts these objects."
    );
    if id == DEFAULT_KEY_ID {
        eprintln!(
            "This is the SSE-S3 key: it protects all encrypted objects that did not specify a key."
        );
    }
    if !buckets.is_empty() {
        eprintln!(
            "These buckets use it as their default key: {}",
            buckets.join(" ")
        );
    }
    if key.versions.len() > 1 {
        eprintln!("The key has been rotated: objects stored before the rotation will be lost too.");
    }
    let confirmation = match confirm {
        Some(confirmation) => confirmation,
        None => {
            eprint!("To confirm, type the key id: ");
            let _ = stdout().flush();
            let mut line = String::new();
            stdin().read_line(&mut line)?;
            line.trim().to_owned()
        }
    };
    if confirmation != id {
        bail!("{confirmation:?} does not match {id:?}; nothing was changed");
    }
    delete_after(&kms.connect_metadata().await?, id, waiting_period.0)
        .await
        .context("failed to schedule the deletion of the key")?;
    println!(
        "the key {id} is now unusable, and will be deleted in {waiting_period}; until then, `tenfour admin \
         kms cancel-deletion {id}` cancels the deletion"
    );
    Ok(())
}

/// Reseals all keys with the newest master key. A gateway without that master key can no longer use
/// any key, and this command cannot verify that every gateway has it.
async fn reseal(kms: &KmsArguments) -> Result<()> {
    let master_keys = kms.load_gateway_keys()?.load_master_keys()?;
    let Some(new_master_key) = master_keys.iter().next_back() else {
        bail!("{}", KeyError::NoMasterKey)
    };
    kms.update_keyring(|keyring| keyring.reseal(&master_keys, new_master_key))
        .await?;
    println!(
        "all keys are now sealed with the master key {}; gateways no longer need any other master \
         key",
        new_master_key.name()
    );
    Ok(())
}
