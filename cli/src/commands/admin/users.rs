//! `tenfour admin user`: manages users and their access keys.

use super::commit_cluster_command;
use super::user_names::{any_access_key, single_access_key};
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use futures::StreamExt as _;
use futures::future::join_all;
use serde_json::json;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use tenfour_access::Credential;
use tenfour_access::directory::{DirectoryChanges, escape_unprintable};
use tenfour_daemon::config::{self, Credentials, validate_secret_key};
use tenfour_daemon::local::keys::{self, validate_root_credentials};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{BucketChange, IdentityChange};
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection, Config, User};
use tenfour_ops::dates::iso_date;
use tenfour_ops::key_usage;
use tenfour_ops::requester::{POLICY_DOCUMENT, StoredPolicy, iam_directory};
use tenfour_types::level::CLUSTER_COMMAND_COUNTS;
use tenfour_types::{MetaGroupId, ObjectKey};

/// Maximum number of concurrent queries for the last-used times of access keys. The limit applies
/// to each metadata Raft group separately.
const QUERY_CONCURRENCY: usize = 32;
/// Maximum number of attempts to commit a change. An attempt fails if another change to IAM users,
/// groups, roles or policies is committed first.
const ATTEMPTS_MAX: usize = 10;

/// A secret key for a user.
#[derive(clap::Args, Clone, Debug)]
pub struct SecretArguments {
    /// The secret key; generated if omitted. Prefer the environment variable, since `ps` shows
    /// command-line options to all users.
    #[arg(long, env = "TENFOUR_USER_SECRET_KEY", hide_env_values = true)]
    secret_key: Option<String>,
}

impl SecretArguments {
    fn into_key_or_generate(self) -> String {
        self.secret_key.unwrap_or_else(keys::generate_secret_key)
    }
}

/// Subcommands of `tenfour admin user`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum UserCommand {
    /// Add a user and print its access key and secret key. The secret key is shown only once.
    Add {
        /// Display name of the user.
        name: String,
        /// The access key; generated if omitted. If you specify a key, the user's name need not be
        /// unique. Users with the same name but different access keys are separate, and each has
        /// its own buckets.
        #[arg(long)]
        access_key: Option<String>,
        /// The user's secret key.
        #[command(flatten)]
        secret: SecretArguments,
    },
    /// List the users.
    List,
    /// Replace the secret key of a user or of root. The old secret key stops working; the user
    /// keeps its buckets.
    RotateSecret {
        /// The user's name or access key. The access key does not change.
        user: String,
        /// The new secret key.
        #[command(flatten)]
        secret: SecretArguments,
    },
    /// Disable a user: requests with any of its access keys are rejected.
    Disable {
        /// The user's name, or any of its access keys.
        user: String,
    },
    /// Enable an access key of a disabled user.
    Enable {
        /// The access key to enable, or the name of a user who has only one key. The user's other
        /// keys stay disabled.
        user: String,
    },
    /// Remove a user. Its buckets are transferred to the root user.
    Remove {
        /// The user's name, or any of its access keys.
        user: String,
    },
}

pub(super) async fn run(session: &Session, command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Add {
            name,
            access_key,
            secret,
        } => add_user(name, access_key, secret, session).await,
        UserCommand::List => list_users(session).await,
        UserCommand::RotateSecret { user, secret } => {
            let access_key = single_access_key(&*fetch_config(session).await?, &user)?;
            rotate_secret(&access_key, secret, session).await
        }
        UserCommand::Disable { user } => {
            let access_key = any_access_key(&*fetch_config(session).await?, &user)?;
            set_user_enabled(session, &access_key, false).await
        }
        UserCommand::Enable { user } => {
            let access_key = single_access_key(&*fetch_config(session).await?, &user)?;
            set_user_enabled(session, &access_key, true).await
        }
        UserCommand::Remove { user } => remove_user(&user, session).await,
    }
}

async fn fetch_config(session: &Session) -> Result<Arc<Config>> {
    Ok(session.metadata().await?.refresh_config().await?)
}

async fn add_user(
    display_name: String,
    access_key: Option<String>,
    secret: SecretArguments,
    session: &Session,
) -> Result<()> {
    if display_name.trim().is_empty() || escape_unprintable(&display_name) != display_name {
        bail!(
            "invalid user name \"{}\": it must not be empty or contain control characters",
            escape_unprintable(&display_name)
        );
    }
    let has_explicit_access_key = access_key.is_some();
    let access_key = access_key.unwrap_or_else(keys::generate_access_key);
    let secret_key = secret.into_key_or_generate();
    validate_root_credentials(Some(&access_key), Some(&secret_key))?;
    let user = User {
        access_key,
        secret_key,
        display_name,
        enabled: true,
        root: false,
    };
    let metadata = session.metadata().await?;
    if has_explicit_access_key {
        revoke_grants_to_former_owner(&metadata, &user).await?;
    }
    commit_identity_change(&metadata, |config| {
        check_can_add_user(config, &user, has_explicit_access_key)?;
        // A user's IAM document is its stored JSON record, and not every user has one. If a user
        // with this name already exists, store that user's document now. Policies that mention the
        // name then keep referring to the existing user.
        //
        // Otherwise store a document for the new user, to record its creation time.
        let directory = iam_directory(config);
        let document_changes = directory.persist_user(&user.display_name).or_else(|_| {
            let credential = Credential {
                access_key: &user.access_key,
                display_name: &user.display_name,
                is_enabled: true,
                is_root: false,
            };
            directory.persist_user_of_new_key(credential, tenfour_kms::now_s())
        });
        let documents = document_changes
            .map(|changes| changes.documents)
            .unwrap_or_default();
        Ok(IdentityChange {
            documents,
            put_users: vec![user.clone()],
            ..IdentityChange::default()
        })
    })
    .await?;
    print_keys(session, &user);
    Ok(())
}

/// A bucket policy identifies a user by its access key. If a removed user had the key of
/// `new_user`, rewrites the policies that name it, so that the new user inherits no grant.
async fn revoke_grants_to_former_owner(metadata: &Metadata, new_user: &User) -> Result<()> {
    let config = metadata.refresh_config().await?;
    check_can_add_user(&config, new_user, true)?;
    for &bucket in config.buckets_with_document(POLICY_DOCUMENT).keys() {
        let settings = config.bucket_settings(bucket);
        let text = StoredPolicy::from_settings(&settings).and_then(|policy| {
            policy.document_without_user(&new_user.access_key, metadata.level())
        });
        if text.is_some() {
            let name = POLICY_DOCUMENT.to_owned();
            let change = BucketChange::Document { name, text };
            super::commit_cluster_command(
                metadata,
                ClusterCommand::ChangeBucket { bucket, change },
            )
            .await?;
        }
    }
    Ok(())
}

fn check_can_add_user(config: &Config, user: &User, has_explicit_access_key: bool) -> Result<()> {
    let name = &user.display_name;
    let access_key = &user.access_key;
    if let Some(existing_user) = config
        .users
        .values()
        .find(|other| !has_explicit_access_key && other.display_name == *name)
    {
        bail!(
            "user {name} already exists, with the access key {0}: run `tenfour admin user \
             rotate-secret {0}` to give it a new secret key. To create a separate user with the \
             same name and its own buckets, specify an access key: `tenfour admin user add {name} \
             --access-key KEY`",
            existing_user.access_key
        );
    }
    if iam_directory(config)
        .user(name)
        .is_ok_and(|user| user.owner.is_none())
    {
        bail!(
            "{name} is already an IAM user. To give it an access key, run `aws iam \
             create-access-key --user-name {name}`. To create a bucket-owning user, choose \
             another name"
        );
    }
    if config.users.contains_key(access_key) {
        bail!(
            "a user with the access key {access_key} already exists; run `tenfour admin user \
             rotate-secret {access_key}` to give it a new secret key"
        );
    }
    Ok(())
}

/// Builds a change from the current configuration and commits it. If another change to users or
/// policies is committed first, rebuilds the change and retries.
///
/// A cluster at an older feature level (protocol version) does not support IAM, and cannot detect
/// such conflicts. In such a cluster, each access key is stored or removed with a separate,
/// unconditional command.
async fn commit_identity_change(
    metadata: &Metadata,
    build_change: impl Fn(&Config) -> Result<IdentityChange>,
) -> Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        let identity_change = IdentityChange {
            expected_revision: config.identities.revision,
            ..build_change(&config)?
        };
        let change_identities_command = ClusterCommand::ChangeIdentities {
            change: identity_change.clone(),
        };
        if metadata.refresh_level().await?.level
            < CLUSTER_COMMAND_COUNTS.level_of(&change_identities_command)
        {
            let put_commands = identity_change
                .put_users
                .into_iter()
                .map(|user| ClusterCommand::PutUser { user });
            let removed_keys = identity_change.removed_access_keys.into_iter();
            let remove_commands =
                removed_keys.map(|access_key| ClusterCommand::RemoveUser { access_key });
            for command in put_commands.chain(remove_commands) {
                commit_cluster_command(metadata, command).await?;
            }
            return Ok(());
        }
        match metadata.cluster_command(change_identities_command).await? {
            Ok(_) => return Ok(()),
            Err(ClusterRejection::IdentitiesChanged) => {}
            // The metadata service also returns `TooManyBuckets` when there are too many users or
            // access keys.
            Err(ClusterRejection::TooManyBuckets) => bail!(
                "LimitExceeded: the cluster has reached its limit on users, access keys and \
                 buckets; remove some that are no longer needed"
            ),
            Err(error) => bail!("failed to change the user: {error}"),
        }
    }
    bail!(
        "failed to change the user because of too many concurrent changes to users, groups, roles or policies: try again"
    )
}

async fn list_users(session: &Session) -> Result<()> {
    let metadata = session.metadata().await?;
    let config = metadata.refresh_config().await?;
    let last_used_time_by_key = fetch_last_used_times(&metadata, &config).await;
    let format_bucket_count =
        |access_key: &str| config.buckets_owned_by(access_key).len().to_string();
    let directory = iam_directory(&config);
    let format_row = |user: &User| {
        let key_holder = directory.user_for_key(&user.access_key);
        let state = match key_holder {
            Some(key_holder) if key_holder.is_retired_key(&user.access_key) => "deleted",
            _ if user.enabled => "enabled",
            _ => "disabled",
        };
        let user_kind = match key_holder {
            _ if user.root => "root",
            Some(key_holder) if key_holder.owner.is_none() => "IAM",
            _ => "owner",
        };
        let last_used = last_used_time_by_key
            .get(&user.access_key)
            .map_or("-", String::as_str);
        let cells = [
            &user.display_name,
            &user.access_key,
            state,
            &format_bucket_count(&user.access_key),
            user_kind,
            last_used,
        ];
        cells.map(str::to_owned).to_vec()
    };
    // IAM users may have no access key yet.
    let keyless_users = directory
        .users()
        .filter(|user| user.owner.is_none() && directory.user_keys(user).next().is_none());
    let keyless_rows = keyless_users.map(|user| {
        [user.entity.name.as_str(), "-", "-", "0", "IAM", "-"]
            .map(str::to_owned)
            .to_vec()
    });
    let rows: Vec<_> = config
        .users
        .values()
        .map(format_row)
        .chain(keyless_rows)
        .collect();
    let row_to_json = |row: &Vec<String>| {
        let nonempty_cell = |column_index: usize| row.get(column_index).filter(|text| *text != "-");
        json!({
            "name": row.first(), "access_key": nonempty_cell(1), "state": nonempty_cell(2), "kind": nonempty_cell(4), "last_used": nonempty_cell(5),
            "buckets": nonempty_cell(3).and_then(|count| count.parse::<u64>().ok()),
        })
    };
    session.set_result(rows.iter().map(row_to_json).collect());
    session.print_table(
        &[
            "user",
            "access key",
            "state",
            "buckets",
            "kind",
            "last used",
        ],
        &rows,
    );
    Ok(())
}

/// Returns when each access key was last used, as a formatted date. These times are stored in
/// several metadata Raft groups. Omits keys that were never used, and keys whose Raft group does
/// not respond.
async fn fetch_last_used_times(metadata: &Metadata, config: &Config) -> BTreeMap<String, String> {
    let mut keys_by_group: BTreeMap<MetaGroupId, Vec<ObjectKey>> = BTreeMap::new();
    for key in config
        .users
        .keys()
        .filter_map(|access_key| ObjectKey::new(access_key).ok())
    {
        keys_by_group
            .entry(metadata.group_of(key_usage::USAGE_BUCKET_ID, &key))
            .or_default()
            .push(key);
    }
    let queries = keys_by_group
        .into_iter()
        .map(|(group_id, keys)| fetch_last_used_times_in_group(metadata, group_id, keys));
    join_all(queries).await.into_iter().flatten().collect()
}

/// Fetches from one metadata group when each of `access_keys` was last used. Stops at the first
/// error. If the group has no leader, every remaining query would also wait for the full timeout.
async fn fetch_last_used_times_in_group(
    metadata: &Metadata,
    group_id: MetaGroupId,
    access_keys: Vec<ObjectKey>,
) -> Vec<(String, String)> {
    let query_last_use = |access_key: ObjectKey| async move {
        let response = metadata
            .query(group_id, key_usage::last_use_query(&access_key))
            .await;
        response.map(|response| (access_key, key_usage::parse_last_use(response.response)))
    };
    let mut responses = pin!(
        futures::stream::iter(access_keys)
            .map(query_last_use)
            .buffered(QUERY_CONCURRENCY)
    );
    let mut last_used_times = Vec::new();
    while let Some(Ok((access_key, last_use))) = responses.next().await {
        if let Some(last_use) = last_use {
            // Omit the seconds, because the recorded time is accurate only to 15 minutes.
            let date = iso_date(last_use.used_at_ms / 60_000 * 60_000).replace(":00.000Z", "Z");
            last_used_times.push((access_key.as_str().to_owned(), date));
        }
    }
    last_used_times
}

/// Removes a user with all its access keys and IAM state.
async fn remove_user(name_or_key: &str, session: &Session) -> Result<()> {
    let metadata = session.metadata().await?;
    commit_identity_change(&metadata, |config| {
        let directory = iam_directory(config);
        let build_deletion_change = |user_name: &str| {
            let DirectoryChanges {
                documents,
                access_keys,
            } = directory.force_delete_user(user_name)?;
            let removed_access_keys = access_keys
                .into_iter()
                .map(|(access_key, _)| access_key)
                .collect();
            Ok(IdentityChange {
                documents,
                removed_access_keys,
                ..IdentityChange::default()
            })
        };
        let has_no_keys = directory
            .user(name_or_key)
            .is_ok_and(|user| user.all_access_keys().next().is_none());
        if has_no_keys && !config.users.contains_key(name_or_key) {
            return build_deletion_change(name_or_key);
        }
        let access_key = any_access_key(config, name_or_key)?;
        let access_key = access_key.as_str();
        if find_user(config, access_key)?.root {
            bail!("the root user cannot be removed");
        }
        let key_holder_name = directory
            .user_for_key(access_key)
            .map(|user| user.entity.name.as_str());
        // Users are deleted by name, and the name lookup ignores case. It may therefore find a user
        // other than the one who holds this key. In that case, remove only the access key.
        let name_resolves_to_key_holder = |name: &&str| {
            directory
                .user(name)
                .is_ok_and(|user| user.all_access_keys().any(|key| key == access_key))
        };
        let Some(user_name) = key_holder_name.filter(name_resolves_to_key_holder) else {
            let removed_access_keys = vec![access_key.to_owned()];
            return Ok(IdentityChange {
                removed_access_keys,
                ..IdentityChange::default()
            });
        };
        build_deletion_change(user_name)
    })
    .await
}

async fn rotate_secret(access_key: &str, secret: SecretArguments, session: &Session) -> Result<()> {
    let secret_key = secret.into_key_or_generate();
    validate_secret_key(&secret_key)?;
    let metadata = session.metadata().await?;
    commit_identity_change(&metadata, |config| {
        let existing_user = find_user(config, access_key)?;
        if existing_user.root && !session.caller_permissions().is_root {
            bail!("only root may change root's secret key; use root's own access key");
        }
        reject_deleted_key(config, access_key)?;
        if existing_user.secret_key == secret_key {
            bail!(
                "{access_key} already has this secret key: specify a different one, or omit it to \
                 generate one"
            );
        }
        let user = User {
            secret_key: secret_key.clone(),
            ..existing_user.clone()
        };
        Ok(IdentityChange {
            put_users: vec![user],
            ..IdentityChange::default()
        })
    })
    .await?;
    let user = User {
        secret_key,
        ..find_user(&*metadata.refresh_config().await?, access_key)?.clone()
    };
    // Save the credentials file before printing. Printing fails if the reader of stdout closes the
    // pipe early.
    let save_result = update_root_credentials_file(session, &user);
    print_keys(session, &user);
    save_result.context(
        "the secret key was changed, but the credentials file in the cluster's directory \
             could not be updated",
    )
}

/// If `tenfour up` runs the cluster and its root credentials file holds this user's access key,
/// writes the new secret key to that file.
fn update_root_credentials_file(session: &Session, user: &User) -> Result<()> {
    let Some(credentials_path) = session
        .local_cluster_dir()
        .map(|dir| dir.join("credentials"))
    else {
        return Ok(());
    };
    if config::read_toml_file::<Credentials>(&credentials_path)?.access_key != user.access_key {
        return Ok(());
    }
    let credentials = Credentials {
        access_key: user.access_key.clone(),
        secret_key: user.secret_key.clone(),
    };
    config::write_private_toml(&credentials_path, &credentials)
}

fn print_keys(session: &Session, user: &User) {
    session.set_result(json!({ "name": user.display_name, "access_key": user.access_key, "secret_key": user.secret_key }));
    outln!(
        session,
        "user {}\n  access key  {}\n  secret key  {}",
        escape_unprintable(&user.display_name),
        user.access_key,
        user.secret_key
    );
}

/// Enables or disables a user. Disabling affects all of the user's access keys. Enabling affects
/// only the given key, since the others may have been deactivated deliberately.
async fn set_user_enabled(session: &Session, access_key: &str, should_enable: bool) -> Result<()> {
    let metadata = session.metadata().await?;
    commit_identity_change(&metadata, |config| {
        if find_user(config, access_key)?.root && !should_enable {
            bail!(
                "the root user cannot be disabled; `tenfour admin user rotate-secret` revokes its \
                 secret key"
            );
        }
        if should_enable {
            reject_deleted_key(config, access_key)?;
        }
        let directory = iam_directory(config);
        let user_to_disable = directory
            .user_for_key(access_key)
            .filter(|_| !should_enable);
        let is_affected = |user: &&User| {
            user.access_key == access_key
                || user_to_disable
                    .is_some_and(|key_holder| key_holder.keys.contains_key(&user.access_key))
        };
        let affected_users = config.users.values().filter(is_affected).cloned();
        let put_users = affected_users
            .map(|user| User {
                enabled: should_enable,
                ..user
            })
            .collect();
        Ok(IdentityChange {
            put_users,
            ..IdentityChange::default()
        })
    })
    .await
}

fn reject_deleted_key(config: &Config, access_key: &str) -> Result<()> {
    if let Some(user) = iam_directory(config)
        .user_for_key(access_key)
        .filter(|user| user.is_retired_key(access_key))
    {
        bail!(
            "the access key {access_key} was deleted, and now only identifies the user as an \
             owner; create a new access key with `aws iam create-access-key --user-name {}`",
            user.entity.name
        );
    }
    Ok(())
}

fn find_user<'a>(config: &'a Config, access_key: &str) -> Result<&'a User> {
    config
        .users
        .get(access_key)
        .with_context(|| format!("no user has the access key {access_key}"))
}
