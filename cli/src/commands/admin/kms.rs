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
use tenfour_kms::home::{Home as _, change};
use tenfour_kms::keyring::{DEFAULT_KEY, Documents, KeyState, Keyring, NOT_YET, RingKey};
use tenfour_kms::master::MasterKey;
use tenfour_kms::service::Services;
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
    pub(super) fn to_encrypt(&self) -> Result<KeysConfig> {
        self.keys()?.config()
    }

    async fn metadata(&self) -> Result<Metadata> {
        connect(&self.which.section()?).await
    }

    async fn change(&self, decide: impl Fn(&Keyring) -> Result<Documents, KeyError> + Send) -> Result<()> {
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
        KmsCommand::List(of) => list(&of).await,
        KmsCommand::Usage(arguments) => key_usage::run(arguments).await,
        KmsCommand::Status(of) => status(&of).await,
        KmsCommand::Create { id, description, of } => {
            let masters = of.keys()?.masters()?;
            of.change(|ring| ring.create(&masters, &id, &description, now_s())).await
        }
        KmsCommand::Rotate { id, of } => {
            let masters = of.keys()?.masters()?;
            of.change(|ring| ring.rotate(&masters, &id, now_s())).await
        }
        KmsCommand::Disable { id, of } => of.set(&id, RingKey::disabled).await,
        KmsCommand::Enable { id, of } => of.set(&id, RingKey::enabled).await,
        KmsCommand::Restrict { id, of } => of.set(&id, |key| Ok(key.restricted(true))).await,
        KmsCommand::Unrestrict { id, of } => of.set(&id, |key| Ok(key.restricted(false))).await,
        KmsCommand::CancelDeletion { id, of } => {
            of.set(&id, RingKey::kept).await?;
            println!(
                "the key {id} stays, and is disabled: `tenfour admin kms enable {id}` lets it be used again"
            );
            Ok(())
        }
        KmsCommand::Delete { id, wait, confirm, of } => delete(&id, wait, confirm, &of).await,
        KmsCommand::Reseal(of) => reseal(&of).await,
    }
}

async fn list(of: &KmsArguments) -> Result<()> {
    let metadata = of.metadata().await?;
    let config = metadata.refresh_config().await?;
    let ring = Keyring::of(&config);
    let time_s = metadata.time_s().await?.unwrap_or_default();
    let row = |key: &RingKey| {
        let state = match (key.state, key.delete_at_s) {
            (KeyState::Enabled, _) if key.restricted => "enabled, restricted".to_owned(),
            (KeyState::Enabled, _) => "enabled".to_owned(),
            (KeyState::Disabled, _) => "disabled".to_owned(),
            (KeyState::PendingDeletion, Some(NOT_YET)) => "refused: delete it again".to_owned(),
            (KeyState::PendingDeletion, at) => {
                let left = at.unwrap_or_default().saturating_sub(time_s);
                format!("gone in {}", tenfour_report::units::passed(left))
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
    for id in ring.unread() {
        println!("  {id}: its document is of a newer version of tenfour, or damaged");
    }
    if ring.keys().next().is_none() {
        println!("no key yet: {DEFAULT_KEY:?} is made when the first object is encrypted with SSE-S3");
    }
    Ok(())
}

async fn status(of: &KmsArguments) -> Result<()> {
    let keys = of.keys()?;
    let masters = keys.masters()?;
    let ring = Keyring::of(&*of.metadata().await?.refresh_config().await?);
    let mut is_good = true;
    let names: Vec<_> = masters.iter().map(MasterKey::name).collect();
    println!("master keys at hand: {}", if names.is_empty() { "none".to_owned() } else { names.join(", ") });
    for key in ring.keys() {
        match key.check(&masters) {
            Ok(()) => println!("key {}: can be opened", key.id),
            Err(error) => {
                is_good = false;
                println!("key {}: {error}", key.id);
            }
        }
    }
    for (service, answer) in Services::new(&services(&keys.kms)?)?.check().await {
        match answer {
            Ok(took) => println!("{service}: answers within {} ms", took.as_millis()),
            Err(error) => {
                is_good = false;
                println!("{service}: {error}");
            }
        }
    }
    if is_good { Ok(()) } else { Err(tenfour_daemon::exit::CheckFailed.into()) }
}

async fn delete(id: &str, wait: Period, confirm: Option<String>, of: &KmsArguments) -> Result<()> {
    let config = of.metadata().await?.refresh_config().await?;
    let ring = Keyring::of(&config);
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
    let repeated = match confirm {
        Some(repeated) => repeated,
        None => {
            eprint!("To delete it, type its id: ");
            let _ = stdout().flush();
            let mut line = String::new();
            stdin().read_line(&mut line)?;
            line.trim().to_owned()
        }
    };
    if repeated != id {
        bail!("{repeated:?} is not {id:?}: nothing was changed");
    }
    delete_after(&of.metadata().await?, id, wait.0).await.context("the key is not deleted")?;
    println!(
        "the key {id} is refused from now on, and deleted in {wait}; until then `tenfour admin kms cancel-deletion {id}` keeps it"
    );
    Ok(())
}

/// Gateways that do not have the new master key could use no key any more, and nobody can ask them here.
async fn reseal(of: &KmsArguments) -> Result<()> {
    let masters = of.keys()?.masters()?;
    let Some(by) = masters.iter().next_back() else { bail!("{}", KeyError::NoMasterKey) };
    of.change(|ring| ring.reseal(&masters, by)).await?;
    println!("all keys are sealed by the master key {}: no gateway needs another one any more", by.name());
    Ok(())
}
