//! `tenfour admin kms`: manages the cluster's encryption keys, and checks external key services.

use super::key_usage::{self, KeyUsageArguments};
use anyhow::{Context, Result, bail};
use std::io::{Write, stdin, stdout};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_daemon::config::{ClusterSection, GatewayKeys, gateway_keys, services};
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::report::keys::buckets_using_key;
use tenfour_daemon::table;
use tenfour_kms::deletion::delete_after;
use tenfour_kms::keyring::{
    DEFAULT_KEY, DELETION_TIME_UNSET, DocumentChanges, KeyState, Keyring, RingKey,
};
use tenfour_kms::master::MasterKey;
use tenfour_kms::service::Services;
use tenfour_kms::store::{KeyringStore as _, change};
use tenfour_kms::{KeyError, KeysConfig, now_s};
use tenfour_metadata_client::Metadata;
use tenfour_report::units::{Period, age};

/// Default waiting period before a key is deleted, the same as in AWS KMS.
const WAIT_DEFAULT: Period = Period(Duration::from_hours(30 * 24));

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
        #[arg(long, value_name = "TIME", default_value_t = WAIT_DEFAULT)]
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
    fn keys(&self) -> Result<GatewayKeys> {
        let file = match &self.which.config {
            Some(file) => file.clone(),
            None => self.which.data.join("gateway-1").join("config.toml"),
        };
        let configured = gateway_keys(&file)?;
        Ok(GatewayKeys {
            master_key_file: self.master_key_file.clone().or(configured.master_key_file),
            ..configured
        })
    }

    pub(super) fn section(&self) -> Result<ClusterSection> {
        self.which.section()
    }

    /// Returns the key configuration that an in-process gateway needs to encrypt objects.
    pub(super) fn keys_config(&self) -> Result<KeysConfig> {
        self.keys()?.config()
    }

    async fn connect_metadata(&self) -> Result<Metadata> {
        connect(&self.which.section()?).await
    }

    async fn update_keyring(
        &self,
        decide: impl Fn(&Keyring) -> Result<DocumentChanges, KeyError> + Send,
    ) -> Result<()> {
        change(&self.connect_metadata().await?, decide)
            .await
            .context("nothing was changed")
            .map(drop)
    }

    async fn update_key(
        &self,
        id: &str,
        update: impl Fn(&RingKey) -> Result<RingKey, KeyError> + Send + Sync,
    ) -> Result<()> {
        self.update_keyring(|keyring| update(keyring.find(id)?).map(|key| keyring.put(&key)))
            .await
    }
}

pub(super) async fn run(command: KmsCommand) -> Result<()> {
    match command {
        KmsCommand::List(kms) => list(&kms).await,
        KmsCommand::Usage(arguments) => key_usage::run(arguments).await,
        KmsCommand::Status(kms) => status(&kms).await,
        KmsCommand::Create {
            id,
            description,
            of: kms,
        } => {
            let master_keys = kms.keys()?.master_keys()?;
            kms.update_keyring(|keyring| keyring.create(&master_keys, &id, &description, now_s()))
                .await
        }
        KmsCommand::Rotate { id, of: kms } => {
            let master_keys = kms.keys()?.master_keys()?;
            kms.update_keyring(|keyring| keyring.rotate(&master_keys, &id, now_s()))
                .await
        }
        KmsCommand::Disable { id, of: kms } => kms.update_key(&id, RingKey::disabled).await,
        KmsCommand::Enable { id, of: kms } => kms.update_key(&id, RingKey::enabled).await,
        KmsCommand::Restrict { id, of: kms } => {
            kms.update_key(&id, |key| Ok(key.restricted(true))).await
        }
        KmsCommand::Unrestrict { id, of: kms } => {
            kms.update_key(&id, |key| Ok(key.restricted(false))).await
        }
        KmsCommand::CancelDeletion { id, of: kms } => {
            kms.update_key(&id, RingKey::deletion_cancelled).await?;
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
    let time_s = metadata.time_s().await?.unwrap_or_default();
    let row = |key: &RingKey| {
        let state = match (key.state, key.delete_at_s) {
            (KeyState::Enabled, _) if key.restricted => "enabled, restricted".to_owned(),
            (KeyState::Enabled, _) => "enabled".to_owned(),
            (KeyState::Disabled, _) => "disabled".to_owned(),
            (KeyState::PendingDeletion, Some(DELETION_TIME_UNSET)) => {
                "deletion incomplete: run delete again".to_owned()
            }
            (KeyState::PendingDeletion, delete_at_s) => {
                let remaining_s = delete_at_s.unwrap_or_default().saturating_sub(time_s);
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
            &format!("{} ago", age(key.created_s * 1000)),
            &format!("{} ago", age(rotated_at_s * 1000)),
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
    table::print(&header, &keyring.keys().map(row).collect::<Vec<_>>());
    for id in keyring.unreadable_ids() {
        println!("  {id}: its document was written by a newer version of tenfour, or is damaged");
    }
    if keyring.keys().next().is_none() {
        println!(
            "no keys yet: {DEFAULT_KEY:?} is created when the first object is encrypted with SSE-S3"
        );
    }
    Ok(())
}

async fn status(kms: &KmsArguments) -> Result<()> {
    let keys = kms.keys()?;
    let master_keys = keys.master_keys()?;
    let keyring = Keyring::from_config(&*kms.connect_metadata().await?.refresh_config().await?);
    let mut is_healthy = true;
    let names: Vec<_> = master_keys.iter().map(MasterKey::name).collect();
    println!(
        "available master keys: {}",
        if names.is_empty() {
            "none".to_owned()
        } else {
            names.join(", ")
        }
    );
    for key in keyring.keys() {
        match key.check(&master_keys) {
            Ok(()) => println!("key {}: can be unsealed", key.id),
            Err(error) => {
                is_healthy = false;
                println!("key {}: {error}", key.id);
            }
        }
    }
    for (service, response) in Services::new(&services(&keys.kms)?)?.check().await {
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

async fn delete(id: &str, wait: Period, confirm: Option<String>, kms: &KmsArguments) -> Result<()> {
    let config = kms.connect_metadata().await?.refresh_config().await?;
    let keyring = Keyring::from_config(&config);
    let key = keyring.find(id)?;
    let buckets = buckets_using_key(&config, id);
    eprintln!(
        "All versions of every object encrypted with the key {id} will become permanently \
         unreadable in {wait}. After that, this cannot be undone. `tenfour admin kms usage {id}` \
         counts these objects."
    );
    if id == DEFAULT_KEY {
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
    delete_after(&kms.connect_metadata().await?, id, wait.0)
        .await
        .context("failed to schedule the deletion of the key")?;
    println!(
        "the key {id} is now unusable, and will be deleted in {wait}; until then, `tenfour admin \
         kms cancel-deletion {id}` cancels the deletion"
    );
    Ok(())
}

/// Reseals all keys with the newest master key. A gateway without that master key can no longer use
/// any key, and this command cannot verify that every gateway has it.
async fn reseal(kms: &KmsArguments) -> Result<()> {
    let master_keys = kms.keys()?.master_keys()?;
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
