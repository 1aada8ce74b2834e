//! Authenticates an RDMA client before any of its requests is served. The client sends a *proof*
//! that it knows its secret key (see `tenfour_types::native::login`).
//!
//! A failed login does not reveal why it failed, not even by its timing. The gateway does the same
//! work for an unknown user as for a wrong proof, including a refresh of its cached users.
//!
//! The only exception is expired temporary credentials. The client is told of the expiry, but only
//! after it has proved that it knows their secret key.

use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tenfour_access::Session;
use tenfour_metadata_client::api::Config;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::Requester;
use tenfour_ops::sessions::{self, TokenError};
use tenfour_ops::transfer::AccessError;
use tenfour_ops::users::ConfigRefresher;
use tenfour_ops::{Backend, OpError, now_ms};
use tenfour_rdma::{Connection, ConnectionError, OperationError, Received};
use tenfour_types::native::login::{
    LoginSecrets, SigningKey, TransportBinding, parse_date_to_epoch_days,
};
use tenfour_types::native::{self, Greeting, LOGIN_TIMEOUT_MS, Login, LoginResponse, SessionKeys};
use tenfour_types::{DecodeError, Scaled, Wire as _};
use thiserror::Error;
use tokio::time::timeout;

/// Maximum difference between the date that a login is signed for and the gateway's date, in days.
const DATE_SKEW_DAYS_MAX: i64 = 1;
const MS_PER_DAY: u64 = 24 * 3600 * 1000;

/// Why a login failed.
#[derive(Debug, Error)]
pub(super) enum LoginError {
    #[error("timed out waiting for the RDMA client to log in")]
    TimedOut,
    #[error("malformed login message: {0}")]
    Malformed(#[from] DecodeError),
    #[error("the RDMA client's first message is not a login request")]
    UnexpectedMessage,
    #[error("the login was rejected")]
    Rejected,
    /// Both ends support encryption and the gateway requested it, but the connection is not
    /// encrypted.
    #[error(
        "the connection is unencrypted although both ends support encryption: an intermediary may \
         have downgraded it"
    )]
    EncryptionDowngraded,
    #[error("connection error: {0}")]
    Connection(#[from] ConnectionError),
    #[error("RDMA operation failed: {0}")]
    Operation(#[from] OperationError),
}

/// Verifies logins.
pub(super) struct Authenticator {
    backend: Arc<dyn Backend>,
    config_refresher: ConfigRefresher,
    region: String,
    accepts_any_region: bool,
    /// Used in place of an unknown user's secret key, so that the check takes the same time.
    dummy_secret_key: String,
}

impl Authenticator {
    pub(super) fn new(backend: Arc<dyn Backend>, region: &str, accepts_any_region: bool) -> Self {
        Self {
            config_refresher: ConfigRefresher::new(backend.clone()),
            backend,
            region: region.to_owned(),
            accepts_any_region,
            dummy_secret_key: hex::encode(rand::random::<[u8; 20]>()),
        }
    }

    /// Runs the login. Returns the authenticated client, and the keys that authenticate the
    /// connection's later messages. `greetings` holds the client's and the gateway's connection
    /// setup messages, in that order.
    pub(super) async fn authenticate(
        &self,
        connection: &Connection,
        greetings: (&Greeting, &Greeting),
    ) -> Result<(AuthenticatedClient, SessionKeys), LoginError> {
        let exchange = self.exchange_proofs(connection, greetings);
        timeout(Duration::from_millis(LOGIN_TIMEOUT_MS).scaled(), exchange)
            .await
            .map_err(|_| LoginError::TimedOut)?
    }

    async fn exchange_proofs(
        &self,
        connection: &Connection,
        greetings: (&Greeting, &Greeting),
    ) -> Result<(AuthenticatedClient, SessionKeys), LoginError> {
        let Received::Message(message) = connection.recv().await? else {
            return Err(LoginError::UnexpectedMessage);
        };
        let login = Login::from_bytes(&message)?;
        let provider_name = connection.provider().to_string();
        let channel_binding = connection.channel_binding();
        let transport_binding = TransportBinding::new(
            &provider_name,
            channel_binding,
            connection.requested_encryption(),
            greetings.0,
        );
        let transport_binding = transport_binding.ok_or(LoginError::EncryptionDowngraded)?;
        match self
            .verify_login(&login, greetings, transport_binding)
            .await
        {
            Ok((client, login_secrets)) => {
                send_login_response(
                    connection,
                    &LoginResponse::Accepted(login_secrets.gateway_proof()),
                )
                .await?;
                Ok((client, login_secrets.session_keys()))
            }
            Err(error) => {
                send_login_response(connection, &LoginResponse::Rejected(error)).await?;
                Err(LoginError::Rejected)
            }
        }
    }

    async fn verify_login(
        &self,
        login: &Login,
        greetings: (&Greeting, &Greeting),
        transport_binding: TransportBinding,
    ) -> Result<(AuthenticatedClient, LoginSecrets), native::Refusal> {
        let today_epoch_days = i64::try_from(now_ms() / MS_PER_DAY).unwrap_or(i64::MAX);
        let is_date_within_skew =
            parse_date_to_epoch_days(&login.date).is_some_and(|login_epoch_days| {
                (login_epoch_days - today_epoch_days).abs() <= DATE_SKEW_DAYS_MAX
            });
        let is_region_accepted = self.accepts_any_region || login.region == self.region;
        let are_login_fields_valid =
            login.is_well_formed() && is_date_within_skew && is_region_accepted;
        let check_proof = |config: &Config| {
            self.check_proof(
                config,
                login,
                greetings,
                transport_binding,
                are_login_fields_valid,
            )
        };
        if let Ok(client_and_secrets) = check_proof(&self.backend.config()) {
            return Ok(client_and_secrets);
        }
        let refreshed_config = self
            .config_refresher
            .refresh()
            .await
            .map_err(|error: OpError| Rejection::from(error))?;
        check_proof(&refreshed_config).map_err(native::Refusal::from)
    }

    fn check_proof(
        &self,
        config: &Config,
        login: &Login,
        greetings: (&Greeting, &Greeting),
        transport_binding: TransportBinding,
        are_login_fields_valid: bool,
    ) -> Result<(AuthenticatedClient, LoginSecrets), Rejection> {
        let (access_key, session_token) = login.access_key_and_token();
        let user = config
            .users
            .get(&login.access_key)
            .filter(|user| user.enabled);
        let sts_secret_key = session_token
            .and_then(|_| Some(sessions::session_keyring(config)?.derive_secret_key(access_key)));
        let known_secret_key = user.map(|user| user.secret_key.clone()).or(sts_secret_key);
        let secret_key = known_secret_key.as_ref().unwrap_or(&self.dummy_secret_key);
        let signing_key = SigningKey::derive_for_s3(secret_key, &login.date, &login.region);
        let credential_scope = (
            login.access_key.as_str(),
            login.date.as_str(),
            login.region.as_str(),
        );
        let login_secrets = LoginSecrets::new(
            signing_key,
            greetings.0,
            greetings.1,
            transport_binding,
            credential_scope,
        );
        let is_proof_valid = login_secrets.verify_client_proof(login.proof);
        if !(is_proof_valid && are_login_fields_valid && known_secret_key.is_some()) {
            return Err(invalid_credentials_error());
        }
        let sts_session = match session_token.filter(|_| user.is_none()) {
            Some(session_token) => Some(verify_session_token(config, session_token, access_key)?),
            None => None,
        };
        let access_key = if sts_session.is_some() {
            access_key
        } else {
            &login.access_key
        };
        let region_condition = vec![("aws:RequestedRegion".to_owned(), self.region.clone())];
        let requester = Requester::new(access_key, secret_key)
            .with_session(sts_session.as_ref())
            .with_condition_keys(region_condition);
        let client = AuthenticatedClient {
            requester,
            sts_session,
        };
        client
            .check_still_valid(config)
            .map_err(|_| invalid_credentials_error())?;
        Ok((client, login_secrets))
    }
}

fn invalid_credentials_error() -> Rejection {
    let message = "The access key is unknown, or the login proof does not match its secret key, today's \
         date and this gateway's region.";
    Rejection::new("AccessDenied", message)
}

/// Verifies and decodes an STS session token. Call this only after the client has proved that it
/// knows its secret key, because the error reveals whether the token has expired.
fn verify_session_token(
    config: &Config,
    token: &str,
    access_key: &str,
) -> Result<Arc<Session>, Rejection> {
    match sessions::verify_token(config, token, access_key, now_ms() / 1000) {
        Ok(session) => Ok(Arc::new(session)),
        Err(TokenError::Expired) => Err(expired_token_error()),
        Err(TokenError::Invalid | TokenError::NewerThanConfig) => Err(invalid_credentials_error()),
    }
}

pub(super) fn expired_token_error() -> Rejection {
    Rejection::new("ExpiredToken", "The provided token has expired.")
}

pub(super) struct AuthenticatedClient {
    pub(super) requester: Requester,
    sts_session: Option<Arc<Session>>,
}

impl AuthenticatedClient {
    /// Fails if the user was disabled or removed, or has a new secret key.
    ///
    /// For temporary credentials, fails if they were revoked. A change to their user or role
    /// revokes them, and so does a revocation of all STS sessions.
    pub(super) fn check_still_valid(&self, config: &Config) -> Result<(), AccessError> {
        match &self.sts_session {
            Some(_) => self.requester.identity(config).map(drop),
            None => self.requester.user(config).map(drop),
        }
    }

    /// Returns the remaining lifetime of temporary credentials, or `None` for a permanent access
    /// key.
    pub(super) fn time_to_expiry(&self) -> Option<Duration> {
        let expires_ms = self.sts_session.as_ref()?.expires_s.saturating_mul(1000);
        Some(Duration::from_millis(expires_ms.saturating_sub(now_ms())))
    }
}

pub(super) async fn send_login_response(
    connection: &Connection,
    response: &LoginResponse,
) -> Result<(), OperationError> {
    connection.send(Bytes::from(response.to_bytes())).await
}
