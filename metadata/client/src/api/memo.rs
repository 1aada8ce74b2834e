//! A cache that is embedded in a struct and holds values computed from that struct.

use parking_lot::RwLock;
use std::any::{Any, TypeId};
use std::fmt;
use std::sync::Arc;

/// Caches one derived value per type. The cache is never serialized or compared.
///
/// A cloned cache starts empty. The cloned struct may be modified, which would make copied values
/// stale.
#[derive(Default)]
pub struct Memo(RwLock<Vec<(TypeId, Arc<dyn Any + Send + Sync>)>>);

impl Memo {
    /// Returns the cached value of type `T`, computing it if necessary.
    pub fn get_or_init<T: Send + Sync + 'static>(&self, init: impl FnOnce() -> T) -> Arc<T> {
        self.get_or_init_shared(|| Arc::new(init()))
    }

    /// Like [`Memo::get_or_init`], but `init` returns an `Arc`, so that several caches can share
    /// the value.
    pub fn get_or_init_shared<T: Send + Sync + 'static>(
        &self,
        init: impl FnOnce() -> Arc<T>,
    ) -> Arc<T> {
        let type_id = TypeId::of::<T>();
        let find_cached = |entries: &[(TypeId, Arc<dyn Any + Send + Sync>)]| {
            let matching_entry = entries
                .iter()
                .find(|(cached_type_id, _)| *cached_type_id == type_id);
            matching_entry.and_then(|(_, value)| Arc::clone(value).downcast::<T>().ok())
        };
        if let Some(cached_value) = find_cached(&self.0.read()) {
            return cached_value;
        }
        let value = init();
        let mut entries = self.0.write();
        find_cached(&entries).unwrap_or_else(|| {
            entries.push((type_id, value.clone()));
            value
        })
    }
}

impl Clone for Memo {
    fn clone(&self) -> Self {
        Self::default()
    }
}
impl PartialEq for Memo {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl Eq for Memo {}
impl fmt::Debug for Memo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memo")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_computed_once_and_not_cloned() {
        let memo = Memo::default();
        assert_eq!(
            (
                *memo.get_or_init(|| 1u8),
                *memo.get_or_init(|| 2u8),
                *memo.get_or_init(|| "a")
            ),
            (1, 1, "a")
        );
        assert_eq!(*memo.clone().get_or_init(|| 3u8), 3);
        assert_eq!(*memo.get_or_init(|| 4u8), 1);
    }
}
