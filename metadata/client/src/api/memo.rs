//! What readers make of a value, kept beside it.

use parking_lot::RwLock;
use std::any::{Any, TypeId};
use std::fmt;
use std::sync::Arc;

/// Keeps what was made of a value, so that it is made once, a thing of each type. It is never sent, stored or compared, and a copy of the value,
/// which may be changed, begins without.
#[derive(Default)]
pub struct Memo(RwLock<Vec<(TypeId, Arc<dyn Any + Send + Sync>)>>);

impl Memo {
    /// What was made before, or is made now.
    pub fn of<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.shared(|| Arc::new(make()))
    }

    /// Like [`Memo::of`], for a value that other memos may hold too.
    pub fn shared<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> Arc<T>) -> Arc<T> {
        let id = TypeId::of::<T>();
        let find = |made: &[(TypeId, Arc<dyn Any + Send + Sync>)]| {
            let found = made.iter().find(|(known, _)| *known == id);
            found.and_then(|(_, value)| Arc::clone(value).downcast::<T>().ok())
        };
        if let Some(found) = find(&self.0.read()) {
            return found;
        }
        let value = make();
        let mut made = self.0.write();
        find(&made).unwrap_or_else(|| {
            made.push((id, value.clone()));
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
    fn each_thing_is_made_once_and_not_for_copies() {
        let memo = Memo::default();
        assert_eq!((*memo.of(|| 1u8), *memo.of(|| 2u8), *memo.of(|| "a")), (1, 1, "a"));
        assert_eq!(*memo.clone().of(|| 3u8), 3);
        assert_eq!(*memo.of(|| 4u8), 1);
    }
}
