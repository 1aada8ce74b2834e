//! Serves the store under a sub-path, as in `https://example.com/storage/bucket/key`. The proxy
//! removes the prefix and names it in `X-Forwarded-Prefix`, but the client has signed it.
//!
//! Many proxies pass on an `X-Forwarded-Prefix` that the client wrote. Whoever holds a presigned URL
//! for `/a/b/key` could then request `/b/key` with the prefix `/a`, and so reach bucket `b`. A
//! prefix is therefore honoured only if the operator has configured it, or if it cannot be part of
//! an object's address.

use crate::errors::{self, Rejection};
use crate::query::percent_decode;
use hyper::http::request::Parts;

pub const FORWARDED_PREFIX_HEADER: &str = "x-forwarded-prefix";

/// Request extension with the prefix that a trusted proxy has removed from the path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathPrefix {
    /// Starts with a slash, and does not end with one.
    path: String,
    is_configured: bool,
}

impl PathPrefix {
    /// Returns `None` unless `text` is an absolute path other than `/`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let path = text.trim().trim_end_matches('/');
        let is_path_byte = |byte: u8| byte.is_ascii_graphic() && !b"?#,".contains(&byte);
        let is_valid = path.starts_with('/')
            && path.bytes().all(is_path_byte)
            && percent_decode(path, false).is_some();
        is_valid.then(|| Self {
            path: path.to_owned(),
            is_configured: false,
        })
    }

    /// Returns the prefix that a trusted proxy reported, unless it must be ignored.
    /// `is_bucket_name` says whether a bucket exists.
    pub(crate) fn accept(
        self,
        configured_prefix: Option<&Self>,
        is_virtual_hosted: bool,
        is_bucket_name: impl Fn(&str) -> bool,
    ) -> Option<Self> {
        let is_accepted = match configured_prefix {
            Some(configured_prefix) => configured_prefix.path == self.path,
            // The whole path of a virtual-hosted request could be a key.
            None => !is_virtual_hosted && !self.has_segment(is_bucket_name),
        };
        is_accepted.then_some(Self {
            is_configured: configured_prefix.is_some(),
            ..self
        })
    }

    fn has_segment(&self, is_match: impl Fn(&str) -> bool) -> bool {
        percent_decode(&self.path, false).is_none_or(|path| path.split('/').any(is_match))
    }

    /// Rejects the name of a new bucket if its existence would make gateways ignore this prefix.
    pub(crate) fn check_bucket_name(&self, bucket_name: &str) -> Result<(), Rejection> {
        if self.is_configured || !self.has_segment(|segment| segment == bucket_name) {
            return Ok(());
        }
        let path = &self.path;
        Err(errors::invalid_request(format!(
            "The store is served under the path '{path}', which a bucket named '{bucket_name}' would make \
             ambiguous. Choose another bucket name, or first set `path_prefix = \"{path}\"` in the \
             [proxies] section of the gateway's configuration."
        )))
    }

    /// Whether `path` itself starts with this prefix. A signature for such a path is meant for the
    /// bucket and key that follow the prefix.
    pub(crate) fn is_prefix_of(&self, path: &str) -> bool {
        let decode = |text: &str| percent_decode(&format!("{text}/"), false);
        decode(path)
            .zip(decode(&self.path))
            .is_none_or(|(path, prefix)| path.starts_with(&prefix))
    }
}

/// Returns a request's path as the client wrote it.
pub(crate) fn client_path(prefix: Option<&PathPrefix>, path: &str) -> String {
    format!("{}{path}", prefix.map_or("", |prefix| &prefix.path))
}

/// Returns the paths for which a signature of this request is valid. They include the path without
/// the prefix, because some applications add the prefix to a URL after they have signed it.
pub fn signed_paths(parts: &Parts) -> Vec<String> {
    let path = parts.uri.path();
    let Some(prefix) = parts.extensions.get::<PathPrefix>() else {
        return vec![path.to_owned()];
    };
    let mut paths = vec![client_path(Some(prefix), path)];
    // Proxies forward both `/storage` and `/storage/` as `/`.
    if path == "/" {
        paths.push(prefix.path.clone());
    }
    if !prefix.is_prefix_of(path) {
        paths.push(path.to_owned());
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> PathPrefix {
        PathPrefix::parse(text).unwrap()
    }

    #[test]
    fn prefix_must_be_an_absolute_path() {
        assert_eq!(prefix("/a/b/"), prefix("/a/b"));
        for text in ["", "/", "s3", "/a b", "/a?b", "/a,/b", "/%zz", "/ä"] {
            assert_eq!(PathPrefix::parse(text), None, "{text}");
        }
    }

    #[test]
    fn prefix_that_could_address_an_object_must_be_configured() {
        let is_accepted = |text, configured: Option<&str>, is_virtual_hosted| {
            let configured = configured.map(prefix);
            prefix(text)
                .accept(configured.as_ref(), is_virtual_hosted, |name| {
                    name == "photos"
                })
                .is_some()
        };
        assert!(is_accepted("/s3/photos-1", None, false));
        for text in [
            "/photos",
            "/s3/photos",
            "/photos/2026",
            "/%70hotos",
            "/s3%2Fphotos",
        ] {
            assert!(!is_accepted(text, None, false), "{text}");
            assert!(!is_accepted(text, Some("/s3"), false), "{text}");
        }
        assert!(!is_accepted("/s3", None, true));
        assert!(is_accepted("/photos", Some("/photos/"), true));
    }
}
