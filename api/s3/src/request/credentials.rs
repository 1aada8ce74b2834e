//! Who a signature belongs to, for the S3 library.
//!
//! It asks for the secret of an access key; that comes from the cached users. An unknown key asks the metadata service first, so that a user who
//! was created a moment ago gets in at once; such questions are gathered, since anybody can send unknown keys.
//!
//! The secret of temporary credentials follows from their access key. It opens nothing without their token ([`super::session`]).

use crate::errors::{self, s3};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;
use tenfour_metadata_client::api::Config;
use tenfour_ops::sessions;
use tenfour_ops::users::ConfigRefresher;
use tenfour_ops::{Backend, OpError};

/// Gives the S3 library the secret keys of users.
pub struct ConnectedUsers {
    backend: Arc<dyn Backend>,
    refresher: ConfigRefresher,
}

impl ConnectedUsers {
    /// Over a backend's users.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self { refresher: ConfigRefresher::new(backend.clone()), backend }
    }

    /// Users as they are now: asked for once for all who wait, so for those too who have not said who they are.
    pub async fn refreshed(&self) -> Result<Arc<Config>, OpError> {
        self.refresher.refreshed().await
    }
}

fn secret(config: &Config, access_key: &str) -> Option<SecretKey> {
    match config.users.get(access_key) {
        Some(user) => user.enabled.then(|| SecretKey::from(user.secret_key.clone())),
        None if sessions::is_session_key(access_key) => {
            sessions::keys(config).map(|keys| SecretKey::from(keys.secret_key(access_key)))
        }
        None => None,
    }
}

#[async_trait::async_trait]
impl S3Auth for ConnectedUsers {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        if let Some(secret) = secret(&self.backend.config(), access_key) {
            return Ok(secret);
        }
        let config = self.refresher.refreshed().await.map_err(s3)?;
        secret(&config, access_key).ok_or_else(|| {
            let text = "The AWS Access Key Id you provided does not exist in our records.";
            s3(errors::rejection(S3ErrorCode::InvalidAccessKeyId, text))
        })
    }
}
