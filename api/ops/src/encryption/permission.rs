//! Keys of the keyring that are for those alone whom policies let use them, as with Amazon's KMS: beside what a request needs of S3.

use crate::requester::{AccessRequest, Requester};
use crate::transfer::AccessError;
use crate::{Backend, OpError};
use std::sync::Arc;
use tenfour_kms::KeyManager;
use tenfour_metadata_client::api::Config;
use tenfour_types::Encryption;

/// To store objects by a key.
pub(super) const WRITE_ACTIONS: &[&str] = &["kms:GenerateDataKey"];
/// To read them.
pub(super) const READ_ACTIONS: &[&str] = &["kms:Decrypt"];
/// To add parts to an upload, and to complete it: all of them have the data key that was made when it began.
pub(super) const MULTIPART_ACTIONS: &[&str] = &["kms:GenerateDataKey", "kms:Decrypt"];

/// Refuses who may not use the key of an encryption for that: by what is known here, or by the newest policies when those refuse.
pub(super) async fn admit(
    backend: &dyn Backend,
    access: &AccessRequest,
    encryption: &Encryption,
    actions: &[&str],
) -> Result<(), OpError> {
    let (keys, requester) = (backend.keys(), access.requester());
    let decide = |config: &Config| decide(&keys, requester, config, encryption, actions);
    match decide(&backend.config()) {
        Err(_) if !requester.is_anonymous() => Ok(decide(&*backend.refresh_config().await?)?),
        decided => Ok(decided?),
    }
}

/// Whether who asks may use the key for that, by what is known here. Only asked: nothing is refused if not.
pub(super) fn is_allowed(
    backend: &dyn Backend,
    access: &AccessRequest,
    encryption: &Encryption,
    actions: &[&str],
) -> bool {
    decide(&backend.keys(), &access.requester().unaudited(), &backend.config(), encryption, actions).is_ok()
}

fn decide(
    keys: &KeyManager,
    requester: &Requester,
    config: &Config,
    encryption: &Encryption,
    actions: &[&str],
) -> Result<(), AccessError> {
    match keys.restricted_key_arn(config, encryption) {
        Some(key) => actions.iter().try_for_each(|action| requester.authorise_key_use(config, action, &key)),
        None => Ok(()),
    }
}

/// How a write uses its key: to be decided again by newer versions of keys and policies, until it is done.
pub(super) struct KeyUse {
    pub(super) keys: Arc<KeyManager>,
    pub(super) requester: Requester,
    pub(super) actions: &'static [&'static str],
}

impl KeyUse {
    /// By who is admitted to it now.
    pub(super) async fn authorise(
        backend: &dyn Backend,
        access: &AccessRequest,
        encryption: &Encryption,
        actions: &'static [&'static str],
    ) -> Result<Self, OpError> {
        admit(backend, access, encryption, actions).await?;
        Ok(Self { keys: backend.keys(), requester: access.requester().clone(), actions })
    }

    /// Whether policies let it go on.
    pub(super) fn check(&self, config: &Config, encryption: &Encryption) -> Result<(), AccessError> {
        decide(&self.keys, &self.requester, config, encryption, self.actions)
    }

    /// Whether the key is refused by now: what is stored with it could not be read.
    pub(super) fn is_key_unusable(&self, config: &Config, encryption: &Encryption) -> bool {
        self.keys.is_key_unusable(config, encryption)
    }
}
