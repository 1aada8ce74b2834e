//! Changes to IAM documents and access keys. They are computed here, and the caller commits them
//! atomically.

use super::documents::{Document, document_key};
use super::error::IamError;

/// A set of changes to commit atomically.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// Documents by name; `None` removes one.
    pub documents: Vec<(String, Option<String>)>,
    /// Changes by access key.
    pub keys: Vec<(String, KeyChange)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyChange {
    /// Creates the key for the named user.
    Create(String),
    SetEnabled(bool),
    /// Records the new name of the key's user.
    Rename(String),
    Remove,
    /// Disables the key and destroys its secret. The record is kept, because the access key also
    /// serves as the user's owner id.
    Retire,
}

/// Creation time and unique id of a new entity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreationInfo {
    /// Seconds since the Unix epoch.
    pub now_s: u64,
    /// Random letters and digits.
    pub id: String,
}

impl Changes {
    /// Creates or replaces one document.
    pub(super) fn put<D: Document>(document: &D) -> Result<Self, IamError> {
        Self::default().and_put(document)
    }

    /// Removes one document.
    pub(super) fn remove<D: Document>(document: &D) -> Self {
        Self::default().and_remove::<D>(document.name())
    }

    pub(super) fn and_put<D: Document>(mut self, document: &D) -> Result<Self, IamError> {
        let text = serde_json::to_string(document)
            .map_err(|error| IamError::InvalidInput(error.to_string()))?;
        self.documents
            .push((document_key::<D>(document.name()), Some(text)));
        Ok(self)
    }

    pub(super) fn and_remove<D: Document>(mut self, name: &str) -> Self {
        self.documents.push((document_key::<D>(name), None));
        self
    }

    pub(super) fn and_key(mut self, access_key: &str, change: KeyChange) -> Self {
        self.keys.push((access_key.to_owned(), change));
        self
    }
}
