//! Parsing and matching of the `Principal` and `NotPrincipal` elements.

use super::error::ParseError;
use super::json::Json;
use crate::{ACCOUNT_ID, Principal, PrincipalKind};

/// One entry of a `Principal` or `NotPrincipal` element.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PolicyPrincipal {
    /// `*`, which matches every requester.
    Wildcard,
    /// This cluster's account, which matches every principal in it. An `Allow` for the account
    /// grants nothing by itself. It leaves the decision to the requester's identity policies.
    Account,
    /// A user, role or role session, identified by ARN.
    Arn(Box<str>),
    /// A user or role whose ARN was resolved to its unique `id` when the policy was stored. Only
    /// the `id` is used for matching.
    BoundToId { arn: Box<str>, id: Box<str> },
    /// A user, identified by canonical id.
    CanonicalUser(Box<str>),
    /// An identity provider.
    Federated(Box<str>),
    /// One of Amazon's services.
    Service(Box<str>),
    /// Another account. It never matches, because a cluster is a single account.
    OtherAccount(Box<str>),
}

/// How a statement matches the requester, ordered from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PrincipalMatch {
    /// The statement names only the account. The requester's identity policies must also allow the
    /// request.
    Account,
    /// The statement names the identity behind the requester's session. For a role session, that is
    /// the role. For a federated user, it is the *issuer*: the user who called
    /// `GetFederationToken`. The permissions boundary and session policies still apply.
    RoleOrIssuer,
    /// The statement's principal is `*`.
    Wildcard,
    /// The statement names the requester itself.
    Direct,
}

impl PolicyPrincipal {
    /// Parses a `Principal` or `NotPrincipal` element.
    pub(super) fn parse(element: &Json) -> Result<Box<[Self]>, ParseError> {
        match element {
            Json::String(text) if text == "*" => Ok([Self::Wildcard].into()),
            Json::Object(names_by_type) if !names_by_type.is_empty() => {
                let mut entries = Vec::new();
                for (principal_type, names) in names_by_type {
                    let invalid_principal_error = || {
                        ParseError::new(format!("Invalid principal in policy: {principal_type:?}"))
                    };
                    for name in names
                        .as_strings()
                        .filter(|names| !names.is_empty())
                        .ok_or_else(invalid_principal_error)?
                    {
                        let message =
                            format!("Invalid principal in policy: {principal_type:?}:{name:?}");
                        entries.push(
                            Self::parse_entry(principal_type, name)
                                .ok_or(ParseError::new(message))?,
                        );
                    }
                }
                Ok(entries.into())
            }
            _ => Err(ParseError::new("Invalid principal in policy")),
        }
    }

    fn parse_entry(principal_type: &str, name: &str) -> Option<Self> {
        match principal_type {
            "AWS" if name == "*" => Some(Self::Wildcard),
            "AWS" if is_account_id(name) => Some(Self::from_account_id(name)),
            "AWS" => Self::from_arn(name),
            _ if name.is_empty() || name.contains('*') => None,
            "CanonicalUser" => Some(Self::CanonicalUser(name.into())),
            "Federated" => Some(Self::Federated(
                name.strip_suffix('/').unwrap_or(name).into(),
            )),
            "Service" => name.contains('.').then(|| Self::Service(name.into())),
            _ => None,
        }
    }

    fn from_account_id(account_id: &str) -> Self {
        if account_id == ACCOUNT_ID {
            Self::Account
        } else {
            Self::OtherAccount(account_id.into())
        }
    }

    fn from_arn(arn: &str) -> Option<Self> {
        let mut parts = arn.splitn(6, ':');
        let leading_parts = [(); 4].map(|()| parts.next());
        let account_id = parts.next()?;
        let resource = parts.next()?;
        let [
            Some("arn"),
            Some("aws" | "aws-cn" | "aws-us-gov"),
            Some(service),
            Some(""),
        ] = leading_parts
        else {
            return None;
        };
        let (resource_type, path_and_name) = resource.split_once('/').unwrap_or((resource, ""));
        let is_supported_type = match (service, resource_type) {
            ("iam", "root") => {
                return (resource == "root" && is_account_id(account_id))
                    .then(|| Self::from_account_id(account_id));
            }
            ("iam", "user" | "role") | ("sts", "federated-user") => !path_and_name.is_empty(),
            ("sts", "assumed-role") => {
                path_and_name
                    .split('/')
                    .filter(|part| !part.is_empty())
                    .count()
                    == 2
            }
            _ => false,
        };
        let is_exact_arn = is_account_id(account_id) && !resource.contains(['*', '?']);
        (is_supported_type && is_exact_arn).then(|| Self::Arn(arn.into()))
    }

    /// Returns how this entry matches `principal`, if it does.
    pub(super) fn match_principal(&self, principal: &Principal) -> Option<PrincipalMatch> {
        let direct_match_if = |is_match: bool| is_match.then_some(PrincipalMatch::Direct);
        let match_without_issuer = match self {
            Self::Wildcard => Some(PrincipalMatch::Wildcard),
            Self::Account => principal.is_in_account().then_some(PrincipalMatch::Account),
            Self::Arn(arn) if **arn == *principal.arn => Some(PrincipalMatch::Direct),
            Self::Arn(arn) => {
                (principal.role_arn.as_deref() == Some(arn)).then_some(PrincipalMatch::RoleOrIssuer)
            }
            Self::BoundToId { id, .. } => match principal.kind {
                PrincipalKind::AssumedRole if principal.id.split(':').next() == Some(id) => {
                    Some(PrincipalMatch::RoleOrIssuer)
                }
                PrincipalKind::AssumedRole | PrincipalKind::User => {
                    direct_match_if(**id == *principal.id)
                }
                _ => None,
            },
            // A federated user has its issuer's canonical id, but only so that its objects have an
            // owner. A statement that names this id therefore does not match the federated user
            // directly.
            Self::CanonicalUser(id) => direct_match_if(
                principal.issuer.is_none() && principal.canonical_id.as_deref() == Some(id),
            ),
            Self::Federated(provider) => direct_match_if(principal.is_from_provider(provider)),
            Self::Service(name) => {
                direct_match_if(principal.kind == PrincipalKind::Service && **name == *principal.id)
            }
            Self::OtherAccount(_) => None,
        };
        match_without_issuer.or_else(|| {
            self.match_principal(principal.issuer.as_deref()?)
                .map(|_| PrincipalMatch::RoleOrIssuer)
        })
    }
}

/// Returns the strongest match between `principal` and any of `entries`.
pub(super) fn strongest_match(
    entries: &[PolicyPrincipal],
    principal: &Principal,
) -> Option<PrincipalMatch> {
    entries
        .iter()
        .filter_map(|entry| entry.match_principal(principal))
        .max()
}

/// Whether a `NotPrincipal` list exempts `principal` from the statement.
///
/// Such lists usually name the account alongside the individual principals that they are meant to
/// exempt. An account entry therefore exempts the whole account only if the list names no
/// individual principal.
///
/// Naming a role or user does not exempt its sessions. The list must name the session itself.
pub(super) fn is_exempt(entries: &[PolicyPrincipal], principal: &Principal) -> bool {
    match strongest_match(entries, principal) {
        Some(PrincipalMatch::Direct | PrincipalMatch::Wildcard) => true,
        Some(PrincipalMatch::Account) => !entries.iter().any(|entry| {
            matches!(
                entry,
                PolicyPrincipal::Arn(_)
                    | PolicyPrincipal::BoundToId { .. }
                    | PolicyPrincipal::CanonicalUser(_)
            )
        }),
        Some(PrincipalMatch::RoleOrIssuer) | None => false,
    }
}

fn is_account_id(text: &str) -> bool {
    text.len() == ACCOUNT_ID.len() && text.bytes().all(|byte| byte.is_ascii_digit())
}
