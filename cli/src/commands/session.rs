//! A session is the execution context of a command such as `status`, `top` or `admin`. It gives the
//! command access to the cluster, and receives the command's output.
//!
//! A command runs in one of two places:
//! - the operator's process, which authenticates with the cluster key;
//! - a gateway, on behalf of an admin API caller.
//!
//! A command must therefore use its session for all output and for all access to local resources.
//! Otherwise it would work in only one of the two places.

use anyhow::{Result, bail};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tenfour_admin::commands::{CallerPermissions, CommandEvent, EventSink};
use tenfour_daemon::config::{ClusterSection, read_gateway_key_settings};
use tenfour_daemon::connect::{ClusterLocation, connect, connect_with_retry};
use tenfour_daemon::exporter::gateway_metrics_sockets;
use tenfour_daemon::internal_gateway::{default_gateway_config, with_gateway};
use tenfour_daemon::local::layout::metrics_sockets;
use tenfour_daemon::process::gateway::GatewayCommandContext;
use tenfour_daemon::report::counters::{self, Counters};
use tenfour_daemon::table;
use tenfour_gateway::Gateway;
use tenfour_kms::KeysConfig;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::Config;
use tenfour_ops::counters::RequestMetrics;
use tenfour_rdma::Fabric;
use tenfour_types::BucketName;
use tokio::sync::OnceCell;

/// Minimum interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Buffer pool size of a temporary gateway that is started for one command. It is large enough to
/// copy several stripes at once.
const TEMPORARY_GATEWAY_POOL_BYTES: usize = 128 << 20;

/// Like `println!`, but writes to a session's output.
macro_rules! outln {
    ($session:expr, $($arguments:tt)*) => { $session.print(format!($($arguments)*)) };
}
/// Like `eprintln!`, but sends a notice through a session.
macro_rules! noteln {
    ($session:expr, $($arguments:tt)*) => { $session.send_notice(format!($($arguments)*)) };
}
pub(crate) use {noteln, outln};

/// How a command reaches the cluster.
pub enum ClusterAccess {
    /// From the operator's process, with the cluster key.
    Direct(ClusterLocation),
    /// From inside a gateway, on behalf of an admin API caller.
    Gateway(Arc<GatewayCommandContext>, CallerPermissions),
}

/// The execution context of a command. Clones share the same state.
#[derive(Clone)]
pub struct Session(Arc<SessionState>);

struct SessionState {
    access: ClusterAccess,
    metadata: OnceCell<Metadata>,
    event_sink: EventSink,
    output_state: Mutex<OutputState>,
}

#[derive(Default)]
struct OutputState {
    text_lines: Vec<String>,
    has_json_result: bool,
    last_progress_at: Option<Instant>,
}

impl Session {
    pub fn new(access: ClusterAccess, event_sink: EventSink) -> Self {
        Self(Arc::new(SessionState {
            access,
            metadata: OnceCell::new(),
            event_sink,
            output_state: Mutex::default(),
        }))
    }

    fn lock_output_state(&self) -> MutexGuard<'_, OutputState> {
        self.0
            .output_state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends `text` as output. Also keeps its lines, because they become the JSON result if the
    /// command does not call `set_result`.
    pub fn print(&self, text: impl Into<String>) {
        let text = text.into();
        self.lock_output_state()
            .text_lines
            .extend(text.lines().map(str::to_owned));
        (self.0.event_sink)(CommandEvent::Output(text));
    }

    pub fn print_table(&self, header: &[&str], rows: &[Vec<String>]) {
        self.print(table::render(header, rows));
    }

    /// Sends a notice, which the CLI prints to standard error.
    pub fn send_notice(&self, text: impl Into<String>) {
        (self.0.event_sink)(CommandEvent::Notice(text.into()));
    }

    /// Updates the progress line, at most once per `PROGRESS_INTERVAL`.
    pub fn report_progress(&self, format_text: impl FnOnce() -> String) {
        let mut output_state = self.lock_output_state();
        if output_state
            .last_progress_at
            .is_none_or(|reported_at| reported_at.elapsed() >= PROGRESS_INTERVAL)
        {
            output_state.last_progress_at = Some(Instant::now());
            drop(output_state);
            (self.0.event_sink)(CommandEvent::Progress(format_text()));
        }
    }

    /// Sets the result that `--json` prints. If a command does not call this, the result is a JSON
    /// object whose `messages` field lists the printed lines.
    pub fn set_result(&self, result: Value) {
        self.lock_output_state().has_json_result = true;
        (self.0.event_sink)(CommandEvent::Result(result));
    }

    /// Resets the output state, so that the session can run another command. If the finished
    /// command succeeded without calling `set_result`, sends its printed lines as the JSON result.
    pub fn finish_command(&self, has_succeeded: bool) {
        let OutputState {
            text_lines,
            has_json_result,
            ..
        } = std::mem::take(&mut *self.lock_output_state());
        if has_succeeded && !has_json_result {
            (self.0.event_sink)(CommandEvent::Result(json!({ "messages": text_lines })));
        }
    }

    /// Returns the caller's permissions. A caller with the cluster key has all permissions.
    pub fn caller_permissions(&self) -> CallerPermissions {
        match &self.0.access {
            ClusterAccess::Direct(_) => CallerPermissions {
                is_root: true,
                may_read_audit_log: true,
                requester: None,
            },
            ClusterAccess::Gateway(_, caller) => caller.clone(),
        }
    }

    /// Fails unless the caller may write objects to the bucket. A command that makes the cluster
    /// do so on the caller's behalf must check this.
    pub fn require_write_access(&self, config: &Config, bucket: &BucketName) -> Result<()> {
        if !self
            .caller_permissions()
            .allows(config, "s3:PutObject", bucket, Some("*"))
        {
            bail!(
                "this changes what is written to the bucket {bucket}, so it needs s3:PutObject on all of the bucket's objects"
            );
        }
        Ok(())
    }

    pub fn is_in_gateway(&self) -> bool {
        matches!(self.0.access, ClusterAccess::Gateway(..))
    }

    /// Returns the data directory of the cluster, if `tenfour up` runs the cluster on the
    /// operator's machine.
    pub fn local_cluster_dir(&self) -> Option<&Path> {
        match &self.0.access {
            ClusterAccess::Direct(ClusterLocation {
                data_dir,
                config_path: None,
            }) => Some(data_dir),
            _ => None,
        }
    }

    /// Returns the path of the configuration file that says how to reach the cluster. Returns
    /// `None` for a `tenfour up` cluster, which is located by its data directory.
    pub fn config_path(&self) -> Option<&Path> {
        match &self.0.access {
            ClusterAccess::Direct(location) => location.config_path.as_deref(),
            ClusterAccess::Gateway(gateway_context, _) => Some(&gateway_context.config_path),
        }
    }

    pub fn cluster_section(&self) -> Result<ClusterSection> {
        match &self.0.access {
            ClusterAccess::Direct(location) => location.load_cluster_section(),
            ClusterAccess::Gateway(gateway_context, _) => Ok(gateway_context.cluster.clone()),
        }
    }

    /// Returns a client of the metadata service.
    pub async fn metadata(&self) -> Result<Metadata> {
        self.metadata_waiting_for_bootstrap(None).await
    }

    /// Like `metadata`, but waits up to `max_wait` for the cluster to be bootstrapped.
    pub async fn metadata_waiting_for_bootstrap(
        &self,
        max_wait: Option<Duration>,
    ) -> Result<Metadata> {
        let open_client = async || match (&self.0.access, max_wait) {
            (ClusterAccess::Gateway(gateway_context, _), _) => {
                Ok(gateway_context.gateway.metadata().clone())
            }
            (ClusterAccess::Direct(_), None) => connect(&self.cluster_section()?).await,
            (ClusterAccess::Direct(_), Some(max_wait)) => {
                connect_with_retry(&self.cluster_section()?, max_wait).await
            }
        };
        self.0.metadata.get_or_try_init(open_client).await.cloned()
    }

    /// Returns the configuration of the master keys and of external key management services.
    ///
    /// Inside a gateway, this is the gateway's own configuration. Otherwise it is read from this
    /// host's gateway configuration file. In that case `master_key_file`, if given, replaces the
    /// configured master key file.
    pub fn keys_config(&self, master_key_file: Option<&Path>) -> Result<KeysConfig> {
        let location = match &self.0.access {
            ClusterAccess::Direct(location) => location,
            ClusterAccess::Gateway(gateway_context, _) => return Ok(gateway_context.keys.clone()),
        };
        let single_machine_config_path = || location.data_dir.join("gateway-1").join("config.toml");
        let mut key_settings = read_gateway_key_settings(
            &location
                .config_path
                .clone()
                .unwrap_or_else(single_machine_config_path),
        )?;
        key_settings.master_key_file = master_key_file
            .map(Path::to_owned)
            .or(key_settings.master_key_file);
        key_settings.load_keys_config()
    }

    /// Calls `use_gateway` with a gateway. If the command runs inside a gateway, that gateway is
    /// used. Otherwise a temporary gateway is started with `fabric` and `keys_config`.
    pub async fn with_gateway<T>(
        &self,
        fabric: Fabric,
        keys_config: KeysConfig,
        use_gateway: impl AsyncFnOnce(&Gateway) -> Result<T>,
    ) -> Result<T> {
        if let ClusterAccess::Gateway(gateway_context, _) = &self.0.access {
            return use_gateway(&gateway_context.gateway).await;
        }
        let mut config = default_gateway_config(&self.cluster_section()?, fabric)?;
        config.keys = keys_config;
        config.pool_bytes = TEMPORARY_GATEWAY_POOL_BYTES;
        with_gateway(config, use_gateway).await
    }

    /// Inside a gateway, returns that gateway's counters. For a `tenfour up` cluster, returns the
    /// totals over all its gateways. Otherwise returns `None`.
    pub async fn counters(&self) -> Result<Option<Counters>> {
        Ok(match (&self.0.access, self.local_cluster_dir()) {
            (ClusterAccess::Gateway(gateway_context, _), _) => {
                let counters = gateway_context.gateway.counters().snapshot().into_iter();
                Some(
                    counters
                        .chain(gateway_context.gateway.key_manager().master_key_metrics())
                        .collect(),
                )
            }
            (_, Some(dir)) => counters::read_totals(&metrics_sockets(dir)?).await,
            (_, None) => None,
        })
    }

    /// Returns request metrics by gateway name. Inside a gateway, they cover only that gateway.
    /// Otherwise they cover this host's gateways.
    pub async fn request_metrics(&self) -> BTreeMap<String, RequestMetrics> {
        match &self.0.access {
            ClusterAccess::Gateway(gateway_context, _) => [(
                gateway_context.gateway_name.clone(),
                gateway_context.gateway.counters().requests.metrics(),
            )]
            .into(),
            ClusterAccess::Direct(location) => {
                let sockets = gateway_metrics_sockets(location).unwrap_or_default();
                counters::read_request_metrics(&sockets)
                    .await
                    .into_iter()
                    .collect()
            }
        }
    }

    /// Prompts the operator for a line of input. Fails inside a gateway, which has no terminal. The
    /// error then tells the caller to pass `confirm_flag` instead.
    pub fn prompt_for_line(&self, prompt_text: &str, confirm_flag: &str) -> Result<String> {
        if self.is_in_gateway() {
            bail!("nothing was changed; to confirm, run the command again with {confirm_flag}");
        }
        eprint!("{prompt_text}");
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }
}
