//! The principals that a statement names.

use super::error::ParseError;
use super::json::Json;
use crate::{ACCOUNT, Principal, PrincipalKind};

/// One principal of a statement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PolicyPrincipal {
    /// `*`
    Wildcard,
    /// Everybody who has credentials of this cluster: it leaves it to their own policies what they may do.
    Account,
    /// A user, a role or the session of one, by its ARN.
    Arn(Box<str>),
    /// The same, by the unique id that the ARN stood for when the policy was stored.
    Bound { arn: Box<str>, id: Box<str> },
    /// An owner of buckets.
    Canonical(Box<str>),
    /// An identity provider.
    Federated(Box<str>),
    /// One of Amazon's services.
    Service(Box<str>),
    /// Matches nobody: a cluster is a single account.
    OtherAccount(Box<str>),
}

/// How a statement names who asks. What is further down counts for more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PrincipalMatch {
    /// By its account alone: its own policies have to allow it too.
    Account,
    /// By the role or user that its session comes from: limited by boundary and session.
    Role,
    /// By `*`.
    Wildcard,
    /// Itself.
    Direct,
}

impl PolicyPrincipal {
    /// The element `Principal` or `NotPrincipal`.
    pub(super) fn parse(element: &Json) -> Result<Box<[Self]>, ParseError> {
        match element {
            Json::String(text) if text == "*" => Ok([Self::Wildcard].into()),
            Json::Object(kinds) if !kinds.is_empty() => {
                let mut all = Vec::new();
                for (kind, names) in kinds {
                    let invalid = || ParseError::new(format!("Invalid principal in policy: {kind:?}"));
                    for name in names.as_strings().filter(|names| !names.is_empty()).ok_or_else(invalid)? {
                        let text = format!("Invalid principal in policy: {kind:?}:{name:?}");
                        all.push(Self::parse_one(kind, name).ok_or(ParseError::new(text))?);
                    }
                }
                Ok(all.into())
            }
            _ => Err(ParseError::new("Invalid principal in policy")),
        }
    }

    fn parse_one(kind: &str, name: &str) -> Option<Self> {
        match kind {
            "AWS" if name == "*" => Some(Self::Wildcard),
            "AWS" if is_account(name) => Some(Self::from_account(name)),
            "AWS" => Self::from_arn(name),
            _ if name.is_empty() || name.contains('*') => None,
            "CanonicalUser" => Some(Self::Canonical(name.into())),
            "Federated" => Some(Self::Federated(name.strip_suffix('/').unwrap_or(name).into())),
            "Service" => name.contains('.').then(|| Self::Service(name.into())),
            _ => None,
        }
    }

    fn from_account(account: &str) -> Self {
        if account == ACCOUNT { Self::Account } else { Self::OtherAccount(account.into()) }
    }

    fn from_arn(arn: &str) -> Option<Self> {
        let mut parts = arn.splitn(6, ':');
        let head = [(); 4].map(|()| parts.next());
        let (account, name) = (parts.next()?, parts.next()?);
        let [Some("arn"), Some("aws" | "aws-cn" | "aws-us-gov"), Some(service), Some("")] = head else {
            return None;
        };
        let (kind, path) = name.split_once('/').unwrap_or((name, ""));
        let is_known = match (service, kind) {
            ("iam", "root") => {
                return (name == "root" && is_account(account)).then(|| Self::from_account(account));
            }
            ("iam", "user" | "role") | ("sts", "federated-user") => !path.is_empty(),
            ("sts", "assumed-role") => path.split('/').filter(|part| !part.is_empty()).count() == 2,
            _ => false,
        };
        let is_fixed = is_account(account) && !name.contains(['*', '?']);
        (is_known && is_fixed).then(|| Self::Arn(arn.into()))
    }

    /// How it names somebody, if it does.
    pub(super) fn matches(&self, principal: &Principal) -> Option<PrincipalMatch> {
        let directly = |matches: bool| matches.then_some(PrincipalMatch::Direct);
        let named = match self {
            Self::Wildcard => Some(PrincipalMatch::Wildcard),
            Self::Account => principal.is_in_account().then_some(PrincipalMatch::Account),
            Self::Arn(arn) if **arn == *principal.arn => Some(PrincipalMatch::Direct),
            Self::Arn(arn) => (principal.role.as_deref() == Some(arn)).then_some(PrincipalMatch::Role),
            Self::Bound { id, .. } => match principal.kind {
                PrincipalKind::AssumedRole if principal.id.split(':').next() == Some(id) => {
                    Some(PrincipalMatch::Role)
                }
                PrincipalKind::AssumedRole | PrincipalKind::User => directly(**id == *principal.id),
                _ => None,
            },
            // A federated user carries its issuer's canonical id, to own what it writes. That does not name the session.
            Self::Canonical(id) => {
                directly(principal.issuer.is_none() && principal.canonical_id.as_deref() == Some(id))
            }
            Self::Federated(provider) => directly(principal.is_from_provider(provider)),
            Self::Service(name) => {
                directly(principal.kind == PrincipalKind::Service && **name == *principal.id)
            }
            Self::OtherAccount(_) => None,
        };
        named.or_else(|| self.matches(principal.issuer.as_deref()?).map(|_| PrincipalMatch::Role))
    }
}

/// The strongest way in which a statement's principals name somebody.
pub(super) fn strongest_match(all: &[PolicyPrincipal], principal: &Principal) -> Option<PrincipalMatch> {
    all.iter().filter_map(|entry| entry.matches(principal)).max()
}

/// Whether `NotPrincipal` leaves somebody out. The account stands there beside those whom it is about, so it leaves out everybody only where
/// none of them is named. Nor is a session left out with its role or its user: it has to be named itself.
pub(super) fn is_exempt(all: &[PolicyPrincipal], principal: &Principal) -> bool {
    match strongest_match(all, principal) {
        Some(PrincipalMatch::Direct | PrincipalMatch::Wildcard) => true,
        Some(PrincipalMatch::Account) => !all.iter().any(|entry| {
            matches!(
                entry,
                PolicyPrincipal::Arn(_) | PolicyPrincipal::Bound { .. } | PolicyPrincipal::Canonical(_)
            )
        }),
        Some(PrincipalMatch::Role) | None => false,
    }
}

fn is_account(text: &str) -> bool {
    text.len() == ACCOUNT.len() && text.bytes().all(|byte| byte.is_ascii_digit())
}
