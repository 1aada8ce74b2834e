//! Registry of all object versions that the clients of a test run have tried to store, with their
//! ETags and S3 version ids.
//!
//! The workload identifies each version by a `Value`, a unique number that determines the version's
//! content.

use crate::load::value::Value;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tenfour_client::native::{ETag, parse_etag};

/// Maps each version's ETag to its object key and `Value`, and each `Value` back to its ETag.
/// Clones share the same state.
#[derive(Clone, Default)]
pub struct VersionRegistry(Arc<Mutex<RegistryState>>);

#[derive(Default)]
struct RegistryState {
    key_and_value_by_etag: HashMap<String, (String, Value)>,
    etag_by_value: HashMap<Value, String>,
    /// For each object key, its values and their S3 version ids, in the order in which they were
    /// recorded.
    versions_with_ids_by_key: HashMap<String, Vec<(Value, String)>>,
}

impl VersionRegistry {
    /// Registers a version. Call this before sending its PUT, since a concurrent read may return
    /// the version at any time afterwards.
    pub fn register(&self, key: &str, value: Value, etag: String) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state
            .key_and_value_by_etag
            .insert(etag.clone(), (key.to_owned(), value));
        state.etag_by_value.insert(value, etag);
    }

    /// Records the version id that the S3 API reported for `value` under `key`. Fails if that value
    /// already has another id, or if that id belongs to another value.
    pub fn record_version_id(
        &self,
        key: &str,
        value: Value,
        version_id: &str,
    ) -> Result<(), String> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known_versions = state
            .versions_with_ids_by_key
            .entry(key.to_owned())
            .or_default();
        match known_versions
            .iter()
            .find(|(other_value, other_id)| *other_value == value || other_id == version_id)
        {
            Some((other_value, other_id)) if *other_value == value && other_id == version_id => {
                Ok(())
            }
            Some((other_value, other_id)) => Err(format!(
                "conflicting version ids: {value:?} has version id {version_id}, but {other_value:?} had version id {other_id}"
            )),
            None => {
                known_versions.push((value, version_id.to_owned()));
                Ok(())
            }
        }
    }

    /// Returns the versions of `key` whose ids are known, in the order in which the ids were
    /// recorded.
    pub fn versions_with_ids(&self, key: &str) -> Vec<(Value, String)> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state
            .versions_with_ids_by_key
            .get(key)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the ETag of a registered version.
    pub fn etag(&self, value: Value) -> Option<ETag> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state
            .etag_by_value
            .get(&value)
            .and_then(|etag| parse_etag(etag))
    }

    /// Returns the value that was written to `key` with this ETag and size. If there is none, the
    /// error describes the mismatch.
    pub fn identify_version(&self, key: &str, etag: ETag, size: u64) -> Result<Value, String> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match state.key_and_value_by_etag.get(&etag.to_string()) {
            Some((stored_key, value)) if stored_key == key && value.object_bytes() == size => {
                Ok(*value)
            }
            Some((stored_key, value)) => Err(format!(
                "the read of {key} returned ETag {etag} ({size} bytes), but that ETag was written \
                 to {stored_key} with {} bytes",
                value.object_bytes()
            )),
            None => Err(format!(
                "the read returned ETag {etag} ({size} bytes), which matches no write"
            )),
        }
    }
}
