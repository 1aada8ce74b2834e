//! What all clients of a run know together: every version that was sent, and what the store calls it.

use crate::load::value::Value;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tenfour_client::native::{ETag, parse_etag};

/// Every version that was sent: its key and number by its ETag, and its ETag by its number.
#[derive(Clone, Default)]
pub struct VersionRegistry(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    by_etag: HashMap<String, (String, Value)>,
    etags: HashMap<Value, String>,
    /// What a key's versions are called, in the order in which that became known.
    ids: HashMap<String, Vec<(Value, String)>>,
}

impl VersionRegistry {
    /// Makes a version known before it is sent.
    pub fn add(&self, key: &str, value: Value, etag: String) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.by_etag.insert(etag.clone(), (key.to_owned(), value));
        state.etags.insert(value, etag);
    }

    /// A version of `key` was called by this id. An id stays with its version, and a version with its id.
    pub fn record_id(&self, key: &str, value: Value, id: &str) -> Result<(), String> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let ids = state.ids.entry(key.to_owned()).or_default();
        match ids.iter().find(|(owner, other_id)| *owner == value || other_id == id) {
            Some((owner, other_id)) if *owner == value && other_id == id => Ok(()),
            Some((owner, other_id)) => {
                Err(format!("{value:?} has version id {id}, but {owner:?} had version id {other_id}"))
            }
            None => {
                ids.push((value, id.to_owned()));
                Ok(())
            }
        }
    }

    /// The versions of `key` that have a name, and which, the oldest name first.
    pub fn version_ids(&self, key: &str) -> Vec<(Value, String)> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.ids.get(key).cloned().unwrap_or_default()
    }

    /// The ETag of a version that was sent.
    pub fn etag(&self, value: Value) -> Option<ETag> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.etags.get(&value).and_then(|etag| parse_etag(etag))
    }

    /// The version of `key` with this ETag and size.
    pub fn find(&self, key: &str, etag: ETag, size: u64) -> Result<Value, String> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match state.by_etag.get(&etag.to_string()) {
            Some((owner, value)) if owner == key && value.bytes() == size => Ok(*value),
            Some((owner, value)) => Err(format!(
                "got {etag} with {size} bytes on {key}, but it was stored on {owner} with {} bytes",
                value.bytes()
            )),
            None => Err(format!("got {etag} with {size} bytes, which was never stored")),
        }
    }
}
