//! `tenfour admin kms`: the cluster's own encryption keys, and the services that have others.

use super::key_usage::{self, KeyUsageArguments};
use anyhow::{Context, Result, bail};
use std::io::{Write, stdin, stdout};
use std::path::PathBuf;
use std::time::Duration;
use tenfour_daemon::config::{ClusterSection, GatewayKeys, gateway_keys, services};
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::report::keys::buckets_of;
use tenfour_daemon::table;
use tenfour_kms::deletion::delete_after;
use tenfour_kms::keyring::{DEFAULT_KEY, DELETION_TIME_UNSET, DocumentChanges, KeyState, Keyring, RingKey};
use tenfour_kms::master::MasterKey;
use tenfour_kms::service::Services;
use tenfour_kms::store::{KeyringStore as _, change};
use tenfour_kms::{KeyError, KeysConfig, now_s};
use tenfour_metadata_client::Metadata;
use tenfour_report::units::{Period, age};

/// As long as Amazon's.
const WAIT_DEFAULT: Period = Period(Duration::from_hours(30 * 24));

/// Which cluster, and where its master key is.
#[derive(clap::Args, Clone, Debug)]
pub struct KmsArguments {
    /// Which cluster.
    #[command(flatten)]
    which: ClusterArguments,
    /// The file with the master keys [default: that of the cluster's folder, or of the gateway whose --config is named].
    #[arg(long, value_name = "FILE")]
    master_key_file: Option<PathBuf>,
}

/// Subcommands of `tenfour admin kms`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum KmsCommand {
    /// List the cluster's own keys, and the buckets that encrypt by each unless a request says otherwise.
    List(KmsArguments),
    /// Count the objects that each key encrypts in each bucket, and those in plain text. It lists all versions; uploads in progress are left out.
    Usage(KeyUsageArguments),
    /// Whether the master key at hand opens the cluster's keys, and whether the key services of the configuration answer; exit status 1 if not.
    Status(KmsArguments),
    /// Create a key, for SSE-KMS.
    Create {
        /// Its id, by which requests name it: letters, digits, `-`, `_` and `.`.
        id: String,
        /// For people.
        #[arg(long, default_value = "")]
        description: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Give a key new key material, for what is stored from now on. Objects stay as they are, and readable.
    Rotate {
        /// Its id.
        id: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Refuse a key from now on: objects that are encrypted by it can be neither read nor stored until it is enabled again.
    Disable {
        /// Its id.
        id: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Take a key again.
    Enable {
        /// Its id.
        id: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Let only those use a key with SSE-KMS whom a policy allows kms:GenerateDataKey (to store) and kms:Decrypt (to read) on it.
    Restrict {
        /// Its id.
        id: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Let everybody use a key who may store or read the objects.
    Unrestrict {
        /// Its id.
        id: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Delete a key after a waiting time, and with it for good whatever is encrypted by it.
    Delete {
        /// Its id.
        id: String,
        /// The waiting time, during which the key is refused and `cancel-deletion` brings it back. It begins and ends by the cluster's time.
        #[arg(long, value_name = "TIME", default_value_t = WAIT_DEFAULT)]
        wait: Period,
        /// The id once more, for scripts: else it is asked for.
        #[arg(long, value_name = "ID")]
        confirm: Option<String>,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Keep a key that was to be deleted. It stays disabled until it is enabled.
    CancelDeletion {
        /// Its id.
        id: String,
        /// Which cluster.
        #[command(flatten)]
        of: KmsArguments,
    },
    /// Seal all keys by another master key, which every gateway has to have by now: the last one of the file.
    Reseal(KmsArguments),
}

impl KmsArguments {
    fn keys(&self) -> Result<GatewayKeys> {
        let file = match &self.which.config {
            Some(file) => file.clone(),
            None => self.which.data.join("gateway-1").join("config.toml"),
        };
        let read = gateway_keys(&file)?;
        Ok(GatewayKeys { master_key_file: self.master_key_file.clone().or(read.master_key_file), ..read })
    }

    /// How to reach the cluster.
    pub(super) fn section(&self) -> Result<ClusterSection> {
        self.which.section()
    }

    /// What a gateway inside this process needs to encrypt objects.
    pub(super) fn keys_config(&self) -> Result<KeysConfig> {
        self.keys()?.config()
    }

    async fn metadata(&self) -> Result<Metadata> {
        connect(&self.which.section()?).await
    }

    async fn change(
        &self,
        decide: impl Fn(&Keyring) -> Result<DocumentChanges, KeyError> + Send,
    ) -> Result<()> {
        change(&self.metadata().await?, decide).await.context("nothing was changed").map(drop)
    }

    async fn set(
        &self,
        id: &str,
        set: impl Fn(&RingKey) -> Result<RingKey, KeyError> + Send + Sync,
    ) -> Result<()> {
        self.change(|ring| set(ring.find(id)?).map(|key| ring.put(&key))).await
    }
}

/// Does it.
pub(super) async fn run(command: KmsCommand) -> Result<()> {
    match command {
        KmsCommand::List(kms) => list(&kms).await,
        KmsCommand::Usage(arguments) => key_usage::run(arguments).await,
        KmsCommand::Status(kms) => status(&kms).await,
        KmsCommand::Create { id, description, of: kms } => {
            let masters = kms.keys()?.master_keys()?;
            kms.change(|ring| ring.create(&masters, &id, &description, now_s())).await
        }
        KmsCommand::Rotate { id, of: kms } => {
            let masters = kms.keys()?.master_keys()?;
            kms.change(|ring| ring.rotate(&masters, &id, now_s())).await
        }
        KmsCommand::Disable { id, of: kms } => kms.set(&id, RingKey::disabled).await,
        KmsCommand::Enable { id, of: kms } => kms.set(&id, RingKey::enabled).await,
        KmsCommand::Restrict { id, of: kms } => kms.set(&id, |key| Ok(key.restricted(true))).await,
        KmsCommand::Unrestrict { id, of: kms } => kms.set(&id, |key| Ok(key.restricted(false))).await,
        KmsCommand::CancelDeletion { id, of: kms } => {
            kms.set(&id, RingKey::deletion_cancelled).await?;
            println!(
                "the key {id} stays, and is disabled: `tenfour admin kms enable {id}` lets it be used again"
            );
            Ok(())
        }
        KmsCommand::Delete { id, wait, confirm, of: kms } => delete(&id, wait, confirm, &kms).await,
        KmsCommand::Reseal(kms) => reseal(&kms).await,
    }
}

async fn list(kms: &KmsArguments) -> Result<()> {
    let metadata = kms.metadata().await?;
    let config = metadata.refresh_config().await?;
    let ring = Keyring::from_config(&config);
    let time_s = metadata.time_s().await?.unwrap_or_default();
    let row = |key: &RingKey| {
        let state = match (key.state, key.delete_at_s) {
            (KeyState::Enabled, _) if key.restricted => "enabled, restricted".to_owned(),
            (KeyState::Enabled, _) => "enabled".to_owned(),
            (KeyState::Disabled, _) => "disabled".to_owned(),
            (KeyState::PendingDeletion, Some(DELETION_TIME_UNSET)) => "refused: delete it again".to_owned(),
            (KeyState::PendingDeletion, at) => {
                let left = at.unwrap_or_default().saturating_sub(time_s);
                format!("gone in {}", tenfour_report::units::format_elapsed(left))
            }
        };
        let rotated = key.versions.last().map_or(0, |version| version.created_s);
        let cells = [
            &key.id,
            &state,
            &format!("{} ago", age(key.created_s * 1000)),
            &format!("{} ago", age(rotated * 1000)),
            &key.versions.len().to_string(),
            &buckets_of(&config, &key.id).join(" "),
            &key.description,
        ];
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell.clone() }).to_vec()
    };
    let header =
        ["key", "state", "created", "key material of", "versions", "default of buckets", "description"];
    table::print(&header, &ring.keys().map(row).collect::<Vec<_>>());
    for id in ring.unreadable() {
        println!("  {id}: its document is of a newer version of tenfour, or damaged");
    }
    if ring.keys().next().is_none() {
        println!("no key yet: {DEFAULT_KEY:?} is made when the first object is encrypted with SSE-S3");
    }
    Ok(())
}

async fn status(kms: &KmsArguments) -> Result<()> {
    let keys = kms.keys()?;
    let masters = keys.master_keys()?;
    let ring = Keyring::from_config(&*kms.metadata().await?.refresh_config().await?);
    let mut is_healthy = true;
    let names: Vec<_> = masters.iter().map(MasterKey::name).collect();
    println!("master keys at hand: {}", if names.is_empty() { "none".to_owned() } else { names.join(", ") });
    for key in ring.keys() {
        match key.check(&masters) {
            Ok(()) => println!("key {}: can be opened", key.id),
            Err(error) => {
                is_healthy = false;
                println!("key {}: {error}", key.id);
            }
        }
    }
    for (service, response) in Services::new(&services(&keys.kms)?)?.check().await {
        match response {
            Ok(elapsed) => println!("{service}: answers within {} ms", elapsed.as_millis()),
            Err(error) => {
                is_healthy = false;
                println!("{service}: {error}");
            }
        }
    }
    if is_healthy { Ok(()) } else { Err(tenfour_daemon::exit::CheckFailed.into()) }
}

async fn delete(id: &str, wait: Period, confirm: Option<String>, kms: &KmsArguments) -> Result<()> {
    let config = kms.metadata().await?.refresh_config().await?;
    let ring = Keyring::from_config(&config);
    let key = ring.find(id)?;
    let buckets = buckets_of(&config, id);
    eprintln!(
        "Every object that is encrypted by the key {id} becomes unreadable for good in {wait}, in all its versions. Nobody can bring it back after \
         that. `tenfour admin kms usage {id}` counts these objects."
    );
    if id == DEFAULT_KEY {
        eprintln!("This is the key of SSE-S3: it has encrypted all objects that name no key of their own.");
    }
    if !buckets.is_empty() {
        eprintln!("These buckets encrypt by it unless a request says otherwise: {}", buckets.join(" "));
    }
    if key.versions.len() > 1 {
        eprintln!("It was rotated: what was stored before is lost as well.");
    }
    let confirmation = match confirm {
        Some(confirmation) => confirmation,
        None => {
            eprint!("To delete it, type its id: ");
            let _ = stdout().flush();
            let mut line = String::new();
            stdin().read_line(&mut line)?;
            line.trim().to_owned()
        }
    };
    if confirmation != id {
        bail!("{confirmation:?} is not {id:?}: nothing was changed");
    }
    delete_after(&kms.metadata().await?, id, wait.0).await.context("the key is not deleted")?;
    println!(
        "the key {id} is refused from now on, and deleted in {wait}; until then `tenfour admin kms cancel-deletion {id}` keeps it"
    );
    Ok(())
}

/// Gateways that do not have the new master key could use no key any more, and nobody can ask them here.
async fn reseal(kms: &KmsArguments) -> Result<()> {
    let masters = kms.keys()?.master_keys()?;
    let Some(new_master) = masters.iter().next_back() else { bail!("{}", KeyError::NoMasterKey) };
    kms.change(|ring| ring.reseal(&masters, new_master)).await?;
    println!(
        "all keys are sealed by the master key {}: no gateway needs another one any more",
        new_master.name()
    );
    Ok(())
}
