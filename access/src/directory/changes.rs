//! What becomes of documents and access keys: decided here, done elsewhere, all of it or nothing.

use super::documents::{Document, key};
use super::error::IamError;

/// Changes that belong together.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// Documents by name; `None` removes one.
    pub documents: Vec<(String, Option<String>)>,
    /// Access keys, and what becomes of them.
    pub keys: Vec<(String, KeyChange)>,
}

/// What becomes of an access key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyChange {
    /// It is made, for the user of this name.
    Create(String),
    /// It is taken or refused from now on.
    SetEnabled(bool),
    /// Its user has this name now.
    Rename(String),
    /// It goes.
    Remove,
    /// It is disabled and its secret destroyed. The record stays, because the key is its user's owner id.
    Retire,
}

/// When something was made, and what makes it unique.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreationInfo {
    /// Seconds since 1970.
    pub now_s: u64,
    /// Random letters and digits.
    pub id: String,
}

impl Changes {
    /// One document that is new, or another than before.
    pub(super) fn put<D: Document>(document: &D) -> Result<Self, IamError> {
        Self::default().and_put(document)
    }

    /// One that goes.
    pub(super) fn remove<D: Document>(document: &D) -> Self {
        Self::default().and_remove::<D>(document.name())
    }

    pub(super) fn and_put<D: Document>(mut self, document: &D) -> Result<Self, IamError> {
        let text =
            serde_json::to_string(document).map_err(|error| IamError::InvalidInput(error.to_string()))?;
        self.documents.push((key::<D>(document.name()), Some(text)));
        Ok(self)
    }

    pub(super) fn and_remove<D: Document>(mut self, name: &str) -> Self {
        self.documents.push((key::<D>(name), None));
        self
    }

    pub(super) fn and_key(mut self, access_key: &str, change: KeyChange) -> Self {
        self.keys.push((access_key.to_owned(), change));
        self
    }
}
