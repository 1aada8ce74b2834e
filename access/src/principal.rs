//! Who asks.

use std::sync::Arc;

/// The service principal that writes server access logs.
pub const LOG_DELIVERY: &str = "logging.s3.amazonaws.com";

/// The one account of a cluster, the same in all, so that policies can be carried from one to another.
pub const ACCOUNT: &str = "000000000000";

/// What kind of principal it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrincipalKind {
    /// Who signed nothing.
    Anonymous,
    /// The cluster's administrator.
    Root,
    /// A user.
    User,
    /// Who assumed a role.
    AssumedRole,
    /// Who has a token of an identity provider, and asks for a role with it.
    Federated,
    /// For whom a user asked for credentials.
    FederatedUser,
    /// The cluster itself, acting as one of Amazon's services. Its name is in [`Principal::id`].
    Service,
}

/// Who asks, as policies name it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    /// What kind of principal it is.
    pub kind: PrincipalKind,
    /// `arn:aws:iam::ACCOUNT:user/alice`, or `arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION`; empty for nobody.
    pub arn: String,
    /// The role of a session, `arn:aws:iam::ACCOUNT:role/ROLE`.
    pub role: Option<String>,
    /// The user who requested the token of a federated user.
    pub issuer: Option<Arc<Principal>>,
    /// `aws:userid`: a user's unique id, or `ROLE-ID:SESSION`.
    pub id: String,
    /// `aws:username`, of users.
    pub name: Option<String>,
    /// How lists of grants and answers name it: the access key by which it owns buckets.
    pub canonical_id: Option<String>,
}

impl Principal {
    /// Who signed nothing.
    pub fn anonymous() -> Self {
        Self {
            kind: PrincipalKind::Anonymous,
            arn: String::new(),
            role: None,
            issuer: None,
            id: "anonymous".to_owned(),
            name: None,
            canonical_id: None,
        }
    }

    /// Who has a token of an identity provider: `arn:aws:iam::ACCOUNT:oidc-provider/HOST/PATH`, and the subject that it names.
    pub fn federated(provider: &str, subject: &str) -> Self {
        Self {
            kind: PrincipalKind::Federated,
            arn: provider.to_owned(),
            id: subject.to_owned(),
            ..Self::anonymous()
        }
    }

    /// The service that writes server access logs.
    pub fn log_delivery() -> Self {
        Self { kind: PrincipalKind::Service, id: LOG_DELIVERY.to_owned(), ..Self::anonymous() }
    }

    /// Whether it has credentials of this cluster.
    pub fn is_in_account(&self) -> bool {
        !matches!(self.kind, PrincipalKind::Anonymous | PrincipalKind::Federated | PrincipalKind::Service)
    }

    /// Whether its token is of an identity provider, which is named by its ARN or by its host and path.
    pub fn is_from_provider(&self, provider: &str) -> bool {
        let host = || self.arn.split_once(":oidc-provider/").map(|(_, host)| host);
        self.kind == PrincipalKind::Federated && (self.arn == provider || host() == Some(provider))
    }
}
