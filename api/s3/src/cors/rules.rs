//! Validates, parses and matches a bucket's CORS rules. The rules are stored as an XML document in
//! the bucket's settings. The parsed form is cached until the settings change.

use crate::errors::{self, Rejection};
use hyper::HeaderMap;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, HeaderName, HeaderValue,
};
use s3s::S3ErrorCode;
use s3s::dto::{CORSConfiguration, CORSRule};
use s3s::xml::{Deserialize as _, Deserializer};
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::BucketSettings;

/// Key of the CORS XML in `BucketSettings::documents`.
pub const CORS_DOCUMENT_NAME: &str = "cors";

const RULES_MAX: usize = 100;
const RULE_ID_CHARS_MAX: usize = 255;
const ANY_ORIGIN: &str = "*";

#[derive(Debug, Default)]
pub struct CorsRules(Vec<ParsedRule>);

#[derive(Debug)]
struct ParsedRule {
    config: CORSRule,
    /// Patterns of the allowed request headers, in lower case.
    allowed_header_patterns: Vec<String>,
    /// Response headers for requests that match this rule.
    response_headers: Vec<(HeaderName, HeaderValue)>,
}

/// A rule that allows a request.
#[derive(Clone, Copy, Debug)]
pub struct RuleMatch<'a> {
    rule: &'a ParsedRule,
    is_wildcard_origin: bool,
}

impl CorsRules {
    /// Returns a bucket's rules, if it has any.
    pub fn for_bucket(settings: &BucketSettings) -> Option<Arc<Self>> {
        let cors_xml = settings.documents.get(CORS_DOCUMENT_NAME)?;
        Some(settings.parsed_cache.get_or_init(|| Self::parse(cors_xml)))
    }

    /// Parses a stored CORS document. An unparsable document yields no rules, and so allows
    /// nothing.
    fn parse(cors_xml: &str) -> Self {
        let config = CORSConfiguration::deserialize(&mut Deserializer::new(cors_xml.as_bytes()));
        let rules = config.map(|config| config.cors_rules).unwrap_or_default();
        Self(rules.into_iter().map(ParsedRule::new).collect())
    }

    /// Returns the first rule that allows this origin, method and headers.
    pub fn find_matching_rule(
        &self,
        origin: &str,
        method: &str,
        requested_header_names: &[String],
    ) -> Option<RuleMatch<'_>> {
        self.0.iter().find_map(|rule| {
            let CORSRule {
                allowed_origins,
                allowed_methods,
                ..
            } = &rule.config;
            let origin_pattern = allowed_origins
                .iter()
                .find(|pattern| wildcard_matches(pattern, origin))?;
            let is_header_allowed = |name: &String| {
                rule.allowed_header_patterns
                    .iter()
                    .any(|pattern| wildcard_matches(pattern, name))
            };
            let is_match = allowed_methods
                .iter()
                .any(|allowed_method| allowed_method == method)
                && requested_header_names.iter().all(is_header_allowed);
            is_match.then_some(RuleMatch {
                rule,
                is_wildcard_origin: origin_pattern == ANY_ORIGIN,
            })
        })
    }
}

impl ParsedRule {
    fn new(config: CORSRule) -> Self {
        let exposed_headers = config
            .expose_headers
            .as_ref()
            .filter(|names| !names.is_empty());
        let response_headers = [
            (
                ACCESS_CONTROL_ALLOW_METHODS,
                Some(config.allowed_methods.join(", ")),
            ),
            (
                ACCESS_CONTROL_EXPOSE_HEADERS,
                exposed_headers.map(|names| names.join(", ")),
            ),
            (
                ACCESS_CONTROL_MAX_AGE,
                config.max_age_seconds.map(|seconds| seconds.to_string()),
            ),
        ];
        let response_headers = response_headers
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?.parse().ok()?)));
        let allowed_headers = config.allowed_headers.iter().flatten();
        let allowed_header_patterns = allowed_headers
            .map(|pattern| pattern.to_ascii_lowercase())
            .collect();
        Self {
            response_headers: response_headers.collect(),
            allowed_header_patterns,
            config,
        }
    }
}

impl RuleMatch<'_> {
    /// Adds the rule's CORS headers to a response.
    pub fn add_headers(&self, headers: &mut HeaderMap, origin: &HeaderValue) {
        if self.is_wildcard_origin {
            headers.insert(
                ACCESS_CONTROL_ALLOW_ORIGIN,
                HeaderValue::from_static(ANY_ORIGIN),
            );
        } else {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            headers.insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
        for (name, value) in &self.rule.response_headers {
            headers.insert(name, value.clone());
        }
    }
}

/// Whether `text` matches `pattern`, which may contain one `*` wildcard.
fn wildcard_matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((prefix, suffix)) => {
            text.len() >= prefix.len() + suffix.len()
                && text.starts_with(prefix)
                && text.ends_with(suffix)
        }
        None => pattern == text,
    }
}

/// Validates a CORS configuration as S3 does.
pub fn validate_cors_config(config: &CORSConfiguration) -> Result<(), Rejection> {
    let malformed_xml_error = || {
        let message = "The XML you provided was not well-formed or did not validate against our published \
             schema";
        Err(errors::rejection(S3ErrorCode::MalformedXML, message))
    };
    if config.cors_rules.is_empty() {
        return malformed_xml_error();
    }
    let invalid_request_error = |message: String| Err(errors::invalid_request(message));
    if config.cors_rules.len() > RULES_MAX {
        return invalid_request_error(format!(
            "The number of CORS rules should not exceed allowed limit of {RULES_MAX} rules."
        ));
    }
    for rule in &config.cors_rules {
        if rule.allowed_methods.is_empty() || rule.allowed_origins.is_empty() {
            return malformed_xml_error();
        }
        if rule
            .id
            .as_ref()
            .is_some_and(|id| id.chars().count() > RULE_ID_CHARS_MAX)
        {
            let message =
                format!("ID length should not exceed allowed limit of {RULE_ID_CHARS_MAX}");
            return Err(errors::invalid_argument(message));
        }
        if let Some(method) = rule
            .allowed_methods
            .iter()
            .find(|method| !super::ALLOWED_METHODS.contains(&method.as_str()))
        {
            return invalid_request_error(format!(
                "Found unsupported HTTP method in CORS config. Unsupported method is {method}"
            ));
        }
        let allowed_headers = rule.allowed_headers.as_deref().unwrap_or_default();
        for (element_name, patterns) in [
            ("AllowedOrigin", &rule.allowed_origins[..]),
            ("AllowedHeader", allowed_headers),
        ] {
            if let Some(pattern) = patterns
                .iter()
                .find(|pattern| pattern.matches('*').count() > 1)
            {
                return invalid_request_error(format!(
                    "{element_name} \"{pattern}\" can not have more than one wildcard."
                ));
            }
        }
        for header_name in rule.expose_headers.iter().flatten() {
            if header_name.contains('*') {
                let hint = "We currently do not support wildcard for ExposeHeader.";
                return invalid_request_error(format!(
                    "ExposeHeader \"{header_name}\" contains wildcard. {hint}"
                ));
            }
            if header_name.parse::<HeaderName>().is_err() {
                return invalid_request_error(format!(
                    "ExposeHeader \"{header_name}\" contains invalid character."
                ));
            }
        }
        if rule.max_age_seconds.is_some_and(|seconds| seconds < 0) {
            return invalid_request_error("MaxAgeSeconds must not be negative.".to_owned());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn cors_rule(origins: &[&str], methods: &[&str], headers: &[&str]) -> CORSRule {
        CORSRule {
            allowed_origins: to_strings(origins),
            allowed_methods: to_strings(methods),
            allowed_headers: Some(to_strings(headers)),
            expose_headers: Some(to_strings(&["ETag", "x-amz-version-id"])),
            id: None,
            max_age_seconds: Some(300),
        }
    }

    fn parsed_rules(rule_configs: Vec<CORSRule>) -> CorsRules {
        CorsRules(rule_configs.into_iter().map(ParsedRule::new).collect())
    }

    #[test]
    fn first_fully_matching_rule_applies() {
        let rules = parsed_rules(vec![
            cors_rule(
                &["https://*.example.com"],
                &["GET", "PUT"],
                &["x-amz-*", "Content-Type"],
            ),
            cors_rule(&["*"], &["GET"], &[]),
        ]);
        let cors_headers_for = |origin: &str, method, requested_headers: &[&str]| {
            let mut headers = HeaderMap::new();
            rules
                .find_matching_rule(origin, method, &to_strings(requested_headers))?
                .add_headers(&mut headers, &origin.parse().unwrap());
            Some(headers)
        };
        let page_origin = "https://a.example.com";
        let put_headers =
            cors_headers_for(page_origin, "PUT", &["x-amz-date", "content-type"]).unwrap();
        for (name, value) in [
            (ACCESS_CONTROL_ALLOW_ORIGIN, page_origin),
            (ACCESS_CONTROL_ALLOW_METHODS, "GET, PUT"),
            (ACCESS_CONTROL_EXPOSE_HEADERS, "ETag, x-amz-version-id"),
            (ACCESS_CONTROL_MAX_AGE, "300"),
        ] {
            assert_eq!(put_headers[&name], value, "{name}");
        }
        assert_eq!(put_headers[ACCESS_CONTROL_ALLOW_CREDENTIALS], "true");
        let get_headers = cors_headers_for("http://other", "GET", &[]).unwrap();
        assert_eq!(get_headers[ACCESS_CONTROL_ALLOW_ORIGIN], "*");
        assert!(!get_headers.contains_key(ACCESS_CONTROL_ALLOW_CREDENTIALS));
        for (origin, method, requested_headers) in [
            ("http://other", "PUT", &[][..]),
            ("https://example.com", "PUT", &[]),
            ("https://.example.com.evil", "PUT", &[]),
            (page_origin, "DELETE", &[]),
            (page_origin, "PUT", &["authorization"]),
        ] {
            assert!(
                cors_headers_for(origin, method, requested_headers).is_none(),
                "{origin} {method}"
            );
        }
    }

    #[test]
    fn single_wildcard_matches_any_text() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("http://*", "https://x", false),
            ("http://x", "http://x", true),
        ] {
            assert_eq!(
                wildcard_matches(pattern, text),
                expected,
                "{pattern} {text}"
            );
        }
    }

    #[test]
    fn invalid_rules_are_rejected_like_s3() {
        let validation_error = |rules: Vec<CORSRule>| {
            let error = validate_cors_config(&CORSConfiguration { cors_rules: rules }).err()?;
            Some((error.code().to_owned(), error.message().to_owned()))
        };
        assert_eq!(
            validation_error(vec![
                cors_rule(
                    &["*"],
                    &["GET", "HEAD", "PUT", "POST", "DELETE"],
                    &["*"]
                );
                100
            ]),
            None
        );
        for (rule_configs, expected_code, expected_message_part) in [
            (vec![], "MalformedXML", "well-formed"),
            (
                vec![cors_rule(&["*"], &[], &[])],
                "MalformedXML",
                "well-formed",
            ),
            (
                vec![cors_rule(&["*"], &["GET"], &[]); 101],
                "InvalidRequest",
                "100 rules",
            ),
            (
                vec![cors_rule(&["*"], &["PATCH"], &[])],
                "InvalidRequest",
                "Unsupported method is PATCH",
            ),
            (
                vec![cors_rule(&["http://*.*"], &["GET"], &[])],
                "InvalidRequest",
                "AllowedOrigin \"http://*.*\" can not",
            ),
            (
                vec![cors_rule(&["*"], &["GET"], &["x-*-*"])],
                "InvalidRequest",
                "AllowedHeader \"x-*-*\" can not",
            ),
            (
                vec![CORSRule {
                    expose_headers: Some(to_strings(&["*"])),
                    ..cors_rule(&["*"], &["GET"], &[])
                }],
                "InvalidRequest",
                "ExposeHeader",
            ),
            (
                vec![CORSRule {
                    id: Some("x".repeat(256)),
                    ..cors_rule(&["*"], &["GET"], &[])
                }],
                "InvalidArgument",
                "255",
            ),
        ] {
            let (actual_code, message) = validation_error(rule_configs).unwrap();
            assert!(
                actual_code == expected_code && message.contains(expected_message_part),
                "{actual_code}: {message}"
            );
        }
    }
}
