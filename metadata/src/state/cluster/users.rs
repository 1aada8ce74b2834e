//! Creates, updates and removes users. A user is identified by its access key.

use super::{ClusterTxn, buckets, for_each_row, identities, owners};
use crate::state::keys::{self, tag};
use crate::table::{Space, TableError};
use tenfour_metadata_client::api::cluster::{
    ClusterRejection, ClusterReply, ClusterSuccess, ConfigKey, IAM_DOCUMENT_BYTES_MAX, User,
};
use tenfour_types::limits::ACCESS_KEY_BYTES_MAX;

impl ClusterTxn<'_> {
    pub(super) fn put_user(&mut self, user: &User) -> Result<ClusterReply, TableError> {
        if let Err(rejection) = self.check_user(user)? {
            return Ok(Err(rejection));
        }
        if self.would_exceed_entry_limit([ConfigKey::User(user.access_key.clone())])? {
            return Ok(Err(ClusterRejection::TooManyBuckets));
        }
        self.save_user(user)?;
        identities::bump_revision_if_used(self)?;
        self.bump_config_version()?;
        Ok(Ok(ClusterSuccess::Done))
    }

    /// Rejects a user whose access key has an invalid length, or whose secret key and display name
    /// together are too large. An existing user that already violates these limits can still be
    /// changed, for example to disable it.
    pub(super) fn check_user(
        &self,
        user: &User,
    ) -> Result<Result<(), ClusterRejection>, TableError> {
        let existing_row = self.table.get(
            Space::State,
            &keys::state_with_text(tag::USER, &user.access_key),
        )?;
        if existing_row.is_none() && !(1..=ACCESS_KEY_BYTES_MAX).contains(&user.access_key.len()) {
            return Ok(Err(ClusterRejection::InvalidAccessKeyLength));
        }
        let max_user_bytes = existing_row
            .map_or(0, |row| row.len())
            .max(IAM_DOCUMENT_BYTES_MAX);
        if self.tracks_config_entries()
            && user.secret_key.len() + user.display_name.len() > max_user_bytes
        {
            return Ok(Err(ClusterRejection::IdentityTooLarge));
        }
        Ok(Ok(()))
    }

    pub(super) fn save_user(&mut self, user: &User) -> Result<(), TableError> {
        self.set_entry(ConfigKey::User(user.access_key.clone()), Some(user))
    }

    pub(super) fn remove_user(&mut self, access_key: &str) -> Result<ClusterReply, TableError> {
        if self
            .table
            .get(Space::State, &keys::state_with_text(tag::USER, access_key))?
            .is_none()
        {
            return Ok(Err(ClusterRejection::NoSuchUser));
        }
        self.delete_user_and_transfer_buckets(access_key)?;
        identities::bump_revision_if_used(self)?;
        self.bump_config_version()?;
        Ok(Ok(ClusterSuccess::Done))
    }

    pub(super) fn delete_user_and_transfer_buckets(
        &mut self,
        access_key: &str,
    ) -> Result<(), TableError> {
        self.remove_entry(ConfigKey::User(access_key.to_owned()))?;
        identities::remove_user_quota(self, access_key)?;
        if self.tracks_config_entries()
            && owners::load_owner_usage(self.table, access_key)?.bucket_count == 0
        {
            return Ok(());
        }
        let mut root_access_key = None;
        for_each_row(self.table, tag::USER, |_, user: User| {
            if user.root && root_access_key.is_none() {
                root_access_key = Some(user.access_key);
            }
            Ok(())
        })?;
        if let Some(root_access_key) = root_access_key {
            buckets::transfer_ownership(self, access_key, &root_access_key)?;
        }
        Ok(())
    }
}
