//! Handles one HTTP request: health checks, validation, dispatch to the S3 library (s3s), and the
//! common response headers.

use super::library::{self, VerifyOnlyRoute, service_builder};
use super::proxies::TrustedProxies;
use super::readiness::Probe;
use super::request_log::{Peer, RequestLogs};
use super::tracker::{RequestTracker, Telemetry};
use crate::HttpConfig;
use crate::body::buffered::{self, BodyLimits, BodyState};
use crate::body::chunk_signer::SeedSignature;
use crate::body::expected::ExpectedDigests;
use crate::body::memory::MemoryBudget;
use crate::body::payload::RawBody;
use crate::body::progress::BodyProgress;
use crate::cors::CorsHandler;
use crate::errors::{self, Rejection, to_s3_error};
use crate::query::Query;
use crate::request::credentials::SecretKeyProvider;
use crate::request::guard::{self, AdmittedRequest, XML_TAGS_MAX};
use crate::request::host::{self, DomainError, MisaddressedRequestHandler};
use crate::request::normalize::{self, NormalizingRoute, document};
use crate::request::signature::{self, AuthorizationV4, RequestRules, SignatureKind};
use crate::request::{form, form_signature, resign, session};
use crate::response::headers::TRANSPORT_HEADER;
use crate::response::{self, RequestErrorContext, early};
use crate::routes::{AdminApiRoutes, ConsoleRoutes, RouteProvider};
use crate::service::Operations;
use crate::service::bundle::{self, BundleRoute};
use crate::service::rdma_control::{AnyBucketName, RdmaControlRoute};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode, Uri};
use s3s::service::S3Service;
use s3s::{Body, HttpError, HttpResponse, S3Error};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_api_rdma::token::TokenService;
use tenfour_ops::Backend;
use tenfour_ops::NotReady;
use tenfour_ops::audit::UNAVAILABLE_MESSAGE;
use tenfour_ops::audit::buckets::run_delivery_loop;
use tenfour_ops::key_usage::KeyUsageRecorder;
use tenfour_ops::rejection::slow_down;
use tenfour_ops::requester::RequestContext;
use tenfour_ops::trace;
use tenfour_rdma::UnauthenticatedPeers;
use tenfour_types::Scaled as _;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::{debug, warn};

/// Memory budget for the XML bodies of all unsigned requests. A separate budget keeps anonymous
/// clients from starving authenticated users.
const ANONYMOUS_BODY_BUDGET_BYTES: u64 = 8 << 20;
/// At most `max_connections / FORM_CONNECTIONS_DIVISOR` clients may be sending the fields of a
/// browser POST form at once. At that limit, a new client evicts the one that has been stalled
/// longest.
const FORM_CONNECTIONS_DIVISOR: usize = 8;
/// Memory budget for the bodies of signed requests, except object data.
const SIGNED_BODY_BUDGET_BYTES: u64 = 32 << 20;

/// Timeout for storing the remaining bucket access logs at shutdown.
const FINAL_LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-amz-request-id");
const HOST_ID_HEADER: HeaderName = HeaderName::from_static("x-amz-id-2");
const SERVER_HEADER: HeaderName = HeaderName::from_static("server");

/// Handles the requests of all connections to one listening socket. Each `S3Service` field is an
/// instance of s3s that is configured for one kind of request.
pub struct RequestHandler {
    s3_service: S3Service,
    /// Serves the requests that set up and control RDMA connections and transfers.
    rdma_control_service: S3Service,
    /// Serves `POST ?bundle`, which reads many objects in one request.
    bundle_service: S3Service,
    /// Verifies a request's signature without running the operation.
    signature_check_service: S3Service,
    /// Rejects virtual-hosted-style requests to hosts outside the configured domain.
    misaddressed_handler: MisaddressedRequestHandler,
    secret_key_provider: SecretKeyProvider,
    admin_api_routes: Box<dyn AdminApiRoutes>,
    cors_handler: CorsHandler,
    /// Set if this handler serves the web console's port.
    console: Option<Box<dyn ConsoleRoutes>>,
    logs: RequestLogs,
    telemetry: Telemetry,
    rdma_token_service: Arc<TokenService>,
    trusted_proxies: TrustedProxies,
    request_rules: RequestRules,
    anonymous_body_budget: MemoryBudget,
    unauthenticated_form_clients: Arc<UnauthenticatedPeers>,
    signed_body_budget: MemoryBudget,
    request_id_counter: AtomicU64,
    backend: Arc<dyn Backend>,
}

impl RequestHandler {
    pub fn new(
        backend: Arc<dyn Backend>,
        config: &HttpConfig,
        route_provider: &dyn RouteProvider,
    ) -> Result<Self, DomainError> {
        let limits = library::s3s_limits();
        let request_rules = RequestRules {
            region: config.region.clone(),
            accepts_any_region: config.accepts_any_region,
            sigv2: config.sigv2,
            domain: config
                .domain
                .as_deref()
                .map(host::validate_domain)
                .transpose()?,
        };
        let rdma_token_service = Arc::new(TokenService::new(config.rdma_tokens.clone()));
        let operations =
            Operations::new(backend.clone(), &request_rules, rdma_token_service.clone());
        let domain = request_rules.domain.as_ref();
        let key_usage_recorder = KeyUsageRecorder::new(backend.clone(), &config.region);
        let post_normalization_service =
            service_builder(&key_usage_recorder, &operations, &limits, domain).build();
        let misaddressed_builder = service_builder(&key_usage_recorder, &operations, &limits, None);
        let misaddressed_handler =
            MisaddressedRequestHandler::new(backend.clone(), domain, misaddressed_builder);
        let mut rdma_control_builder =
            service_builder(&key_usage_recorder, &operations, &limits, None);
        rdma_control_builder.set_validation(AnyBucketName);
        rdma_control_builder.set_route(RdmaControlRoute::new(
            backend.clone(),
            rdma_token_service.clone(),
        ));
        let mut bundle_builder = service_builder(&key_usage_recorder, &operations, &limits, domain);
        let request_counters = config.request_counters.clone();
        bundle_builder.set_route(BundleRoute::new(
            operations.clone(),
            key_usage_recorder.clone(),
            request_counters,
        ));
        let mut signature_check_builder =
            service_builder(&key_usage_recorder, &operations, &limits, domain);
        signature_check_builder.set_route(VerifyOnlyRoute);
        let mut s3_builder = service_builder(&key_usage_recorder, &operations, &limits, domain);
        s3_builder.set_route(NormalizingRoute(post_normalization_service));
        Ok(Self {
            s3_service: s3_builder.build(),
            rdma_control_service: rdma_control_builder.build(),
            bundle_service: bundle_builder.build(),
            signature_check_service: signature_check_builder.build(),
            misaddressed_handler,
            secret_key_provider: SecretKeyProvider::new(backend.clone()),
            admin_api_routes: route_provider.admin_api_routes(key_usage_recorder, config),
            cors_handler: CorsHandler::new(backend.clone(), request_rules.domain.as_ref()),
            console: route_provider.console_routes(config),
            logs: RequestLogs {
                audit_log: config.audit.clone(),
                access_log_buffer: config.audit.new_access_log_buffer(),
            },
            telemetry: Telemetry {
                request_counters: config.request_counters.clone(),
                tracer: config.tracer.clone(),
            },
            rdma_token_service,
            trusted_proxies: config.trusted_proxies.clone(),
            request_rules,
            anonymous_body_budget: MemoryBudget::new(ANONYMOUS_BODY_BUDGET_BYTES),
            unauthenticated_form_clients: UnauthenticatedPeers::new(
                config.max_connections / FORM_CONNECTIONS_DIVISOR,
            ),
            signed_body_budget: MemoryBudget::new(SIGNED_BODY_BUDGET_BYTES),
            request_id_counter: AtomicU64::new(rand::random()),
            backend,
        })
    }

    pub fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    /// Returns the service that transfers bodies by RDMA.
    pub fn rdma_token_service(&self) -> &Arc<TokenService> {
        &self.rdma_token_service
    }

    /// Writes buffered S3 server access logs to their destination buckets every `interval`. When
    /// `shutdown_signal` resolves, flushes the remaining entries and returns.
    pub async fn deliver_bucket_logs(
        &self,
        interval: Duration,
        shutdown_signal: impl Future<Output = ()>,
    ) {
        let backend = &*self.backend;
        let access_log_buffer = &self.logs.access_log_buffer;
        let region = &self.request_rules.region;
        let stop_signal = Notify::new();
        let mut log_delivery = pin!(run_delivery_loop(
            backend,
            access_log_buffer,
            region,
            interval,
            &stop_signal
        ));
        tokio::select! {
            () = &mut log_delivery => return,
            () = shutdown_signal => stop_signal.notify_one(),
        }
        // The loop finishes any delivery in progress, and then flushes the remaining entries.
        let flush_result = timeout(FINAL_LOG_FLUSH_TIMEOUT.scaled(), log_delivery).await;
        if flush_result.is_err() || !access_log_buffer.is_empty() {
            warn!(
                "failed to store all bucket access logs at shutdown; the most recent requests are missing \
                 from the logs"
            );
        }
    }

    /// Handles one request. `progress` tracks how much of the request body has arrived.
    pub async fn handle(
        &self,
        request: Request<Incoming>,
        peer: &Peer,
        progress: BodyProgress,
    ) -> Result<(HttpResponse, Option<RequestTracker>), HttpError> {
        if let Some(probe) = Probe::from_request(&request, &self.request_rules) {
            return Ok((probe.response(self.run_probe(probe).await), None));
        }
        let started_at = Instant::now();
        let request_id = self.next_request_id();
        let (mut parts, body) = request.into_parts();
        let client = self.trusted_proxies.resolve_client(
            peer.address.ip(),
            peer.tls_version_and_cipher.is_some(),
            &parts.headers,
        );
        let request_context =
            RequestContext::new(client.address, &request_id).with_tls(client.is_tls);
        let request_context = request_context.with_region_and_tls_version(
            &self.request_rules.region,
            peer.tls_version_and_cipher
                .as_ref()
                .map(|(version, _)| *version),
        );
        let config_and_domain = (
            &*self.backend.config(),
            self.request_rules.domain.as_deref(),
        );
        if let Some(console_routes) = &self.console
            && let Some(console_response) = console_routes.handle(&parts, client.is_tls).await
        {
            return Ok((console_response, None));
        }
        let log_record =
            self.logs
                .start_record(&parts, &request_context, peer, &progress, config_and_domain);
        let mut tracker = self.telemetry.start_tracking(
            &parts,
            &request_context.request_id,
            log_record,
            (&self.request_rules, config_and_domain.0),
            started_at,
        );
        parts.extensions.insert(request_context);
        if let Some(path_prefix) = self.trusted_proxies.resolve_path_prefix(
            peer.address.ip(),
            &parts.headers,
            &self.request_rules,
            config_and_domain.0,
        ) {
            parts.extensions.insert(path_prefix);
        }
        let method = parts.method.clone();
        signature::restore_dropped_headers(&mut parts);
        let error_context =
            RequestErrorContext::new(&parts, &request_id, self.request_rules.domain.as_deref());
        let is_bucket_read = matches!(method, Method::GET | Method::HEAD)
            && !host::addresses_object(&parts, &self.request_rules)
            && host::bucket_and_encoded_key(
                &parts.headers,
                &parts.uri,
                self.request_rules.domain.as_deref(),
            )
            .is_some();
        let cors_request = self.cors_handler.capture_request(&parts);
        if body.is_end_stream() {
            progress.mark_drained();
        }
        let is_audit_log_unavailable = !self.logs.audit_log.accepts_requests();
        // Futures for rare cases are boxed, here and in the functions called below, so that they do
        // not enlarge every request's future.
        let mut response = if is_audit_log_unavailable {
            rejection_response(
                Rejection::new("ServiceUnavailable", UNAVAILABLE_MESSAGE)
                    .with_header("retry-after", "1"),
            )?
        } else if let Some(trace) = tracker.trace() {
            Box::pin(trace::scope(
                Some(trace),
                self.dispatch(parts, body, &progress),
            ))
            .await?
        } else {
            self.dispatch(parts, body, &progress).await?
        };
        if !progress.is_drained() || self.backend.is_draining() {
            // Announce the close, so that the client does not send its next request on this
            // connection.
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response::postprocess(&mut response, &error_context);
        let status = response.status().as_u16();
        if response.status() == StatusCode::INTERNAL_SERVER_ERROR {
            let body = response.body().bytes().unwrap_or_default();
            warn!(
                %method,
                path = tracker.path(),
                id = request_id,
                response = %String::from_utf8_lossy(&body),
                "S3 request failed with an internal error"
            );
        }
        let headers = response.headers_mut();
        if let Some(cors_request) = &cors_request {
            self.cors_handler.add_headers(cors_request, headers);
        }
        if let Ok(request_id_value) = HeaderValue::from_str(&request_id) {
            headers.insert(HOST_ID_HEADER, request_id_value.clone());
            headers.insert(REQUEST_ID_HEADER, request_id_value);
        }
        // Send the region even with a 403, because clients discover a bucket's region with an
        // unsigned HEAD.
        if is_bucket_read
            && status != 404
            && let Ok(region) = HeaderValue::from_str(&self.request_rules.region)
        {
            headers.insert(errors::BUCKET_REGION_HEADER, region);
        }
        headers.insert(SERVER_HEADER, HeaderValue::from_static("tenfour"));
        if let Some(console_routes) = &self.console {
            console_routes.add_sandbox_headers(headers);
        }
        let transport = headers
            .entry(TRANSPORT_HEADER)
            .or_insert(HeaderValue::from_static("http"))
            .to_str();
        let transport = transport.unwrap_or_default();
        debug!(
            target: "tenfour_gateway::access",
            peer = %peer.address,
            %method,
            path = tracker.path(),
            transport,
            status,
            id = request_id,
            first_byte_us = started_at.elapsed().as_micros()
        );
        tracker.record_response(&response, &progress, is_audit_log_unavailable, || {
            self.backend.config()
        });
        Ok((response, Some(tracker)))
    }

    /// Returns why a health check fails.
    async fn run_probe(&self, probe: Probe) -> Result<(), String> {
        let cluster_probe = match probe {
            Probe::Liveness => return Ok(()),
            Probe::Readiness => None,
            Probe::Cluster(cluster_probe) => Some(cluster_probe),
        };
        if !self.logs.audit_log.accepts_requests() {
            return Err(NotReady::AuditLogUnavailable.to_string());
        }
        let is_read_probe = cluster_probe.is_some_and(|probe| !probe.needs_writes);
        match self.backend.check_ready().await {
            Ok(()) => {}
            Err(NotReady::TooFewNodesForWrites { .. }) if is_read_probe => {}
            Err(reason) => return Err(reason.to_string()),
        }
        match cluster_probe {
            Some(cluster_probe) => self.admin_api_routes.probe_cluster(cluster_probe).await,
            None => Ok(()),
        }
    }

    /// Routes the request to the IAM, STS or admin API, to CORS preflight, or to S3.
    async fn dispatch(
        &self,
        mut parts: Parts,
        body: Incoming,
        progress: &BodyProgress,
    ) -> Result<HttpResponse, HttpError> {
        if self.admin_api_routes.matches(&parts, &self.request_rules) {
            parts.extensions.insert(progress.clone());
            return self
                .admin_api_routes
                .handle(parts, body)
                .await
                .or_else(rejection_response);
        }
        if parts.method == Method::OPTIONS {
            return Box::pin(self.cors_handler.handle_preflight(&parts))
                .await
                .or_else(rejection_response);
        }
        match self.admit_and_select_service(&mut parts).await {
            Ok((admitted_request, service)) => {
                self.forward_to_s3s(parts, body, admitted_request, service, progress)
                    .await
            }
            Err(error) => rejection_response(error),
        }
    }

    /// Validates a request, and selects the s3s service that handles it.
    async fn admit_and_select_service(
        &self,
        parts: &mut Parts,
    ) -> Result<(AdmittedRequest, &S3Service), Rejection> {
        // A misaddressed request is a virtual-hosted request to a host outside the configured
        // domain. Skip that check on the console's port, where a host name never names a bucket.
        let misaddressed_rules = match self.console {
            Some(_) => None,
            None => {
                self.misaddressed_handler
                    .rules_if_misaddressed(parts, &self.request_rules)
                    .await?
            }
        };
        let rules = misaddressed_rules.as_ref().unwrap_or(&self.request_rules);
        session::attach_session(parts, &*self.backend)?;
        let admitted_request = guard::admit_request(parts, rules)?;
        let is_rdma_control_request = guard::is_rdma_control_request(parts, rules);
        if !is_rdma_control_request {
            guard::check_bucket_name(parts, rules)?;
        }
        signature::copy_date_header(&mut parts.headers, &admitted_request.signature);
        signature::normalize_authorization(&mut parts.headers);
        if matches!(
            admitted_request.signature,
            SignatureKind::HeaderV2 | SignatureKind::PresignedV2
        ) {
            Box::pin(self.restore_signed_slash(parts)).await;
        }
        if resign::may_need_resigning(parts, &admitted_request.signature) {
            Box::pin(resign::resign_if_valid(parts, &self.secret_key_provider)).await?;
        }
        let service = match admitted_request.signature {
            _ if misaddressed_rules.is_some() => &self.misaddressed_handler.rejecting_service,
            _ if is_rdma_control_request => &self.rdma_control_service,
            _ if bundle::is_bundle_request(parts, rules) => &self.bundle_service,
            _ => &self.s3_service,
        };
        Ok((admitted_request, service))
    }

    /// Appends a slash to a bucket request's path if the client signed the path that way with
    /// SigV2.
    ///
    /// botocore sends `/bucket` but signs `/bucket/`, as Amazon S3 expects. Other clients sign the
    /// path that they send. To tell the two cases apart, this verifies the signature as if the path
    /// ended in a slash.
    async fn restore_signed_slash(&self, parts: &mut Parts) {
        let path = parts.uri.path();
        if path.ends_with('/') || host::addresses_object(parts, &self.request_rules) {
            return;
        }
        let Ok(uri_with_slash) =
            format!("{path}/?{}", parts.uri.query().unwrap_or_default()).parse::<Uri>()
        else {
            return;
        };
        let mut parts_with_slash = parts.clone();
        parts_with_slash.uri = uri_with_slash.clone();
        let signature_check_result = self
            .signature_check_service
            .call(Request::from_parts(parts_with_slash, Body::empty()))
            .await;
        if signature_check_result.is_ok_and(|response| response.status().is_success()) {
            parts.uri = uri_with_slash;
        }
    }

    /// Receives and authenticates the fields of a POST form. Until the fields have arrived, the
    /// client counts as unauthenticated and may be evicted.
    async fn receive_form(
        &self,
        mut parts: Parts,
        body: Incoming,
        progress: &BodyProgress,
    ) -> Result<Request<Body>, Rejection> {
        let unauthenticated_peer = self.unauthenticated_form_clients.admit();
        let form_upload = unauthenticated_peer
            .unless_evicted(form::receive_fields(body, progress, &unauthenticated_peer))
            .await
            .ok_or_else(slow_down)??;
        let requester = form_signature::authenticate_form(
            &form_upload.fields,
            &self.secret_key_provider,
            &self.request_rules,
        )
        .await?;
        if let Some(token) = form_upload
            .fields
            .get("x-amz-security-token")
            .filter(|token| !token.is_empty())
        {
            parts.extensions.insert(session::verify_token(
                token,
                &requester.access_key,
                &*self.backend,
            )?);
        }
        if let Some(request_context) = parts.extensions.get::<RequestContext>()
            && !requester.is_anonymous()
        {
            request_context
                .audit_trail()
                .record_form_access_key(&requester.access_key);
        }
        parts.extensions.insert(requester);
        Ok(form::placeholder_request(parts, form_upload))
    }

    async fn forward_to_s3s(
        &self,
        mut parts: Parts,
        body: Incoming,
        admitted_request: AdmittedRequest,
        service: &S3Service,
        progress: &BodyProgress,
    ) -> Result<HttpResponse, HttpError> {
        let AdmittedRequest {
            signature,
            payload_info: payload,
        } = admitted_request;
        if signature == SignatureKind::Form {
            return match Box::pin(self.receive_form(parts, body, progress)).await {
                Ok(request) => service.call(request).await,
                Err(rejection) => rejection_response(rejection),
            };
        }
        let has_xml_body =
            payload.is_none() && !body.is_end_stream() && document::has_xml_body(&parts);
        normalize::mark_for_normalization(&mut parts, has_xml_body);
        if let Some(payload_info) = payload {
            let seed_signature = match signature {
                SignatureKind::HeaderV4(AuthorizationV4 {
                    credential_scope,
                    signature,
                    ..
                }) => Some(SeedSignature {
                    credential_scope,
                    signature,
                }),
                _ => None,
            };
            parts.extensions.insert(RawBody::new(
                body,
                payload_info,
                seed_signature,
                progress.clone(),
            ));
            return service
                .call(Request::from_parts(parts, Body::empty()))
                .await;
        }
        let budget = if signature == SignatureKind::Anonymous {
            &self.anonymous_body_budget
        } else {
            &self.signed_body_budget
        };
        let limits = BodyLimits {
            max_bytes: document::XML_BYTES_MAX,
            max_xml_tags: XML_TAGS_MAX,
            budget: budget.clone(),
        };
        let (body, body_state) = match wrap_body_with_checks(&parts, body, limits, progress) {
            Ok(body_and_state) => body_and_state,
            Err(rejection) => return rejection_response(rejection),
        };
        let is_copy =
            parts.method == Method::PUT && parts.headers.contains_key("x-amz-copy-source");
        let request = Request::from_parts(parts, body);
        let response = if is_copy {
            let service = service.clone();
            early::respond_to_copy(early::EARLY_RESPONSE_DELAY.scaled(), async move {
                service.call(request).await
            })
            .await?
        } else {
            service.call(request).await?
        };
        match body_state.and_then(|body_state| body_state.error().cloned()) {
            Some(error) => rejection_response(error),
            None => Ok(response),
        }
    }

    fn next_request_id(&self) -> String {
        // Multiplying by an odd constant is a permutation, so ids stay unique but consecutive ones
        // look unrelated.
        let scrambled_counter = self
            .request_id_counter
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_mul(0x9E37_79B9_7F4A_7C15);
        format!("{scrambled_counter:016X}")
    }
}

/// Wraps the body so that s3s reads it subject to the size limits and digest checks.
fn wrap_body_with_checks(
    parts: &Parts,
    body: Incoming,
    limits: BodyLimits,
    progress: &BodyProgress,
) -> Result<(Body, Option<Arc<BodyState>>), Rejection> {
    if body.is_end_stream() {
        return Ok((Body::empty(), None));
    }
    let expected_digests =
        ExpectedDigests::from_non_object_headers(&parts.headers, parts.uri.query())?;
    // s3s verifies the claimed key before it reads the body.
    let access_key = Query::parse(parts.uri.query())
        .and_then(|query| signature::claimed_access_key(parts, &query));
    let limits = BodyLimits {
        budget: limits.budget.for_user(access_key.unwrap_or_default()),
        ..limits
    };
    let (body, body_state) = buffered::buffer_and_verify_body(
        body,
        limits,
        expected_digests,
        buffered::is_aws_chunked(&parts.headers),
        progress.clone(),
    );
    Ok((body, Some(body_state)))
}

fn rejection_response(rejection: impl Into<Rejection>) -> Result<HttpResponse, HttpError> {
    let error: S3Error = to_s3_error(rejection);
    error
        .to_http_response()
        .map_err(|error| HttpError::new(Box::new(error)))
}
