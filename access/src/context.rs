//! The request context that policy conditions are evaluated against.

/// A request's condition keys and their values. Keys are compared without regard to case, as IAM
/// does.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConditionContext {
    values_by_key: Vec<(String, Vec<String>)>,
    assumes_favorable_object_tags: bool,
}

impl ConditionContext {
    /// Makes every condition on the existing object's tags favor the requester. A request that is
    /// denied even then is denied whatever tags the object has.
    pub fn assume_favorable_object_tags(&mut self) {
        self.assumes_favorable_object_tags = true;
    }

    /// Whether conditions on this key, which must be in lower case, favor the requester.
    pub(crate) fn favors_requester(&self, key: &str) -> bool {
        self.assumes_favorable_object_tags && key.starts_with("s3:existingobjecttag/")
    }

    /// Adds a value to a key, such as `aws:SourceIp`.
    pub fn add(&mut self, key: &str, value: impl Into<String>) {
        let key = key.to_ascii_lowercase();
        match self
            .values_by_key
            .iter_mut()
            .find(|(stored_key, _)| *stored_key == key)
        {
            Some((_, values)) => values.push(value.into()),
            None => self.values_by_key.push((key, vec![value.into()])),
        }
    }

    /// Removes all values of a key.
    pub fn remove(&mut self, key: &str) {
        self.values_by_key
            .retain(|(stored_key, _)| !stored_key.eq_ignore_ascii_case(key));
    }

    /// Keeps only the keys for which `predicate` returns true. The predicate receives the keys in
    /// lower case.
    pub fn retain(&mut self, predicate: impl Fn(&str) -> bool) {
        self.values_by_key.retain(|(key, _)| predicate(key));
    }

    /// Returns the values of a key, or `None` if the request does not have it.
    pub fn get(&self, key: &str) -> Option<&[String]> {
        self.values_by_key
            .iter()
            .find(|(stored_key, _)| stored_key.eq_ignore_ascii_case(key))
            .map(|(_, values)| values.as_slice())
    }

    /// Like `get`, for a key that is already in lower case.
    pub(crate) fn get_by_lowercase_key(&self, key: &str) -> Option<&[String]> {
        self.values_by_key
            .iter()
            .find(|(stored_key, _)| stored_key == key)
            .map(|(_, values)| values.as_slice())
    }
}
