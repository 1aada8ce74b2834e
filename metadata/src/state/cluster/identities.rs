//! Stores the identities: users and IAM documents, one row each. Each change increments a counter,
//! the *revision*, so that a change prepared from stale data can be rejected.

use super::{ClusterTxn, settings};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{
    ClusterRejection, ClusterReply, ClusterSuccess, ConfigKey, IAM_DOCUMENT_BYTES_MAX,
    IdentityChange, Quota,
};

/// Returns the revision of the last identity change, or 0 if there has been none.
pub(super) fn load_revision(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get_singleton(table, tag::IDENTITIES_REVISION)?.unwrap_or_default())
}

/// Increments the revision, unless it is still 0 because no `IdentityChange` has ever been applied.
///
/// Call this when a command other than `IdentityChange` has changed access keys. An
/// `IdentityChange` that was prepared at the previous revision is then rejected, and its sender
/// must validate it again against the new access keys.
pub(super) fn bump_revision_if_used(txn: &mut ClusterTxn<'_>) -> Result<(), TableError> {
    match load_revision(txn.table)? {
        0 => Ok(()),
        revision => rows::put_singleton(txn.table, tag::IDENTITIES_REVISION, &(revision + 1)),
    }
}

pub(super) fn load_user_quota(table: &dyn Table, access_key: &str) -> Result<Quota, TableError> {
    let key = keys::state_with_text(
        tag::IDENTITY_DOCUMENT,
        &Quota::user_document_name(access_key),
    );
    let name_and_text: Option<(String, String)> = rows::get(table, Space::State, &key)?;
    Ok(name_and_text
        .map(|(_, text)| Quota::parse(&text))
        .unwrap_or_default())
}

/// Removes a deleted user's quota, so that a later user with the same access key does not inherit
/// it.
pub(super) fn remove_user_quota(
    txn: &mut ClusterTxn<'_>,
    access_key: &str,
) -> Result<(), TableError> {
    txn.remove_entry(ConfigKey::IamDocument(Quota::user_document_name(
        access_key,
    )))
}

/// Applies an identity change atomically.
pub(super) fn apply_identity_change(
    txn: &mut ClusterTxn<'_>,
    change: &IdentityChange,
) -> Result<ClusterReply, TableError> {
    let revision = load_revision(txn.table)?;
    if revision != change.expected_revision {
        return Ok(Err(ClusterRejection::IdentitiesChanged));
    }
    if let Some(rejection) = check_config_limits(txn, change)? {
        return Ok(Err(rejection));
    }
    for user in &change.put_users {
        if let Err(rejection) = txn.check_user(user)? {
            return Ok(Err(rejection));
        }
    }
    for user in &change.put_users {
        txn.save_user(user)?;
    }
    for access_key in &change.removed_access_keys {
        txn.delete_user_and_transfer_buckets(access_key)?;
    }
    for (name, text) in &change.documents {
        let row = text.as_ref().map(|text| (name, text));
        txn.set_entry(ConfigKey::IamDocument(name.clone()), row.as_ref())?;
    }
    rows::put_singleton(txn.table, tag::IDENTITIES_REVISION, &(revision + 1))?;
    txn.bump_config_version()?;
    Ok(Ok(ClusterSuccess::Done))
}

fn check_config_limits(
    txn: &ClusterTxn<'_>,
    change: &IdentityChange,
) -> Result<Option<ClusterRejection>, TableError> {
    let written_documents = change
        .documents
        .iter()
        .filter_map(|(name, text)| Some((name, text.as_ref()?)));
    let document_sizes = written_documents
        .clone()
        .map(|(name, text)| name.len() + text.len());
    let has_oversized_document = document_sizes
        .clone()
        .any(|bytes| bytes > IAM_DOCUMENT_BYTES_MAX);
    if txn.tracks_config_entries() {
        if has_oversized_document {
            return Ok(Some(ClusterRejection::IdentityTooLarge));
        }
        let document_keys = written_documents.map(|(name, _)| ConfigKey::IamDocument(name.clone()));
        let user_keys = change
            .put_users
            .iter()
            .map(|user| ConfigKey::User(user.access_key.clone()));
        return Ok(txn
            .would_exceed_entry_limit(document_keys.chain(user_keys))?
            .then_some(ClusterRejection::TooManyBuckets));
    }
    let mut replaced_bytes = 0;
    for (name, _) in &change.documents {
        let name_and_text: Option<(String, String)> = rows::get(
            txn.table,
            Space::State,
            &keys::state_with_text(tag::IDENTITY_DOCUMENT, name),
        )?;
        replaced_bytes += name_and_text.map_or(0, |(name, text)| name.len() + text.len());
    }
    let added_bytes = document_sizes.sum::<usize>().saturating_sub(replaced_bytes);
    let is_within_limit =
        !has_oversized_document && settings::config_fits_in_message(txn.table, added_bytes)?;
    Ok((!is_within_limit).then_some(ClusterRejection::ConfigTooLarge))
}
