//! A parsed and authenticated API call, as passed to handlers.

use crate::response::ApiError;
use crate::service::AwsService;
use hyper::header;
use hyper::http::request::Parts;
use std::collections::HashMap;
use std::sync::Arc;
use tenfour_access::{ConditionContext, Identity, Session};
use tenfour_ops::dates::iso_date;
use tenfour_ops::now_ms;
use tenfour_ops::requester::{RequestContext, Requester};

/// Determines the service, IAM or STS, from the `Version` parameter.
pub(super) fn detect_service(parameters: &Parameters) -> Result<AwsService, ApiError> {
    match parameters.get("Version") {
        Some("2010-05-08") => Ok(AwsService::Iam),
        Some("2011-06-15") => Ok(AwsService::Sts),
        version => {
            let operation_name = parameters.get("Action").unwrap_or_default();
            let message = match version {
                Some(version) => {
                    format!("Could not find operation {operation_name} for version {version}")
                }
                None => {
                    "The request has no Version parameter. Use 2010-05-08 for IAM or 2011-06-15 \
                     for STS."
                        .to_owned()
                }
            };
            Err(ApiError::new("InvalidAction", 400, message))
        }
    }
}

/// An API call whose signature, if it has one, has been verified.
#[derive(Clone)]
pub struct Call {
    /// The name of the operation, such as `CreateUser`.
    pub operation_name: String,
    pub parameters: Parameters,
    /// The holder of the credentials that signed the call, or `None` for an unsigned call.
    pub requester: Option<Requester>,
    /// The principal and policies of `requester`.
    pub identity: Option<Arc<Identity>>,
    /// The session, if the call was signed with temporary credentials.
    pub session: Option<Arc<Session>>,
    /// Properties of the request's connection, such as its source address and whether it uses TLS.
    pub request_context: RequestContext,
    /// The global condition keys of this call, such as `aws:SourceIp`, for policy evaluation.
    pub condition_keys: ConditionContext,
}

impl Call {
    /// Returns the requester who signed the call, and its identity. Fails if the call is unsigned.
    pub fn require_signer(&self) -> Result<(&Requester, &Arc<Identity>), ApiError> {
        self.requester
            .as_ref()
            .zip(self.identity.as_ref())
            .ok_or_else(|| {
                let message = "Request is missing Authentication Token";
                ApiError::new("MissingAuthenticationToken", 403, message)
            })
    }
}

/// The parameters of a call. If a name is repeated, the first value wins.
///
/// Parameters are stored in a hash map because unauthenticated clients can send thousands of them,
/// which would make linear lookups expensive.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Parameters(HashMap<String, String>);

impl FromIterator<(String, String)> for Parameters {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        let mut parameters = HashMap::new();
        for (name, value) in pairs {
            parameters.entry(name).or_insert(value);
        }
        Self(parameters)
    }
}

impl Parameters {
    /// Returns a parameter's value, treating an empty value as absent.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_allowing_empty(name)
            .filter(|value| !value.is_empty())
    }

    /// Returns a parameter's value, even if it is empty.
    pub fn get_allowing_empty(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns a parameter's value, or a `ValidationError` if it is absent or empty.
    pub fn get_required(&self, name: &str) -> Result<&str, ApiError> {
        self.get(name).ok_or_else(|| {
            let message = format!(
                "1 validation error detected: Value at '{name}' failed to satisfy constraint: \
                 Member must not be null"
            );
            ApiError::new("ValidationError", 400, message)
        })
    }

    /// Returns the members of a list: `Name.member.1`, `Name.member.2` and so on.
    pub fn get_list(&self, name: &str) -> Vec<&str> {
        let member = |index: usize| self.get(&format!("{name}.member.{index}"));
        (1..).map_while(member).collect()
    }

    /// Reads a list of structures, whose parameters are named `Name.member.1.Field` and so on.
    /// Returns the values of `field_names` for each member. Stops at the first member that has none
    /// of these fields.
    pub fn get_struct_list<const N: usize>(
        &self,
        name: &str,
        field_names: [&str; N],
    ) -> Vec<[Option<&str>; N]> {
        let member = |index: usize| {
            let values = field_names
                .map(|field| self.get_allowing_empty(&format!("{name}.member.{index}.{field}")));
            values.iter().any(Option::is_some).then_some(values)
        };
        (1..).map_while(member).collect()
    }
}

/// Builds the global condition keys that apply to every call.
pub(super) fn global_condition_keys(
    parts: &Parts,
    request_context: &RequestContext,
) -> ConditionContext {
    let now_ms = now_ms();
    let mut condition_keys = ConditionContext::default();
    if let Some(address) = request_context.client_ip {
        condition_keys.add("aws:SourceIp", address.to_canonical().to_string());
    }
    if let Some(region) = &request_context.region {
        condition_keys.add("aws:RequestedRegion", &**region);
    }
    condition_keys.add("aws:SecureTransport", request_context.is_tls.to_string());
    condition_keys.add("aws:CurrentTime", iso_date(now_ms));
    condition_keys.add("aws:EpochTime", (now_ms / 1000).to_string());
    for (condition_key, header) in [
        ("aws:UserAgent", header::USER_AGENT),
        ("aws:Referer", header::REFERER),
    ] {
        if let Some(value) = parts
            .headers
            .get(header)
            .and_then(|value| value.to_str().ok())
        {
            condition_keys.add(condition_key, value);
        }
    }
    condition_keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_end_at_first_gap_and_first_value_wins() {
        let pairs = [
            ("L.member.1", "a"),
            ("L.member.2", "b"),
            ("L.member.1", "c"),
            ("L.member.4", "d"),
            ("E", ""),
        ];
        let parameters: Parameters = pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into_iter()
            .collect();
        assert_eq!(parameters.get_list("L"), ["a", "b"]);
        assert_eq!(
            (
                parameters.get("E"),
                parameters.get_allowing_empty("E"),
                parameters.get_allowing_empty("F")
            ),
            (None, Some(""), None)
        );
    }
}
