//! Keys of the keyring that are for those alone whom policies let use them, as with Amazon's KMS: beside what a request needs of S3.

use crate::requester::{Requester, Wants};
use crate::transfer::AccessError;
use crate::{Backend, OpError};
use std::sync::Arc;
use tenfour_kms::Keys;
use tenfour_metadata_client::api::Config;
use tenfour_types::Encryption;

/// To store objects by a key.
pub(super) const TO_STORE: &[&str] = &["kms:GenerateDataKey"];
/// To read them.
pub(super) const TO_READ: &[&str] = &["kms:Decrypt"];
/// To add parts to an upload, and to complete it: all of them have the data key that was made when it began.
pub(super) const TO_ADD: &[&str] = &["kms:GenerateDataKey", "kms:Decrypt"];

/// Refuses who may not use the key of an encryption for that: by what is known here, or by the newest policies when those refuse.
pub(super) async fn admit(
    backend: &dyn Backend,
    wants: &Wants,
    encryption: &Encryption,
    actions: &[&str],
) -> Result<(), OpError> {
    let (keys, who) = (backend.keys(), wants.who());
    let decide = |config: &Config| decide(&keys, who, config, encryption, actions);
    match decide(&backend.config()) {
        Err(_) if !who.is_anonymous() => Ok(decide(&*backend.refresh_config().await?)?),
        decided => Ok(decided?),
    }
}

/// Whether who asks may use the key for that, by what is known here. Only asked: nothing is refused if not.
pub(super) fn may(backend: &dyn Backend, wants: &Wants, encryption: &Encryption, actions: &[&str]) -> bool {
    decide(&backend.keys(), &wants.who().aside(), &backend.config(), encryption, actions).is_ok()
}

fn decide(
    keys: &Keys,
    who: &Requester,
    config: &Config,
    encryption: &Encryption,
    actions: &[&str],
) -> Result<(), AccessError> {
    match keys.restricted(config, encryption) {
        Some(key) => actions.iter().try_for_each(|action| who.may_use_key(config, action, &key)),
        None => Ok(()),
    }
}

/// How a write uses its key: to be decided again by newer versions of keys and policies, until it is done.
pub(super) struct KeyUse {
    pub(super) keys: Arc<Keys>,
    pub(super) who: Requester,
    pub(super) actions: &'static [&'static str],
}

impl KeyUse {
    /// By who is admitted to it now.
    pub(super) async fn begin(
        backend: &dyn Backend,
        wants: &Wants,
        encryption: &Encryption,
        actions: &'static [&'static str],
    ) -> Result<Self, OpError> {
        admit(backend, wants, encryption, actions).await?;
        Ok(Self { keys: backend.keys(), who: wants.who().clone(), actions })
    }

    /// Whether policies let it go on.
    pub(super) fn check(&self, config: &Config, encryption: &Encryption) -> Result<(), AccessError> {
        decide(&self.keys, &self.who, config, encryption, self.actions)
    }

    /// Whether the key is refused by now: what is stored with it could not be read.
    pub(super) fn is_over(&self, config: &Config, encryption: &Encryption) -> bool {
        self.keys.is_refused(config, encryption)
    }
}
