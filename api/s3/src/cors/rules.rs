//! The rules: S3's document, checked when it is set, and read once for each version of it.

use crate::errors::{self, Refusal};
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

/// Its name among the documents of a bucket.
pub const DOCUMENT: &str = "cors";

const RULES_MAX: usize = 100;
const ID_MAX: usize = 255;
const ANY: &str = "*";

/// The rules of a bucket.
#[derive(Debug, Default)]
pub struct Rules(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    given: CORSRule,
    /// Patterns of headers that requests may have, in lower case.
    allowed_headers: Vec<String>,
    /// What an answer says of it.
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// A rule that allows a request.
#[derive(Clone, Copy, Debug)]
pub struct Allowed<'a> {
    rule: &'a Rule,
    is_any: bool,
}

impl Rules {
    /// Those of a bucket, if it has some.
    pub fn of(settings: &BucketSettings) -> Option<Arc<Self>> {
        let text = settings.documents.get(DOCUMENT)?;
        Some(settings.memo.of(|| Self::read(text)))
    }

    /// What cannot be read allows nothing.
    fn read(text: &str) -> Self {
        let read = CORSConfiguration::deserialize(&mut Deserializer::new(text.as_bytes()));
        let rules = read.map(|read| read.cors_rules).unwrap_or_default();
        Self(rules.into_iter().map(Rule::new).collect())
    }

    /// The first rule by which a page of this origin may send a request of this method with these headers.
    pub fn find(&self, origin: &str, method: &str, headers: &[String]) -> Option<Allowed<'_>> {
        self.0.iter().find_map(|rule| {
            let CORSRule { allowed_origins, allowed_methods, .. } = &rule.given;
            let named = allowed_origins.iter().find(|pattern| fits(pattern, origin))?;
            let is_allowed = |name: &String| rule.allowed_headers.iter().any(|pattern| fits(pattern, name));
            let fits = allowed_methods.iter().any(|known| known == method) && headers.iter().all(is_allowed);
            fits.then_some(Allowed { rule, is_any: named == ANY })
        })
    }
}

impl Rule {
    fn new(given: CORSRule) -> Self {
        let exposed = given.expose_headers.as_ref().filter(|names| !names.is_empty());
        let said = [
            (ACCESS_CONTROL_ALLOW_METHODS, Some(given.allowed_methods.join(", "))),
            (ACCESS_CONTROL_EXPOSE_HEADERS, exposed.map(|names| names.join(", "))),
            (ACCESS_CONTROL_MAX_AGE, given.max_age_seconds.map(|seconds| seconds.to_string())),
        ];
        let said = said.into_iter().filter_map(|(name, value)| Some((name, value?.parse().ok()?)));
        let allowed_headers = given.allowed_headers.iter().flatten();
        let allowed_headers = allowed_headers.map(|pattern| pattern.to_ascii_lowercase()).collect();
        Self { headers: said.collect(), allowed_headers, given }
    }
}

impl Allowed<'_> {
    /// Says so in an answer.
    pub fn tell(&self, headers: &mut HeaderMap, origin: &HeaderValue) {
        if self.is_any {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static(ANY));
        } else {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        for (name, value) in &self.rule.headers {
            headers.insert(name, value.clone());
        }
    }
}

/// Whether a text fits a pattern, in which one `*` may stand for anything.
fn fits(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((first, last)) => {
            text.len() >= first.len() + last.len() && text.starts_with(first) && text.ends_with(last)
        }
        None => pattern == text,
    }
}

/// Refuses rules that S3 refuses.
pub fn check(given: &CORSConfiguration) -> Result<(), Refusal> {
    let malformed = || {
        let text =
            "The XML you provided was not well-formed or did not validate against our published schema";
        Err(errors::refusal(S3ErrorCode::MalformedXML, text))
    };
    if given.cors_rules.is_empty() {
        return malformed();
    }
    let invalid = |text: String| Err(errors::refusal(S3ErrorCode::InvalidRequest, text));
    if given.cors_rules.len() > RULES_MAX {
        return invalid(format!(
            "The number of CORS rules should not exceed allowed limit of {RULES_MAX} rules."
        ));
    }
    for rule in &given.cors_rules {
        if rule.allowed_methods.is_empty() || rule.allowed_origins.is_empty() {
            return malformed();
        }
        if rule.id.as_ref().is_some_and(|id| id.chars().count() > ID_MAX) {
            let text = format!("ID length should not exceed allowed limit of {ID_MAX}");
            return Err(errors::refusal(S3ErrorCode::InvalidArgument, text));
        }
        if let Some(method) =
            rule.allowed_methods.iter().find(|method| !super::METHODS.contains(&method.as_str()))
        {
            return invalid(format!(
                "Found unsupported HTTP method in CORS config. Unsupported method is {method}"
            ));
        }
        let headers = rule.allowed_headers.as_deref().unwrap_or_default();
        for (what, patterns) in [("AllowedOrigin", &rule.allowed_origins[..]), ("AllowedHeader", headers)] {
            if let Some(pattern) = patterns.iter().find(|pattern| pattern.matches('*').count() > 1) {
                return invalid(format!("{what} \"{pattern}\" can not have more than one wildcard."));
            }
        }
        for name in rule.expose_headers.iter().flatten() {
            if name.contains('*') {
                let text = "We currently do not support wildcard for ExposeHeader.";
                return invalid(format!("ExposeHeader \"{name}\" contains wildcard. {text}"));
            }
            if name.parse::<HeaderName>().is_err() {
                return invalid(format!("ExposeHeader \"{name}\" contains invalid character."));
            }
        }
        if rule.max_age_seconds.is_some_and(|seconds| seconds < 0) {
            return invalid("MaxAgeSeconds must not be negative.".to_owned());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn rule(origins: &[&str], methods: &[&str], headers: &[&str]) -> CORSRule {
        CORSRule {
            allowed_origins: texts(origins),
            allowed_methods: texts(methods),
            allowed_headers: Some(texts(headers)),
            expose_headers: Some(texts(&["ETag", "x-amz-version-id"])),
            id: None,
            max_age_seconds: Some(300),
        }
    }

    fn rules(given: Vec<CORSRule>) -> Rules {
        Rules(given.into_iter().map(Rule::new).collect())
    }

    #[test]
    fn the_first_rule_that_allows_all_of_it_answers() {
        let rules = rules(vec![
            rule(&["https://*.example.com"], &["GET", "PUT"], &["x-amz-*", "Content-Type"]),
            rule(&["*"], &["GET"], &[]),
        ]);
        let told = |origin: &str, method, wanted: &[&str]| {
            let mut headers = HeaderMap::new();
            rules.find(origin, method, &texts(wanted))?.tell(&mut headers, &origin.parse().unwrap());
            Some(headers)
        };
        let page = "https://a.example.com";
        let put = told(page, "PUT", &["x-amz-date", "content-type"]).unwrap();
        for (name, value) in [
            (ACCESS_CONTROL_ALLOW_ORIGIN, page),
            (ACCESS_CONTROL_ALLOW_METHODS, "GET, PUT"),
            (ACCESS_CONTROL_EXPOSE_HEADERS, "ETag, x-amz-version-id"),
            (ACCESS_CONTROL_MAX_AGE, "300"),
        ] {
            assert_eq!(put[&name], value, "{name}");
        }
        assert_eq!(put[ACCESS_CONTROL_ALLOW_CREDENTIALS], "true");
        let get = told("http://other", "GET", &[]).unwrap();
        assert_eq!(get[ACCESS_CONTROL_ALLOW_ORIGIN], "*");
        assert!(!get.contains_key(ACCESS_CONTROL_ALLOW_CREDENTIALS));
        for (origin, method, wanted) in [
            ("http://other", "PUT", &[][..]),
            ("https://example.com", "PUT", &[]),
            ("https://.example.com.evil", "PUT", &[]),
            (page, "DELETE", &[]),
            (page, "PUT", &["authorization"]),
        ] {
            assert!(told(origin, method, wanted).is_none(), "{origin} {method}");
        }
    }

    #[test]
    fn a_wildcard_stands_for_anything_once() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("http://*", "https://x", false),
            ("http://x", "http://x", true),
        ] {
            assert_eq!(fits(pattern, text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn what_s3_refuses_is_refused() {
        let refused = |rules: Vec<CORSRule>| {
            let refusal = check(&CORSConfiguration { cors_rules: rules }).err()?;
            Some((refusal.code().to_owned(), refusal.message().to_owned()))
        };
        assert_eq!(refused(vec![rule(&["*"], &["GET", "HEAD", "PUT", "POST", "DELETE"], &["*"]); 100]), None);
        for (given, code, text) in [
            (vec![], "MalformedXML", "well-formed"),
            (vec![rule(&["*"], &[], &[])], "MalformedXML", "well-formed"),
            (vec![rule(&["*"], &["GET"], &[]); 101], "InvalidRequest", "100 rules"),
            (vec![rule(&["*"], &["PATCH"], &[])], "InvalidRequest", "Unsupported method is PATCH"),
            (
                vec![rule(&["http://*.*"], &["GET"], &[])],
                "InvalidRequest",
                "AllowedOrigin \"http://*.*\" can not",
            ),
            (vec![rule(&["*"], &["GET"], &["x-*-*"])], "InvalidRequest", "AllowedHeader \"x-*-*\" can not"),
            (
                vec![CORSRule { expose_headers: Some(texts(&["*"])), ..rule(&["*"], &["GET"], &[]) }],
                "InvalidRequest",
                "ExposeHeader",
            ),
            (
                vec![CORSRule { id: Some("x".repeat(256)), ..rule(&["*"], &["GET"], &[]) }],
                "InvalidArgument",
                "255",
            ),
        ] {
            let (found, message) = refused(given).unwrap();
            assert!(found == code && message.contains(text), "{found}: {message}");
        }
    }
}
