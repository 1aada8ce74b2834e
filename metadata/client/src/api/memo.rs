//! A cache of values derived from another value, stored alongside it.

use parking_lot::RwLock;
use std::any::{Any, TypeId};
use std::fmt;
use std::sync::Arc;

/// Caches one derived value per type. It is never serialized or compared, and a clone starts empty,
/// because the cloned value may be modified.
#[derive(Default)]
pub struct Memo(RwLock<Vec<(TypeId, Arc<dyn Any + Send + Sync>)>>);

impl Memo {
    /// Returns the cached value of type `T`, computing it if necessary.
    pub fn get_or_init<T: Send + Sync + 'static>(&self, init: impl FnOnce() -> T) -> Arc<T> {
        self.get_or_init_shared(|| Arc::new(init()))
    }

    /// Like [`Memo::get_or_init`], for a value that other memos may hold too.
    pub fn get_or_init_shared<T: Send + Sync + 'static>(
        &self,
        init: impl FnOnce() -> Arc<T>,
    ) -> Arc<T> {
        let id = TypeId::of::<T>();
        let find = |cached: &[(TypeId, Arc<dyn Any + Send + Sync>)]| {
            let hit = cached
                .iter()
                .find(|(cached_type_id, _)| *cached_type_id == id);
            hit.and_then(|(_, value)| Arc::clone(value).downcast::<T>().ok())
        };
        if let Some(hit) = find(&self.0.read()) {
            return hit;
        }
        let value = init();
        let mut cached = self.0.write();
        find(&cached).unwrap_or_else(|| {
            cached.push((id, value.clone()));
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
