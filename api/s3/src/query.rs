//! Parses URL query strings.

pub use tenfour_outbound::percent::{percent_decode, percent_encode};

/// The decoded parameters of a query string.
#[derive(Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string, or returns `None` if it is malformed.
    pub fn parse(query: Option<&str>) -> Option<Self> {
        let pairs = query
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty());
        let decode = |text: &str| percent_decode(text, true);
        let parse_pair = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((decode(name)?, decode(value)?))
        };
        pairs.map(parse_pair).collect::<Option<_>>().map(Self)
    }

    /// Returns the first value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(parameter_name, _)| parameter_name == name)
            .map(|(_, value)| value.as_str())
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns the names and values in their original order.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub fn parameter_count(&self) -> usize {
        self.0.len()
    }

    /// Whether any parameter occurs more than once.
    pub fn has_duplicates(&self) -> bool {
        let mut names: Vec<&str> = self.0.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        names
            .windows(2)
            .any(|pair| matches!(pair, [a, b] if a == b))
    }

    pub fn has_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.has(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_strings_are_parsed() {
        let query = Query::parse(Some("list-type=2&prefix=a%2Fb+c&acl&&x=1=2")).unwrap();
        assert_eq!(query.get("prefix"), Some("a/b c"));
        assert_eq!(query.get("acl"), Some(""));
        assert_eq!(query.get("x"), Some("1=2"));
        assert!(!query.has("delimiter") && !query.has_duplicates());
        assert!(
            Query::parse(Some("a=1&b=2&%61=3"))
                .unwrap()
                .has_duplicates()
        );
        assert!(Query::parse(Some("a=%")).is_none());
    }
}
