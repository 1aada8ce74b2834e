//! Looks up secret keys for the signature check of the S3 library (`s3s`).
//!
//! Secret keys come from the gateway's cached configuration. An unknown access key triggers a
//! refresh from the metadata service, so that a newly created user works immediately. Refreshes are
//! coalesced, because unauthenticated clients can send any number of unknown keys.
//!
//! The secret key of temporary (STS) credentials is not stored. It is derived from the access key
//! and a cluster-wide secret, the session keyring. The derived key grants nothing without the
//! session token ([`super::session`]).

use crate::errors::{self, Rejection, to_s3_error};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;
use tenfour_metadata_client::api::Config;
use tenfour_ops::sessions;
use tenfour_ops::users::ConfigRefresher;
use tenfour_ops::{Backend, OpError};

/// Supplies users' secret keys to the S3 library.
pub struct SecretKeyProvider {
    backend: Arc<dyn Backend>,
    config_refresher: ConfigRefresher,
}

impl SecretKeyProvider {
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            config_refresher: ConfigRefresher::new(backend.clone()),
            backend,
        }
    }

    /// Returns the latest configuration. Concurrent callers share one refresh, so unauthenticated
    /// requests cannot overload the metadata service through this call.
    pub async fn refresh_config(&self) -> Result<Arc<Config>, OpError> {
        self.config_refresher.refresh().await
    }
}

fn lookup_secret_key(config: &Config, access_key: &str) -> Option<SecretKey> {
    match config.users.get(access_key) {
        // Release d580d240 could store an empty secret for root, with which anybody can sign.
        Some(user) => (user.enabled && !user.secret_key.is_empty())
            .then(|| SecretKey::from(user.secret_key.clone())),
        None if sessions::is_session_access_key(access_key) => sessions::session_keyring(config)
            .map(|keyring| SecretKey::from(keyring.derive_secret_key(access_key))),
        None => None,
    }
}

#[async_trait::async_trait]
impl S3Auth for SecretKeyProvider {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        if let Some(secret_key) = lookup_secret_key(&self.backend.config(), access_key) {
            return Ok(secret_key);
        }
        let config = self.config_refresher.refresh().await.map_err(to_s3_error)?;
        lookup_secret_key(&config, access_key).ok_or_else(|| {
            let message = "The AWS Access Key Id you provided does not exist in our records.";
            to_s3_error(errors::rejection(S3ErrorCode::InvalidAccessKeyId, message))
        })
    }
}

pub(super) async fn fetch_secret_key(
    secret_key_provider: &impl S3Auth,
    access_key: &str,
) -> Result<SecretKey, Rejection> {
    let secret_key = secret_key_provider.get_secret_key(access_key).await;
    secret_key.map_err(|error| {
        errors::rejection(
            error.code().clone(),
            error.message().unwrap_or_default().to_owned(),
        )
    })
}
