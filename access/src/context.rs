//! The request context that policy conditions are evaluated against.

/// A request's condition keys and their values. Keys are compared without regard to case, as IAM
/// does.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConditionContext(Vec<(String, Vec<String>)>);

impl ConditionContext {
    /// Adds a value to a key, such as `aws:SourceIp`.
    pub fn add(&mut self, key: &str, value: impl Into<String>) {
        let key = key.to_ascii_lowercase();
        match self.0.iter_mut().find(|(stored_key, _)| *stored_key == key) {
            Some((_, values)) => values.push(value.into()),
            None => self.0.push((key, vec![value.into()])),
        }
    }

    /// Removes all values of a key.
    pub fn remove(&mut self, key: &str) {
        self.0
            .retain(|(stored_key, _)| !stored_key.eq_ignore_ascii_case(key));
    }

    /// Keeps only the keys for which `predicate` returns true. The predicate receives the keys in
    /// lower case.
    pub fn retain(&mut self, predicate: impl Fn(&str) -> bool) {
        self.0.retain(|(key, _)| predicate(key));
    }

    /// Returns the values of a key, or `None` if the request does not have it.
    pub fn get(&self, key: &str) -> Option<&[String]> {
        self.0
            .iter()
            .find(|(stored_key, _)| stored_key.eq_ignore_ascii_case(key))
            .map(|(_, values)| values.as_slice())
    }

    /// Like `get`, for a key that is already in lower case.
    pub(crate) fn get_by_lowercase_key(&self, key: &str) -> Option<&[String]> {
        self.0
            .iter()
            .find(|(stored_key, _)| stored_key == key)
            .map(|(_, values)| values.as_slice())
    }
}
