//! `tenfour gateway`: serves S3 over HTTP and RDMA, and accesses the storage nodes over the
//! internal network (the fabric).
//!
//! A gateway registers with the metadata service by taking a lease. This ends any earlier lease
//! under the same gateway name. The gateway therefore binds its port first and takes its lease
//! last, so that a failed start cannot disturb a running gateway of that name.
//!
//! The lease is released on every orderly exit, including a shutdown requested during startup.

use super::codec::{self, ErasureEncoder};
use super::monitoring::MonitoringEndpoints;
use super::waiting::connect_when_ready;
use super::{
    ProcessArguments, ShutdownKind, ShutdownSignals, announce_ready, client_endpoints, console,
    logging, raise_descriptor_limit, replicas,
};
use crate::config::limits::Machine;
use crate::config::{
    ClusterSection, EventsSection, GatewayFile, ProxiesSection, build_service_configs, defaults,
    load_master_keys,
};
use crate::connect::{READY_TIMEOUT, connect_with_scope_and_retry};
use crate::hosts::{parse_or_resolve_ip, resolve_listen_address, resolve_or_use_wildcard};
use anyhow::{Context, Result, bail};
use futures::future::LocalBoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_admin::AdminConfig;
use tenfour_admin::commands::CommandRegistry;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_api_rdma::{CLIENT_MEMORY_BYTES_MIN, RdmaConfig, RdmaServer};
use tenfour_gateway::{EtagKind, Gateway, GatewayConfig};
use tenfour_kms::KeysConfig;
use tenfour_metadata_client::ConfigScope;
use tenfour_ops::audit::AuditLog;
use tenfour_ops::direct::DirectReadSettings;
use tenfour_ops::encryption::EncryptionSettings;
use tenfour_ops::requester::iam_directory;
use tenfour_ops::trace::Tracer;
use tenfour_outbound::events::EventsConfig;
use tenfour_rdma::{Endpoint, Fabric, Provider};
use tenfour_report::units::ByteSize;
use tenfour_report::units::Period;
use tenfour_s3::{HttpConfig, ListenSocket, Server, SigV2};
use tenfour_types::{HostPort, Scaled};
use tokio::sync::watch;
use tokio::time::sleep;

/// Minimum value of the `lifecycle_day` option: the length of a day in bucket lifecycle rules.
/// Tests shorten the day so that rules apply sooner.
const LIFECYCLE_DAY_MIN: Duration = Duration::from_secs(1);
/// Minimum interval between deliveries of bucket access logs. Each delivery creates one object per
/// logged bucket.
const BUCKET_LOGS_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Valid nonzero values of the `direct_read_window` option, in bytes. In a direct read, storage
/// nodes send data straight to the client. The option limits how much of that data is in flight to
/// one client.
const DIRECT_READ_WINDOW_RANGE: std::ops::RangeInclusive<u64> = 1 << 20..=1 << 30;
/// `coredump_filter` value (see core(5)) that dumps ELF headers and no memory.
const CORE_DUMP_WITHOUT_MEMORY: &str = "0x10";
/// Response to requests that arrive before the gateway is ready.
const STARTING_MESSAGE: &str =
    "the gateway is starting and waiting for the metadata service; see its log for details";

/// The gateway state that operator commands need when the admin API runs them inside the gateway.
pub struct GatewayCommandContext {
    pub gateway: Gateway,
    pub gateway_name: String,
    pub config_path: PathBuf,
    pub cluster: ClusterSection,
    pub keys: KeysConfig,
}

/// Creates the commands that a gateway's admin API offers.
pub type CommandFactory = fn(GatewayCommandContext) -> Arc<dyn CommandRegistry>;

/// Runs the gateway until shutdown is requested.
#[inline(never)]
pub fn run(
    arguments: ProcessArguments,
    command_factory: Option<CommandFactory>,
) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_until_shutdown(arguments, command_factory))
}

async fn run_until_shutdown(
    arguments: ProcessArguments,
    command_factory: Option<CommandFactory>,
) -> Result<()> {
    let (config_path, mut gateway_file) = arguments.read_config_file::<GatewayFile>()?;
    logging::apply_and_reload_on_sighup(&arguments, &gateway_file)?;
    gateway_file.cluster.add_known_replicas(&config_path);
    gateway_file.cluster.apply_to_process();
    let limits = gateway_file.client_limits(Machine::of_this_process())?;
    if !gateway_file.rdma_listen.is_empty() {
        tracing::info!(
            rdma_connections_max = limits.connections,
            rdma_connections_per_user = limits.connections_per_user,
            rdma_shm_memory = %ByteSize(limits.shm_memory_bytes as u64),
            one_sided_memory = %ByteSize(limits.handles.one_sided_memory_bytes),
            one_sided_objects = limits.handles.one_sided_objects,
            "limits on RDMA clients"
        );
    }
    raise_descriptor_limit(gateway_file.required_descriptor_count());
    exclude_memory_from_core_dumps();
    let mut signals = ShutdownSignals::install(arguments.end_with_stdin)?;
    let mut encoder = codec::open_encoder(&gateway_file.codec)?;
    let gateway_settings = gateway_config(&gateway_file, &encoder)?;
    let base_http_config = build_http_config(&gateway_file)?;
    let mut admin_settings = build_admin_config(&gateway_file)?;
    let keys_config = gateway_settings.keys.clone();
    admin_settings.deployment =
        super::deployment::detect_deployment(&config_path, arguments.end_with_stdin);
    let audit_log = open_audit_log(&gateway_file)?;
    let tracer = open_tracer(&gateway_file)?;
    let http_server_config = HttpConfig {
        audit: audit_log.clone(),
        tracer: tracer.clone(),
        ..base_http_config
    };
    let listen_socket = ListenSocket::bind(&http_server_config).await?;
    let mut console_configs = console::build_listener_configs(
        &gateway_file,
        &http_server_config,
        &admin_settings,
        listen_socket.local_addr().port(),
    )?;
    let monitoring = MonitoringEndpoints::open(&gateway_file, gateway_name(&gateway_file)).await?;
    let gateway = tokio::select! {
        start_result = start(&gateway_file, gateway_settings, &mut signals) => start_result?,
        () = listen_socket.serve_not_ready(STARTING_MESSAGE) => None,
    };
    let Some(gateway) = gateway else {
        return Ok(());
    };
    admin_settings.command_registry = command_factory.map(|create_commands| {
        create_commands(GatewayCommandContext {
            gateway: gateway.clone(),
            gateway_name: gateway_name(&gateway_file),
            config_path: config_path.clone(),
            cluster: gateway_file.cluster.clone(),
            keys: keys_config,
        })
    });
    if let Some((_, console_admin_config)) = &mut console_configs {
        console_admin_config
            .command_registry
            .clone_from(&admin_settings.command_registry);
    }
    tokio::spawn(replicas::save_addresses_from_client(
        config_path,
        gateway_file.cluster.id.clone(),
        gateway.metadata().watch_replicas(),
    ));
    encoder.calibrate(&gateway);
    gateway.key_manager().log_master_key_problems();
    let servers_result = create_s3_servers(
        &gateway_file,
        listen_socket,
        http_server_config,
        &mut admin_settings,
        &gateway,
    )
    .await;
    let serve_result = match servers_result {
        Ok(servers) => {
            let _endpoint_reports = admin_settings.client_endpoints.map(|endpoints| {
                let name = gateway_name(&gateway_file);
                client_endpoints::start_reports(gateway.metadata().clone(), name, endpoints)
            });
            serve_until_shutdown(
                &gateway_file,
                (servers, console_configs),
                &monitoring,
                (&gateway, &audit_log, &tracer),
                &encoder,
                &mut signals,
            )
            .await;
            audit_log.close().await;
            Ok(())
        }
        Err(error) => Err(error),
    };
    gateway.shutdown().await;
    serve_result
}

/// Excludes this process's memory, which holds keys and object data, from core dumps. Dumps still
/// record threads and registers.
///
/// Excluding only the pages that hold keys would not be enough, because key operations leave copies
/// on stacks and in library memory.
fn exclude_memory_from_core_dumps() {
    if let Err(error) = std::fs::write("/proc/self/coredump_filter", CORE_DUMP_WITHOUT_MEMORY) {
        tracing::warn!(
            %error,
            "failed to exclude memory from core dumps: a core dump would contain encryption keys"
        );
    }
}

/// Starts the gateway once the metadata service responds. Returns `None` if shutdown is requested
/// first.
async fn start(
    gateway_file: &GatewayFile,
    gateway_settings: GatewayConfig,
    signals: &mut ShutdownSignals,
) -> Result<Option<Gateway>> {
    let connect = async || {
        connect_with_scope_and_retry(
            &gateway_file.cluster,
            ConfigScope::RoutingOnly,
            READY_TIMEOUT.scaled(),
        )
        .await
    };
    tokio::select! {
        _ = signals.recv() => return Ok(None),
        metadata = connect_when_ready(connect) => drop(metadata?),
    }
    let mut start_task = tokio::spawn(Gateway::start(gateway_settings));
    let (start_result, is_shutdown_requested) = tokio::select! {
        start_result = &mut start_task => (start_result, false),
        // Wait for startup to finish, because the gateway may already hold a lease that must be
        // released.
        _ = signals.recv() => ((&mut start_task).await, true),
    };
    match start_result?.context("failed to start the gateway") {
        Ok(gateway) if is_shutdown_requested => {
            gateway.shutdown().await;
            Ok(None)
        }
        start_result => start_result.map(Some),
    }
}

struct S3Servers {
    http_server: Server,
    rdma_server: Option<RdmaServer>,
}

async fn create_s3_servers(
    gateway_file: &GatewayFile,
    listen_socket: ListenSocket,
    http_server_config: HttpConfig,
    admin_settings: &mut AdminConfig,
    gateway: &Gateway,
) -> Result<S3Servers> {
    // Parse and cache the IAM users now, so that the first requests do not have to.
    iam_directory(&gateway.metadata().config());
    let audit_log = http_server_config.audit.clone();
    let request_counters = gateway.counters().requests.clone();
    let backend = Arc::new(gateway.clone());
    let rdma_server = match build_rdma_config(gateway_file)? {
        Some(config) => Some(
            RdmaServer::bind(
                backend.clone(),
                RdmaConfig {
                    audit: audit_log,
                    request_counters,
                    handle_counters: gateway.counters().object_handles.clone(),
                    ..config
                },
            )
            .await?,
        ),
        None => None,
    };
    if let Some(server) = &rdma_server {
        let endpoints =
            client_endpoints::describe(server.endpoints(), &gateway_file.cluster.metadata);
        admin_settings.client_endpoints = Some(endpoints.await);
    }
    let http_server = Server::with_socket(
        listen_socket,
        backend,
        http_server_config.with_counters(gateway.counters()),
        &*admin_settings,
    )?;
    Ok(S3Servers {
        http_server,
        rdma_server,
    })
}

/// Serves until shutdown is requested and in-flight requests have finished.
async fn serve_until_shutdown(
    gateway_file: &GatewayFile,
    (
        S3Servers {
            http_server,
            rdma_server,
        },
        console_configs,
    ): (S3Servers, Option<(HttpConfig, AdminConfig)>),
    monitoring: &MonitoringEndpoints,
    (gateway, audit_log, tracer): (&Gateway, &AuditLog, &Tracer),
    encoder: &ErasureEncoder,
    signals: &mut ShutdownSignals,
) {
    let jobs = gateway.start_jobs(
        gateway_file.metadata_backup_every.0,
        gateway_file.metadata_backups_kept.0,
    );
    let _prefault_task = gateway.start_prefaulting_cache();
    let snapshot_all_counters = &|| {
        let counters = gateway
            .counters()
            .snapshot()
            .into_iter()
            .chain(gateway.key_manager().master_key_metrics());
        counters
            .chain(encoder.counters())
            .chain(audit_log.counters())
            .chain(tracer.metrics())
            .collect()
    };
    announce_ready();
    let (stop_sender, stop_receiver) = watch::channel(false);
    let wait_for_stop = || {
        let mut stop_receiver = stop_receiver.clone();
        async move { drop(stop_receiver.wait_for(|should_stop| *should_stop).await) }
    };
    let http_stop_signal = wait_for_stop();
    let rdma_stop_signal = wait_for_stop();
    let console_stop_signal = wait_for_stop();
    let wait_for_shutdown = async {
        tokio::select! {
            () = wait_for_signal_and_drain(gateway, gateway_file.drain.0, signals) => {}
            () = monitoring.serve_forever(gateway, snapshot_all_counters) => {}
        }
        let _ = stop_sender.send(true);
    };
    let serve_rdma = async {
        if let Some(rdma_server) = rdma_server {
            rdma_server.run(rdma_stop_signal).await;
        }
    };
    tokio::join!(
        wait_for_shutdown,
        http_server.run(http_stop_signal),
        serve_rdma,
        console::serve_console(gateway, console_configs, console_stop_signal)
    );
    drop(jobs);
}

/// Waits for a shutdown signal, and then marks the gateway as draining, so that its readiness check
/// fails. After SIGTERM, also waits for `drain_period`, so that load balancers can move traffic
/// away. A second signal cuts that wait short.
async fn wait_for_signal_and_drain(
    gateway: &Gateway,
    drain_period: Duration,
    signals: &mut ShutdownSignals,
) {
    let signal = signals.recv().await;
    gateway.start_draining();
    if signal == ShutdownKind::Immediate || drain_period.is_zero() {
        return;
    }
    tracing::info!(
        drain = ?drain_period,
        "draining before shutdown: the gateway now fails its readiness check, but keeps serving \
         requests until the drain period ends"
    );
    tokio::select! {
        () = sleep(drain_period) => {}
        _ = signals.recv() => {}
    }
}

/// Opens the request tracer, if tracing is configured.
fn open_tracer(gateway_file: &GatewayFile) -> Result<Tracer> {
    match &gateway_file.tracing {
        Some(section) => Ok(Tracer::open(
            section.to_config(&gateway_name(gateway_file)),
        )?),
        None => Ok(Tracer::default()),
    }
}

/// Returns the gateway's name in the cluster.
fn gateway_name(gateway_file: &GatewayFile) -> String {
    let host_name = || {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    };
    gateway_file
        .name
        .clone()
        .unwrap_or_else(|| format!("{}/{}", host_name(), gateway_file.listen))
}

/// Opens the audit log. If the console is enabled, the log also keeps recent requests in memory for
/// the console to display.
///
/// Call this before taking the gateway's lease, so that a failure here does not disturb a running
/// gateway of the same name.
fn open_audit_log(gateway_file: &GatewayFile) -> Result<AuditLog> {
    let audit_log = match &gateway_file.audit {
        Some(section) => AuditLog::open(section.to_audit_config()?)?,
        None => AuditLog::default(),
    };
    Ok(if gateway_file.console.is_some() {
        audit_log.with_recent_requests()
    } else {
        audit_log
    })
}

pub(super) fn gateway_config(
    gateway_file: &GatewayFile,
    encoder: &ErasureEncoder,
) -> Result<GatewayConfig> {
    Ok(GatewayConfig {
        name: gateway_name(gateway_file),
        pool_bytes: gateway_file.pool.as_usize(),
        cache_bytes: gateway_file.cache.as_usize(),
        codec: encoder.codec(),
        etag: parse_etag_kind(&gateway_file.etag)?,
        fabric: gateway_file.fabric.parse()?,
        node_down_timeout: Duration::from_millis(gateway_file.node_down_after_ms),
        lifecycle_day: validate_lifecycle_day(gateway_file.lifecycle_day)?,
        encryption: encryption_settings(gateway_file),
        direct_reads: direct_read_settings(gateway_file)?,
        events: EventsConfig {
            region: gateway_file.region.clone(),
            targets: gateway_file
                .events
                .iter()
                .map(EventsSection::to_named_target)
                .collect::<Result<_>>()?,
        },
        keys: KeysConfig {
            master_keys: load_master_keys(gateway_file.master_key_file.as_deref())?,
            region: gateway_file.region.clone(),
            services: build_service_configs(&gateway_file.kms)?,
        },
        ..GatewayConfig::new(
            gateway_file.cluster.cluster_id()?,
            gateway_file.cluster.read_cluster_key()?,
            gateway_file.cluster.metadata.clone(),
        )
    })
}

pub(super) fn direct_read_settings(gateway_file: &GatewayFile) -> Result<DirectReadSettings> {
    let defaults = DirectReadSettings::default();
    let window_bytes = match gateway_file.direct_read_window {
        None => defaults.window_bytes,
        Some(window) if window.0 == 0 || DIRECT_READ_WINDOW_RANGE.contains(&window.0) => {
            window.0 as u32
        }
        Some(_) => bail!(
            "invalid direct_read_window: must be between 1MiB and 1GiB, or 0 to disable direct reads"
        ),
    };
    Ok(DirectReadSettings {
        min_bytes: gateway_file
            .direct_read_min
            .map_or(defaults.min_bytes, |size| size.0),
        window_bytes,
    })
}

/// Returns the settings for default encryption and for SSE-C without TLS. Logs a warning if SSE-C
/// keys may be sent over plain HTTP.
fn encryption_settings(gateway_file: &GatewayFile) -> EncryptionSettings {
    if gateway_file.sse_c_without_tls && gateway_file.tls.is_none() {
        tracing::warn!(
            "sse_c_without_tls = true: customer-provided encryption keys (SSE-C) are accepted \
             over plain HTTP, where anyone on the network path can read them. Use this only for \
             tests, or behind a proxy that terminates TLS"
        );
    }
    EncryptionSettings {
        encrypt_by_default: gateway_file.encrypt,
        allow_sse_c_over_http: gateway_file.sse_c_without_tls,
    }
}

/// Validates the configured length of a lifecycle day.
pub fn validate_lifecycle_day(day_length: Period) -> Result<Duration> {
    if day_length.0 < LIFECYCLE_DAY_MIN || day_length.0 > defaults::lifecycle_day().0 {
        bail!(
            "invalid lifecycle_day = {day_length}: must be between 1s and 24h; set it only to test \
             lifecycle rules"
        );
    }
    Ok(day_length.0)
}

/// Returns the configuration for S3 over RDMA, if it is enabled.
pub(super) fn build_rdma_config(gateway_file: &GatewayFile) -> Result<Option<RdmaConfig>> {
    if gateway_file.rdma_listen.is_empty() {
        return Ok(None);
    }
    let limits = gateway_file.client_limits(Machine::of_this_process())?;
    Ok(Some(RdmaConfig {
        region: gateway_file.region.clone(),
        accepts_any_region: gateway_file.any_region,
        memory_bytes: gateway_file
            .rdma_memory
            .as_usize()
            .saturating_sub(rdma_token_memory_bytes(gateway_file)?),
        encryption: gateway_file.rdma_encryption,
        trusts_network: gateway_file.rdma_trusted_network,
        handle_limits: limits.handles,
        extra_shm_memory_bytes: limits.shm_memory_bytes,
        max_connections: limits.connections,
        max_connections_per_user: limits.connections_per_user,
        // The workers of a job all log in at once.
        max_unauthenticated_connections: (limits.connections / 16).max(32),
        ..RdmaConfig::new(
            Fabric::Auto
                .listen_endpoints(&gateway_file.rdma_listen)
                .context("invalid rdma_listen")?,
        )
    }))
}

/// Returns how much of `rdma_memory` is reserved for HTTP requests that ask for an RDMA transfer
/// with the `x-amz-rdma-token` header. Returns 0 if `rdma_listen` is not set or there is no RDMA
/// device.
fn rdma_token_memory_bytes(gateway_file: &GatewayFile) -> Result<usize> {
    let token_memory_bytes = gateway_file.rdma_token_memory.as_usize();
    if gateway_file.rdma_listen.is_empty()
        || token_memory_bytes == 0
        || Provider::Verbs.check_available().is_err()
    {
        return Ok(0);
    }
    if token_memory_bytes + CLIENT_MEMORY_BYTES_MIN > gateway_file.rdma_memory.as_usize() {
        // A small `rdma_memory` that works on a host without a device must also work on one with.
        if gateway_file.rdma_token_memory == defaults::token_memory() {
            tenfour_rdma::notices::explain_unused_device(
                "rdma_memory has no space for rdma_token_memory, which the clients of other vendors need",
            );
            return Ok(0);
        }
        bail!(
            "rdma_token_memory is part of rdma_memory, and must leave at least 16 MiB of it for \
             clients of tenfour's native RDMA protocol: raise rdma_memory, or lower rdma_token_memory (0 disables \
             RDMA tokens)"
        );
    }
    Ok(token_memory_bytes)
}

/// Returns the configuration for RDMA transfers that are requested with the `x-amz-rdma-token`
/// header. These transfers are disabled unless `rdma_listen` is set.
fn build_rdma_token_config(gateway_file: &GatewayFile) -> Result<TokenConfig> {
    if gateway_file.rdma_listen.is_empty() {
        return Ok(TokenConfig::default());
    }
    let reserved_bytes = rdma_token_memory_bytes(gateway_file)?;
    let endpoints = Fabric::Auto
        .listen_endpoints(&gateway_file.rdma_listen)
        .context("invalid rdma_listen")?;
    let preferred_addresses = endpoints
        .iter()
        .filter_map(|listen_endpoint| match &listen_endpoint.endpoint {
            Endpoint::Verbs(address) if !address.ip().is_unspecified() => Some(address.ip()),
            Endpoint::VerbsHost(name) => resolve_listen_address(&HostPort::Name(name.clone()))
                .ok()
                .map(|address| address.ip()),
            _ => None,
        })
        .collect();
    let configured_ip = gateway_file
        .rdma_address
        .as_deref()
        .map(parse_or_resolve_ip)
        .transpose()
        .context("invalid rdma_address")?;
    // Set `memory_bytes` even without an RDMA device. Clients are then told that the device is
    // missing, not that the feature is disabled.
    let memory_bytes = match Provider::Verbs.check_available() {
        Ok(()) => reserved_bytes,
        Err(_) => gateway_file.rdma_token_memory.as_usize(),
    };
    let default_config = TokenConfig::default();
    let dc_key = gateway_file.rdma_dc_key.unwrap_or(default_config.dc_key);
    Ok(TokenConfig {
        memory_bytes,
        address: configured_ip,
        preferred_addresses,
        dc_key,
        ..default_config
    })
}

pub(super) fn build_http_config(gateway_file: &GatewayFile) -> Result<HttpConfig> {
    Ok(HttpConfig {
        listen: resolve_or_use_wildcard(&gateway_file.listen).context("listen")?,
        region: gateway_file.region.clone(),
        accepts_any_region: gateway_file.any_region,
        domain: gateway_file.domain.clone(),
        sigv2: parse_sigv2(&gateway_file.sigv2)?,
        max_connections: gateway_file.connections_max,
        tls: gateway_file.tls.clone(),
        trusted_proxies: gateway_file
            .proxies
            .as_ref()
            .map(ProxiesSection::to_trusted_proxies)
            .transpose()?
            .unwrap_or_default(),
        rdma_tokens: build_rdma_token_config(gateway_file)?,
        bucket_log_interval: validate_bucket_log_interval(gateway_file.bucket_logs_every)?,
        ..HttpConfig::default()
    })
}

pub(super) fn build_admin_config(gateway_file: &GatewayFile) -> Result<AdminConfig> {
    Ok(AdminConfig {
        allow_local_identity_providers: gateway_file.local_identity_providers,
        identity_providers: crate::config::build_identity_provider_configs(
            &gateway_file.identity_providers,
        )?,
        ..AdminConfig::default()
    })
}

pub(super) fn validate_bucket_log_interval(period: Period) -> Result<Duration> {
    if period.0 < BUCKET_LOGS_INTERVAL_MIN {
        bail!("invalid bucket_logs_every = {period}: must be at least 1s");
    }
    Ok(period.0)
}

/// Parses the `etag` option.
pub fn parse_etag_kind(name: &str) -> Result<EtagKind> {
    match name {
        "md5" => Ok(EtagKind::Md5),
        "fast" => Ok(EtagKind::Fast),
        other => bail!("invalid etag = {other:?}: must be md5 (which clients expect) or fast"),
    }
}

pub(super) fn parse_sigv2(name: &str) -> Result<SigV2> {
    match name {
        "off" => Ok(SigV2::Off),
        "presigned" => Ok(SigV2::Presigned),
        "on" => Ok(SigV2::On),
        other => bail!("invalid sigv2 = {other:?}: must be off, presigned or on"),
    }
}
