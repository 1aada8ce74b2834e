//! Authorizes the use of SSE-KMS keys. A key can be marked as restricted in the cluster's keyring.
//! As with AWS KMS, using a restricted key requires `kms:` permissions in addition to the S3
//! permissions. Other keys need no extra permission.

use crate::requester::{AccessRequest, Requester};
use crate::transfer::AccessError;
use crate::{Backend, OpError};
use std::sync::Arc;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::api::Config;
use tenfour_types::Encryption;

/// IAM actions required to write objects with a restricted key.
pub(super) const WRITE_ACTIONS: &[&str] = &["kms:GenerateDataKey"];
/// IAM actions required to read objects that are encrypted with a restricted key.
pub(super) const READ_ACTIONS: &[&str] = &["kms:Decrypt"];
/// Actions required to upload parts and to complete an upload. `kms:Decrypt` is included because
/// these operations unwrap the data key that was generated when the upload was created.
pub(super) const MULTIPART_ACTIONS: &[&str] = &["kms:GenerateDataKey", "kms:Decrypt"];

/// Authorizes `kms_actions` on the object's encryption key, using the cached cluster configuration.
/// If access is denied, refreshes the configuration and tries again.
pub(super) async fn authorize_key_actions(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    encryption: &Encryption,
    kms_actions: &[&str],
) -> Result<(), OpError> {
    let key_manager = backend.keys();
    let requester = access_request.requester();
    let check_with_config = |config: &Config| {
        check_key_permissions(&key_manager, requester, config, encryption, kms_actions)
    };
    match check_with_config(&backend.config()) {
        Err(_) if !requester.is_anonymous() => {
            Ok(check_with_config(&*backend.refresh_config().await?)?)
        }
        result => Ok(result?),
    }
}

/// Whether the cached configuration allows `kms_actions` on the object's encryption key. This check
/// is not recorded in the audit log.
pub(super) fn is_key_use_allowed(
    backend: &dyn Backend,
    access_request: &AccessRequest,
    encryption: &Encryption,
    kms_actions: &[&str],
) -> bool {
    check_key_permissions(
        &backend.keys(),
        &access_request.requester().unaudited(),
        &backend.config(),
        encryption,
        kms_actions,
    )
    .is_ok()
}

fn check_key_permissions(
    key_manager: &KeyManager,
    requester: &Requester,
    config: &Config,
    encryption: &Encryption,
    kms_actions: &[&str],
) -> Result<(), AccessError> {
    match key_manager.restricted_key_arn(config, encryption) {
        Some(key_arn) => kms_actions
            .iter()
            .try_for_each(|action| requester.authorize_key_or_remote_use(config, action, &key_arn)),
        None => Ok(()),
    }
}

/// A write's authorization to use an SSE-KMS key. Until the write commits, the authorization is
/// rechecked whenever the cluster configuration is refreshed.
pub(super) struct KeyAuthorization {
    pub(super) key_manager: Arc<KeyManager>,
    pub(super) requester: Requester,
    pub(super) kms_actions: &'static [&'static str],
}

impl KeyAuthorization {
    /// Authorizes `kms_actions` on the key, and returns an authorization that can be rechecked
    /// later.
    pub(super) async fn authorize(
        backend: &dyn Backend,
        access_request: &AccessRequest,
        encryption: &Encryption,
        kms_actions: &'static [&'static str],
    ) -> Result<Self, OpError> {
        authorize_key_actions(backend, access_request, encryption, kms_actions).await?;
        Ok(Self {
            key_manager: backend.keys(),
            requester: access_request.requester().clone(),
            kms_actions,
        })
    }

    pub(super) fn reauthorize(
        &self,
        config: &Config,
        encryption: &Encryption,
    ) -> Result<(), AccessError> {
        check_key_permissions(
            &self.key_manager,
            &self.requester,
            config,
            encryption,
            self.kms_actions,
        )
    }

    /// Whether the key has become unusable, which would make the new data unreadable.
    pub(super) fn is_key_unusable(&self, config: &Config, encryption: &Encryption) -> bool {
        self.key_manager.is_key_disabled(config, encryption)
    }
}
