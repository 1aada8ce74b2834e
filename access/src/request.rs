//! The request that policies are evaluated against.

use crate::{ACCOUNT_ID, ConditionContext, Principal, PrincipalKind};

#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub principal: &'a Principal,
    /// The action, such as `s3:GetObject`.
    pub action: &'a str,
    /// The resource's ARN, such as `arn:aws:s3:::bucket/key`. It is `*` if the action has no
    /// specific resource.
    pub resource: &'a str,
    /// The request's condition keys and their values.
    pub context: &'a ConditionContext,
}

/// The values of a condition key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConditionValues<'a> {
    One(&'a str),
    Many(&'a [String]),
}

impl<'a> ConditionValues<'a> {
    /// Returns the value if there is exactly one.
    pub fn single(self) -> Option<&'a str> {
        match self {
            Self::One(value) => Some(value),
            Self::Many([value]) => Some(value),
            Self::Many(_) => None,
        }
    }

    pub fn iter(self) -> impl Iterator<Item = &'a str> {
        let (single_value, value_list) = match self {
            Self::One(value) => (Some(value), &[][..]),
            Self::Many(values) => (None, values),
        };
        single_value
            .into_iter()
            .chain(value_list.iter().map(String::as_str))
    }
}

impl<'a> Request<'a> {
    /// Returns the values of the condition key `key`, which must be in lower case. Keys that
    /// describe the principal are derived from `principal` and never read from `context`, so they
    /// cannot be spoofed.
    pub fn condition_values(&self, key: &str) -> Option<ConditionValues<'a>> {
        let Some(global_key_name) = key.strip_prefix("aws:") else {
            return self
                .context
                .get_by_lowercase_key(key)
                .map(ConditionValues::Many);
        };
        let principal = self.principal;
        let is_service = principal.kind == PrincipalKind::Service;
        let is_anonymous = principal.kind == PrincipalKind::Anonymous;
        let value = match global_key_name {
            "username" => principal.user_name.as_deref(),
            "userid" => Some(principal.id.as_str()),
            "principalarn" => principal
                .role_arn
                .as_deref()
                .or(Some(principal.arn.as_str()))
                .filter(|arn| !arn.is_empty()),
            "principalaccount" if is_anonymous => Some("anonymous"),
            "principalaccount" => principal.is_in_account().then_some(ACCOUNT_ID),
            "principalisawsservice" => {
                (!is_anonymous).then_some(if is_service { "true" } else { "false" })
            }
            "principalservicename" | "principalservicenameslist" => {
                is_service.then_some(principal.id.as_str())
            }
            // True for KMS actions, to match AWS, where S3 calls KMS on the principal's behalf.
            "viaawsservice" => Some(if self.action.starts_with("kms:") {
                "true"
            } else {
                "false"
            }),
            "viaawsmcpservice" => Some("false"),
            "resourceaccount" => Some(ACCOUNT_ID),
            "principaltype" => Some(match principal.kind {
                PrincipalKind::Anonymous => "Anonymous",
                PrincipalKind::Root => "Account",
                PrincipalKind::User => "User",
                PrincipalKind::Service => "Service",
                PrincipalKind::AssumedRole => "AssumedRole",
                PrincipalKind::WebIdentity | PrincipalKind::FederatedUser => "FederatedUser",
            }),
            _ => {
                return self
                    .context
                    .get_by_lowercase_key(key)
                    .map(ConditionValues::Many);
            }
        };
        value.map(ConditionValues::One)
    }
}
