//! The `tenfour remote` commands. A remote is an external S3 endpoint that buckets are imported
//! from or replicated to.

use super::admin::MasterKeyArguments;
use super::session::{Session, noteln, outln};
use anyhow::{Context, Result, anyhow, bail};
use serde_json::json;
use std::path::PathBuf;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::api::Config;
use tenfour_ops::replication::ReplicationConfig;
use tenfour_remote::client::{Endpoint, Method, RemoteClient, RemoteError};
use tenfour_remote::import::ImportSettings;
use tenfour_remote::remotes::Remote;
use tenfour_types::level::REMOTE_STORES_LEVEL;

/// Subcommands of `tenfour remote`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum RemoteCommand {
    /// Add an S3 endpoint as a remote. Verifies the credentials with a request to the endpoint, and
    /// stores them encrypted.
    Add(Box<AddArguments>),
    /// List the remotes, and the buckets that use them.
    List,
    /// Remove a remote that no bucket uses.
    Remove {
        /// Name of the remote.
        name: String,
    },
}

/// Options for adding a remote.
#[derive(clap::Args, Clone, Debug)]
pub struct AddArguments {
    /// Name of the remote: lower-case letters, digits and `-`.
    name: String,
    /// URL of the endpoint, such as https://minio.example.com:9000.
    #[allow(rustdoc::bare_urls)]
    url: String,
    /// Access key for the remote endpoint.
    #[arg(long, value_name = "KEY")]
    access_key: String,
    /// Secret key for the remote endpoint. Prefer the environment variable, because other users can
    /// see command-line options in `ps`.
    #[arg(
        long,
        value_name = "SECRET",
        env = "TENFOUR_REMOTE_SECRET_KEY",
        hide_env_values = true
    )]
    secret_key: String,
    /// Region for which requests are signed.
    #[arg(long, default_value = "us-east-1")]
    region: String,
    /// Use virtual-hosted-style URLs, with the bucket in the host name instead of the path.
    #[arg(long)]
    virtual_hosted: bool,
    /// File with the PEM certificates to trust for the remote. It must exist at this path on every
    /// gateway [default: the system's certificates].
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Replace an existing remote, for example to rotate its credentials.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    master_keys: MasterKeyArguments,
}

pub async fn run(session: &Session, command: RemoteCommand) -> Result<()> {
    match command {
        RemoteCommand::Add(arguments) => add_remote(session, *arguments).await,
        RemoteCommand::List => list_remotes(session).await,
        RemoteCommand::Remove { name } => remove_remote(session, &name).await,
    }
}

async fn add_remote(session: &Session, arguments: AddArguments) -> Result<()> {
    let remote_name = &arguments.name;
    let metadata = session.metadata().await?;
    if metadata.refresh_level().await?.level < REMOTE_STORES_LEVEL {
        bail!(
            "remotes need feature level {REMOTE_STORES_LEVEL}: finish the upgrade first (see `tenfour admin level`)"
        );
    }
    let config = metadata.refresh_config().await?;
    if Remote::find(&config, remote_name).is_some() && !arguments.replace {
        bail!("the remote {remote_name:?} already exists; pass --replace to change it");
    }
    let endpoint = Endpoint {
        is_virtual_hosted: arguments.virtual_hosted,
        ca_file: arguments
            .ca_file
            .as_deref()
            .map(std::path::absolute)
            .transpose()?,
        ..Endpoint::new(&arguments.url, &arguments.region, &arguments.access_key)?
    };
    if arguments.access_key.trim().is_empty() || arguments.secret_key.trim().is_empty() {
        bail!("the remote's access key and secret key must not be empty");
    }
    if let Some(old_remote) = Remote::find(&config, remote_name)
        && old_remote.endpoint != endpoint
    {
        check_may_redirect_buckets(session, &config, &old_remote)?;
    }
    let key_manager =
        KeyManager::for_cluster(metadata.clone(), arguments.master_keys.load(session)?)?;
    let remote = Remote::new(
        remote_name,
        endpoint,
        &arguments.secret_key,
        &key_manager,
        &config,
    )
    .await?;
    let url = &remote.endpoint.url;
    check_credentials(&remote.create_client(&key_manager, &config).await?)
        .await
        .map_err(|error| {
            anyhow!(
                "failed to verify the credentials with {url}: {error}{}",
                tls_error_hint(url, &error)
            )
        })?;
    remote.save(&metadata).await?;
    if url.starts_with("http:") {
        noteln!(
            session,
            "warning: {url} does not use TLS, so objects cross the network unencrypted"
        );
    }
    outln!(session, "added the remote {remote_name} ({url})");
    session.set_result(json!({ "name": remote_name, "url": url }));
    Ok(())
}

/// A changed endpoint receives the objects of the buckets that replicate to the remote, and supplies
/// those of the buckets that import from it. Fails unless the caller could arrange that anyway.
fn check_may_redirect_buckets(session: &Session, config: &Config, remote: &Remote) -> Result<()> {
    const REPLICATION_ACTION: &str = "s3:PutReplicationConfiguration";
    for name in remote.linked_buckets(config) {
        let Some(bucket) = config.buckets.get(&name) else {
            continue;
        };
        if ImportSettings::for_bucket(config, bucket.id)
            .is_some_and(|import| import.remote == remote.name)
        {
            session.require_write_access(config, &name)?;
        }
        if ReplicationConfig::from_settings(&config.bucket_settings(bucket.id))
            .is_some_and(|replication| replication.destination.remote == remote.name)
            && !session
                .caller_permissions()
                .allows(config, REPLICATION_ACTION, &name, None)
        {
            bail!(
                "the bucket {name} replicates to this remote, so changing more than its secret key needs {REPLICATION_ACTION} on that bucket"
            );
        }
    }
    Ok(())
}

async fn check_credentials(client: &RemoteClient) -> Result<(), RemoteError> {
    match client.request(Method::GET, "", "").send().await {
        // The credentials are valid, but lack permission to list all buckets. Accept them, because
        // they may be restricted to specific buckets.
        Err(RemoteError::ErrorResponse { code, .. }) if code == "AccessDenied" => Ok(()),
        result => result.map(drop),
    }
}

/// Returns advice about a common TLS mistake, to append to the error message. Returns an empty
/// string if the error suggests no such mistake.
fn tls_error_hint(url: &str, error: &RemoteError) -> &'static str {
    match error {
        RemoteError::Unreachable(reason) if reason.contains("UnknownIssuer") => {
            "; pass the certificate of the server's CA with --ca-file"
        }
        RemoteError::Unreachable(reason) if reason.contains("CaUsedAsEndEntity") => {
            "; a server's certificate must not be a CA certificate: create it with `-addext basicConstraints=critical,CA:FALSE`"
        }
        RemoteError::Unreachable(reason) if reason.contains("InvalidContentType") => {
            "; the server does not seem to use TLS, so try http://"
        }
        RemoteError::ErrorResponse {
            status: 400, code, ..
        } if code.is_empty() && url.starts_with("http:") => {
            "; the server may require TLS, so try https://"
        }
        _ => "",
    }
}

async fn list_remotes(session: &Session) -> Result<()> {
    let config = session.metadata().await?.refresh_config().await?;
    let mut rows = Vec::new();
    let mut json_entries = Vec::new();
    for remote in Remote::list(&config) {
        let linked_bucket_names: Vec<String> = remote
            .linked_buckets(&config)
            .into_iter()
            .map(String::from)
            .collect();
        let Endpoint {
            url,
            region,
            access_key,
            ..
        } = remote.endpoint;
        json_entries.push(json!({ "name": remote.name, "url": url, "region": region, "access_key": access_key, "buckets": linked_bucket_names }));
        rows.push(vec![
            remote.name,
            url,
            region,
            access_key,
            linked_bucket_names.join(", "),
        ]);
    }
    session.print_table(&["NAME", "URL", "REGION", "ACCESS KEY", "BUCKETS"], &rows);
    session.set_result(json!({ "remotes": json_entries }));
    Ok(())
}

async fn remove_remote(session: &Session, remote_name: &str) -> Result<()> {
    let metadata = session.metadata().await?;
    let config = metadata.refresh_config().await?;
    let remote = Remote::find(&config, remote_name)
        .with_context(|| format!("there is no remote named {remote_name:?}"))?;
    if let Some(bucket_name) = remote.linked_buckets(&config).first() {
        bail!(
            "the bucket {bucket_name} uses the remote {remote_name}: end the bucket's import or replication first"
        );
    }
    remote.remove(&metadata).await?;
    outln!(session, "removed the remote {remote_name}");
    Ok(())
}
