//! Secondary indexes of the IAM `Directory`.
//!
//! An *unlisted* key is an access key that appears in no user's document. Such a key gets an
//! *implicit user*, which has no stored document and is named after the key's display name or id.

use super::Credential;
use super::documents::{PolicySet, User};
use tenfour_types::SharedMap;

/// A many-to-many map, stored as a sorted set of (key, value) pairs.
#[derive(Clone, Debug, Default)]
pub(super) struct MultiMap(SharedMap<(String, String), ()>);

impl MultiMap {
    pub(super) fn set_pair_presence(&mut self, key: &str, value: &str, is_present: bool) {
        self.0
            .insert_or_remove((key.to_owned(), value.to_owned()), is_present.then_some(()));
    }

    /// Returns the values related to `key`, in sorted order.
    pub(super) fn get(&self, key: &str) -> impl Iterator<Item = &String> + use<'_> {
        let key = key.to_owned();
        let pairs = self.0.range((key.clone(), String::new())..);
        pairs.map_while(move |((pair_key, value), ())| (*pair_key == key).then_some(value))
    }
}

/// Indexes that avoid scanning all users. User and group names are stored in lower case.
#[derive(Clone, Debug, Default)]
pub(super) struct DirectoryIndexes {
    /// All access keys, by access key id.
    pub(super) credentials: SharedMap<String, StoredCredential>,
    /// Maps an access key to the users whose documents list it.
    pub(super) users_by_access_key: MultiMap,
    /// Maps a user name to the unlisted keys whose implicit user could get that name. Each unlisted
    /// key appears twice: under its display name and under its id.
    pub(super) unlisted_keys_by_name: MultiMap,
    /// Maps an unlisted key to the name of its implicit user in `Directory::users`.
    pub(super) implicit_user_by_key: SharedMap<String, String>,
    /// Users whose documents cannot be parsed.
    pub(super) unparsable_users: SharedMap<String, ()>,
    /// Maps a group to its members.
    pub(super) members_by_group: MultiMap,
    /// Maps a managed policy's ARN to two counts: the entities that have the policy attached, and
    /// those that use it as their permissions boundary.
    pub(super) usage_counts_by_policy: SharedMap<String, (usize, usize)>,
}

#[derive(Debug)]
pub(super) struct StoredCredential {
    pub(super) display_name: String,
    pub(super) is_enabled: bool,
    pub(super) is_root: bool,
}

impl DirectoryIndexes {
    pub(super) fn credential<'a>(&'a self, access_key: &'a str) -> Option<Credential<'a>> {
        let StoredCredential {
            display_name,
            is_enabled,
            is_root,
        } = self.credentials.get(access_key)?;
        Some(Credential {
            access_key,
            display_name,
            is_enabled: *is_enabled,
            is_root: *is_root,
        })
    }

    /// Whether `credential` is a non-root access key that appears in no user's document.
    pub(super) fn is_unlisted(&self, credential: &Credential<'_>) -> bool {
        !credential.is_root
            && self
                .users_by_access_key
                .get(credential.access_key)
                .next()
                .is_none()
    }

    pub(super) fn update_user_indexes(&mut self, user_name: &str, user: &User, is_added: bool) {
        user.all_access_keys().for_each(|access_key| {
            self.users_by_access_key
                .set_pair_presence(access_key, user_name, is_added);
        });
        user.groups.iter().for_each(|group_name| {
            self.members_by_group
                .set_pair_presence(group_name, user_name, is_added);
        });
        self.update_policy_usage(&user.rights, user.boundary.as_ref(), is_added);
    }

    pub(super) fn update_policy_usage(
        &mut self,
        policy_set: &PolicySet,
        boundary_arn: Option<&String>,
        is_added: bool,
    ) {
        let attachments = policy_set.attached.iter().map(|arn| (arn, false));
        for (arn, is_boundary) in attachments.chain(boundary_arn.map(|arn| (arn, true))) {
            let mut usage_counts = self
                .usage_counts_by_policy
                .get(arn)
                .copied()
                .unwrap_or_default();
            let count_to_update = if is_boundary {
                &mut usage_counts.1
            } else {
                &mut usage_counts.0
            };
            *count_to_update = if is_added {
                *count_to_update + 1
            } else {
                count_to_update.saturating_sub(1)
            };
            self.usage_counts_by_policy.insert_or_remove(
                arn.clone(),
                (usage_counts != (0, 0)).then_some(usage_counts),
            );
        }
    }
}
