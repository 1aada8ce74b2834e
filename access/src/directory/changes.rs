//! Changes to IAM documents and access keys. Each IAM entity, such as a user or role, is stored as
//! one JSON document.
//!
//! `Directory` is a read-only view of all entities. Its methods only compute changes, which the
//! caller then commits atomically.

use super::documents::{Document, document_key};
use super::error::IamError;

/// A set of changes to commit atomically.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DirectoryChanges {
    /// New document texts, by document key. `None` removes the document.
    pub documents: Vec<(String, Option<String>)>,
    /// Changes to access keys, by access key id.
    pub access_keys: Vec<(String, AccessKeyChange)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessKeyChange {
    /// Creates the access key. The string is the name of its user.
    Create(String),
    SetEnabled(bool),
    /// The key's user was renamed. The string is the user's new name.
    RenameUser(String),
    Remove,
    /// Disables the access key and destroys its secret, but keeps its record. Used instead of
    /// `Remove` if the key's id is also the user's canonical id. Buckets and objects refer to their
    /// owner by that id.
    Retire,
}

/// Creation time and unique id of a new entity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreationInfo {
    /// Seconds since the Unix epoch.
    pub now_s: u64,
    /// Random letters and digits, from which the entity's unique id is built.
    pub unique_id: String,
}

impl DirectoryChanges {
    /// Creates or replaces one document.
    pub(super) fn put_document<D: Document>(document: &D) -> Result<Self, IamError> {
        Self::default().and_put(document)
    }

    /// Removes one document.
    pub(super) fn remove_document<D: Document>(document: &D) -> Self {
        Self::default().and_remove::<D>(document.name())
    }

    pub(super) fn and_put<D: Document>(mut self, document: &D) -> Result<Self, IamError> {
        let document_json = serde_json::to_string(document)
            .map_err(|error| IamError::InvalidInput(error.to_string()))?;
        self.documents
            .push((document_key::<D>(document.name()), Some(document_json)));
        Ok(self)
    }

    pub(super) fn and_remove<D: Document>(mut self, name: &str) -> Self {
        self.documents.push((document_key::<D>(name), None));
        self
    }

    pub(super) fn and_change_access_key(
        mut self,
        access_key_id: &str,
        change: AccessKeyChange,
    ) -> Self {
        self.access_keys.push((access_key_id.to_owned(), change));
        self
    }
}
