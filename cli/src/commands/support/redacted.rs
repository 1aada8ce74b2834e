//! Removes secrets from configuration. Keys and tokens are normally in separate files, but a URL
//! may contain a secret.

use tenfour_report::units::ByteSize;
use toml::{Table, Value};

/// Placeholder for a redacted value.
const REDACTED_PLACEHOLDER: &str = "HIDDEN";
/// An option is treated as secret if its name contains one of these words. Options whose names end
/// in `_file` are exempt. So are options whose values are sizes, such as `rdma_token_memory`.
const SECRET_OPTION_WORDS: [&str; 4] = ["secret", "password", "token", "access_key"];

/// Hides secret options, and reduces URLs to their scheme and host.
pub(super) fn redact_table(table: Table) -> Table {
    table
        .into_iter()
        .map(|(name, value)| (name.clone(), redact_value(&name, value)))
        .collect()
}

fn redact_value(option_name: &str, value: Value) -> Value {
    let is_secret = SECRET_OPTION_WORDS
        .iter()
        .any(|word| option_name.contains(word))
        && !option_name.ends_with("_file");
    match value {
        Value::Table(table) => Value::Table(redact_table(table)),
        Value::Array(values) => Value::Array(
            values
                .into_iter()
                .map(|value| redact_value(option_name, value))
                .collect(),
        ),
        Value::String(text) if is_secret && !is_size(&text) => {
            Value::String(REDACTED_PLACEHOLDER.to_owned())
        }
        Value::String(text) => Value::String(redact_urls(&text)),
        other => other,
    }
}

fn is_size(text: &str) -> bool {
    text.ends_with("iB") && text.parse::<ByteSize>().is_ok()
}

/// Applies [`redact_url`] to each URL of a comma-separated list. Passwords and paths may contain
/// commas, so a comma counts as a separator only if a URL follows it.
fn redact_urls(text: &str) -> String {
    let mut urls = Vec::<String>::new();
    for part in text.split(',') {
        match urls.last_mut() {
            Some(last_url) if !part.contains("://") => last_url.extend([",", part]),
            _ => urls.push(part.to_owned()),
        }
    }
    urls.iter()
        .map(|url| redact_url(url))
        .collect::<Vec<_>>()
        .join(",")
}

/// Hides a URL's user information, path and query, any of which may be a credential. Returns other
/// text unchanged.
fn redact_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else {
        return text.to_owned();
    };
    let (authority, path_and_query) = rest
        .find(['/', '?', '#'])
        .map_or((rest, ""), |index| rest.split_at(index));
    // An `@` after the first `/`, `?` or `#` may mean that the password contains one of those three
    // characters unescaped. The text parsed as the host would then be part of the password, so hide
    // everything after the scheme.
    if path_and_query.contains('@') {
        return format!("{scheme}://{REDACTED_PLACEHOLDER}");
    }
    let host = authority
        .rsplit_once('@')
        .map_or(authority, |(_, host)| host);
    let redacted_user_info = if host.len() < authority.len() {
        format!("{REDACTED_PLACEHOLDER}@")
    } else {
        String::new()
    };
    let redacted_path = if path_and_query.len() > 1 {
        format!("/{REDACTED_PLACEHOLDER}")
    } else {
        path_and_query.to_owned()
    };
    format!("{scheme}://{redacted_user_info}{host}{redacted_path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_keep_only_scheme_and_host() {
        for (url, expected) in [
            (
                "https://hooks.lan/services/T0/abc?key=1",
                "https://hooks.lan/HIDDEN",
            ),
            (
                "nats://user:pass@a:4222,nats://b:4222",
                "nats://HIDDEN@a:4222,nats://b:4222",
            ),
            (
                "nats://user:pa,ss@a:4222,nats://b:4222",
                "nats://HIDDEN@a:4222,nats://b:4222",
            ),
            ("https://hooks.lan/a,b", "https://hooks.lan/HIDDEN"),
            ("nats://user:pa/ss@a:4222", "nats://HIDDEN"),
            ("http://u:p@h/", "http://HIDDEN@h/"),
            ("http://h?token=1", "http://h/HIDDEN"),
            ("/etc/tenfour/cluster.key", "/etc/tenfour/cluster.key"),
        ] {
            assert_eq!(redact_urls(url), expected);
        }
    }

    #[test]
    fn only_secret_options_are_redacted() {
        let text = "secret_key = 'aiB'\nrdma_token_memory = '64MiB'\n[audit]\ntoken_file = '/t'\nwebhook \
             = 'https://h/x'\n[[kms]]\nvault_token = ['b']\nkeys = ['k']";
        let actual = redact_table(text.parse().unwrap());
        let expected = "secret_key = 'HIDDEN'\nrdma_token_memory = '64MiB'\n[audit]\ntoken_file = \
             '/t'\nwebhook = 'https://h/HIDDEN'\n[[kms]]\nvault_token = ['HIDDEN']\nkeys = ['k']";
        assert_eq!(actual, expected.parse::<Table>().unwrap());
    }
}
