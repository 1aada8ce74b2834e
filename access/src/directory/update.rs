//! Updates the IAM `Directory` incrementally, at a cost proportional to the size of the change.
//!
//! A `Directory` is an immutable snapshot of the cluster's access keys and IAM documents. A
//! document is the stored JSON of one user, group, role, policy or identity provider. An access key
//! that no user's document lists gets an *implicit user*, which has no document.
//!
//! All gateways must arrive at the same snapshot. The result therefore depends only on the current
//! keys and documents, never on the order in which they changed.

use super::documents::{
    Account, Document, Group, ManagedPolicy, OidcProvider, Role, User, document_key,
};
use super::indexes::StoredCredential;
use super::{Credential, Directory, DocumentEntry};
use std::collections::BTreeSet;

/// Returns the two names that the access key's implicit user could get: the key's display name and
/// its id. Both are in lower case.
fn candidate_user_names(credential: Credential<'_>) -> [String; 2] {
    [credential.display_name, credential.access_key].map(str::to_ascii_lowercase)
}

/// Parses a document. Returns `None` if `text` is `None` (the document was removed) or cannot be
/// parsed.
fn parse_document<D: Document>(text: Option<&str>) -> Option<D> {
    serde_json::from_str(text?).ok()
}

impl Directory {
    /// Builds a directory from all of the cluster's access keys and IAM documents.
    pub fn load<'a>(
        credentials: impl Iterator<Item = Credential<'a>>,
        documents: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Self {
        let documents = documents
            .into_iter()
            .map(|(document_name, text)| (document_name.as_str(), Some(text.as_str())));
        Self::default().with_updates(
            credentials.map(|credential| (credential.access_key, Some(credential))),
            documents,
        )
    }

    /// Returns a new snapshot with the given access keys and documents added or replaced. A value
    /// of `None` removes the key or document. No key or document may be listed twice.
    pub fn with_updates<'a>(
        &self,
        key_updates: impl Iterator<Item = (&'a str, Option<Credential<'a>>)>,
        document_updates: impl Iterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Self {
        let mut new_directory = Self {
            users: self.users.clone(),
            groups: self.groups.clone(),
            roles: self.roles.clone(),
            customer_policies: self.customer_policies.clone(),
            providers: self.providers.clone(),
            account: self.account.clone(),
            holders_by_access_key: self.holders_by_access_key.clone(),
            root_identities: self.root_identities.clone(),
            indexes: self.indexes.clone(),
            ..Self::default()
        };
        let mut changed_users = Vec::new();
        for (document_name, text) in document_updates {
            match document_name.split_once('/') {
                Some((User::KIND, name)) => {
                    changed_users.push((name, parse_document::<User>(text), text.is_some()));
                }
                Some((Group::KIND, name)) => new_directory.set_group(name, parse_document(text)),
                Some((Role::KIND, name)) => new_directory.set_role(name, parse_document(text)),
                Some((ManagedPolicy::KIND, name)) => {
                    new_directory.customer_policies.insert_or_remove(
                        name.to_owned(),
                        parse_document::<ManagedPolicy>(text).map(DocumentEntry::from),
                    );
                }
                Some((OidcProvider::KIND, name)) => {
                    new_directory
                        .providers
                        .insert_or_remove(name.to_owned(), parse_document(text));
                }
                _ if document_name == document_key::<Account>("settings") => {
                    new_directory.account = parse_document(text).unwrap_or_default();
                }
                _ => {}
            }
        }

        let key_updates: Vec<_> = key_updates.collect();
        let mut changed_keys: Vec<&str> = key_updates
            .iter()
            .map(|(access_key, _)| *access_key)
            .collect();
        let mut changed_user_names: Vec<String> = key_updates
            .iter()
            .filter_map(|(_, credential)| *credential)
            .flat_map(candidate_user_names)
            .collect();
        for (name, user, _) in &changed_users {
            let old_user = self.users.get(*name).map(|entry| &entry.document);
            changed_keys.extend(
                old_user
                    .into_iter()
                    .chain(user)
                    .flat_map(User::all_access_keys)
                    .map(String::as_str),
            );
            changed_user_names.push((*name).to_owned());
        }
        let affected_keys = self.find_affected_keys(changed_keys, changed_user_names);

        affected_keys
            .iter()
            .for_each(|access_key| new_directory.unassign_key(access_key));
        for (name, user, has_document) in changed_users {
            new_directory.indexes.unparsable_users.insert_or_remove(
                name.to_owned(),
                (has_document && user.is_none()).then_some(()),
            );
            new_directory.set_user(name, user);
        }
        for (access_key, credential) in key_updates {
            let stored_credential = credential.map(
                |Credential {
                     display_name,
                     is_enabled,
                     is_root,
                     ..
                 }| StoredCredential {
                    display_name: display_name.to_owned(),
                    is_enabled,
                    is_root,
                },
            );
            new_directory
                .indexes
                .credentials
                .insert_or_remove(access_key.to_owned(), stored_credential);
        }
        new_directory.assign_keys_to_users(&affected_keys);
        new_directory
    }

    /// Returns the access keys that must be assigned to their users again. The search starts from
    /// the changed keys (`pending_keys`) and the changed user names (`pending_names`).
    ///
    /// An implicit user's name depends on which other keys could take that name. The search
    /// therefore also follows keys that share a candidate name, transitively.
    fn find_affected_keys<'a>(
        &'a self,
        mut pending_keys: Vec<&'a str>,
        mut pending_names: Vec<String>,
    ) -> BTreeSet<String> {
        let mut affected_keys = BTreeSet::new();
        let mut visited_names = BTreeSet::new();
        loop {
            if let Some(access_key) = pending_keys.pop() {
                if affected_keys.insert(access_key.to_owned()) {
                    pending_names.extend(
                        self.indexes
                            .credential(access_key)
                            .into_iter()
                            .flat_map(candidate_user_names),
                    );
                }
            } else if let Some(name) = pending_names.pop() {
                if !visited_names.contains(&name) {
                    pending_keys.extend(
                        self.indexes
                            .unlisted_keys_by_name
                            .get(&name)
                            .map(String::as_str),
                    );
                    visited_names.insert(name);
                }
            } else {
                return affected_keys;
            }
        }
    }

    /// Undoes [`Self::assign_keys_to_users`] for one key.
    fn unassign_key(&mut self, access_key: &str) {
        self.holders_by_access_key.remove(access_key);
        self.root_identities.remove(access_key);
        if let Some(user_map_key) = self.indexes.implicit_user_by_key.remove(access_key) {
            self.users.remove(user_map_key.as_str());
        }
        for name in self
            .indexes
            .credential(access_key)
            .map(candidate_user_names)
            .into_iter()
            .flatten()
        {
            self.indexes
                .unlisted_keys_by_name
                .set_pair_presence(&name, access_key, false);
        }
    }

    fn assign_keys_to_users(&mut self, access_keys: &BTreeSet<String>) {
        let indexes = self.indexes.clone();
        let credentials: Vec<_> = access_keys
            .iter()
            .filter_map(|access_key| indexes.credential(access_key))
            .collect();
        for credential in credentials
            .iter()
            .filter(|credential| indexes.is_unlisted(credential))
        {
            for name in candidate_user_names(*credential) {
                self.indexes.unlisted_keys_by_name.set_pair_presence(
                    &name,
                    credential.access_key,
                    true,
                );
            }
        }
        self.resolve_key_holders(&credentials, &indexes);
    }

    fn set_user(&mut self, name: &str, user: Option<User>) {
        if let Some(old_entry) = self.users.get(name) {
            self.indexes
                .update_user_indexes(name, &old_entry.document, false);
        }
        if let Some(new_user) = &user {
            self.indexes.update_user_indexes(name, new_user, true);
        }
        self.users
            .insert_or_remove(name.to_owned(), user.map(DocumentEntry::from));
    }

    fn set_group(&mut self, name: &str, group: Option<Group>) {
        if let Some(old_entry) = self.groups.get(name) {
            self.indexes
                .update_policy_usage(&old_entry.document.rights, None, false);
        }
        if let Some(new_group) = &group {
            self.indexes
                .update_policy_usage(&new_group.rights, None, true);
        }
        self.groups
            .insert_or_remove(name.to_owned(), group.map(DocumentEntry::from));
    }

    fn set_role(&mut self, name: &str, role: Option<Role>) {
        if let Some(DocumentEntry {
            document: old_role, ..
        }) = self.roles.get(name)
        {
            self.indexes
                .update_policy_usage(&old_role.rights, old_role.boundary.as_ref(), false);
        }
        if let Some(new_role) = &role {
            self.indexes
                .update_policy_usage(&new_role.rights, new_role.boundary.as_ref(), true);
        }
        self.roles
            .insert_or_remove(name.to_owned(), role.map(DocumentEntry::from));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;
    use std::collections::BTreeMap;

    /// Used as both user names and access keys. The set is small, so that names often collide. Some
    /// names differ only in case.
    const USER_AND_KEY_NAMES: [&str; 6] = ["a", "A", "b", "B", "c", "no name"];
    const POLICY_ARN: &str = "arn:aws:iam::aws:policy/AmazonS3FullAccess";

    /// Renders the directory's observable state, for comparison.
    fn observable_state(directory: &Directory) -> String {
        let users_and_arns = USER_AND_KEY_NAMES.map(|access_key| {
            (
                directory.user_for_key(access_key),
                directory
                    .identity_for_key(access_key)
                    .map(|identity| identity.principal.arn.clone()),
            )
        });
        let user_documents: Vec<_> = directory.users().collect();
        let root_keys: Vec<_> = directory.root_keys().collect();
        format!(
            "{users_and_arns:?} {user_documents:?} {root_keys:?} {:?} {:?}",
            directory.policy_usage_counts(POLICY_ARN),
            directory.indexes
        )
    }

    fn make_credential(
        key_index: usize,
        name_index: usize,
        flags_selector: usize,
    ) -> Credential<'static> {
        Credential {
            access_key: USER_AND_KEY_NAMES[key_index],
            display_name: USER_AND_KEY_NAMES[name_index],
            is_enabled: flags_selector != 1,
            is_root: flags_selector == 2,
        }
    }

    fn user_or_role_document(name: &str, key_index: usize, content_selector: usize) -> String {
        let keys = BTreeMap::from([(USER_AND_KEY_NAMES[key_index], 1)]);
        let attached_arns = [POLICY_ARN];
        match content_selector {
            1 => "unparsable".to_owned(),
            2 => json!({ "entity": { "name": name }, "boundary": POLICY_ARN, "groups": ["g"] }).to_string(),
            _ => json!({ "entity": { "name": name }, "keys": keys, "rights": { "attached": attached_arns } })
                .to_string(),
        }
    }

    proptest! {
        #[test]
        fn incremental_updates_match_full_load(
            batches in prop::collection::vec(prop::collection::vec((0..9, 0..6usize, 0..6usize, 0..5usize), 1..4), 1..25),
        ) {
            let mut keys = BTreeMap::new();
            let mut documents = BTreeMap::new();
            let mut directory = Directory::default();
            for batch in batches {
                let mut changed_keys = BTreeSet::new();
                let mut changed_documents = BTreeSet::new();
                for (change_type, name_index, other_name_index, variant_index) in batch {
                    if change_type < 5 {
                        keys.insert(USER_AND_KEY_NAMES[name_index], (variant_index > 0).then(|| make_credential(name_index, other_name_index, variant_index)));
                        changed_keys.insert(USER_AND_KEY_NAMES[name_index]);
                        continue;
                    }
                    let name = USER_AND_KEY_NAMES[name_index].to_ascii_lowercase();
                    let document_key = format!("{}/{name}", if change_type == 8 { "role" } else { "user" });
                    match variant_index {
                        0 => documents.remove(&document_key),
                        _ => documents.insert(document_key.clone(), user_or_role_document(&name, other_name_index, variant_index)),
                    };
                    changed_documents.insert(document_key);
                }
                directory = directory.with_updates(
                    changed_keys.iter().map(|key| (*key, keys[key])),
                    changed_documents.iter().map(|name| (name.as_str(), documents.get(name).map(String::as_str))),
                );
                let loaded_directory = Directory::load(keys.values().flatten().copied(), &documents);
                prop_assert_eq!(observable_state(&directory), observable_state(&loaded_directory));
            }
        }
    }

    #[test]
    fn group_change_applies_to_unchanged_users() {
        let policy_json =
            r#"{"Version":"2012-10-17","Statement":{"Effect":"Deny","Action":"*","Resource":"*"}}"#;
        let group_document =
            |name: &str| json!({ "rights": { "inline": { name: policy_json } } }).to_string();
        let user_document =
            json!({ "entity": { "name": "a" }, "keys": { "a": 1 }, "groups": ["g"] }).to_string();
        let documents = BTreeMap::from([
            ("user/a".to_owned(), user_document),
            ("group/g".to_owned(), group_document("old")),
        ]);
        let old_directory = Directory::load([make_credential(0, 0, 3)].into_iter(), &documents);
        let first_policy_name = |directory: &Directory| {
            directory.identity_for_key("a").unwrap().identity_policies[0]
                .name
                .clone()
        };
        assert!(first_policy_name(&old_directory).contains("old"));
        let new_directory = old_directory.with_updates(
            std::iter::empty(),
            [("group/g", Some(group_document("new").as_str()))].into_iter(),
        );
        assert!(
            first_policy_name(&new_directory).contains("new")
                && first_policy_name(&old_directory).contains("old")
                && first_policy_name(&new_directory).contains("new")
        );
    }
}
