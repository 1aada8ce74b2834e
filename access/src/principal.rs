//! The principal that makes a request.

use std::sync::Arc;

/// The service principal that writes server access logs.
pub const LOG_DELIVERY: &str = "logging.s3.amazonaws.com";

/// The id of a cluster's single account. It is the same in all clusters, so that policies are
/// portable between them.
pub const ACCOUNT: &str = "000000000000";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrincipalKind {
    /// The sender of an unsigned request.
    Anonymous,
    /// The cluster's administrator.
    Root,
    User,
    /// A session of a role.
    AssumedRole,
    /// The holder of an identity provider's token, requesting to assume a role.
    Federated,
    /// A session that a user obtained with `GetFederationToken`.
    FederatedUser,
    /// The cluster itself, acting as one of Amazon's services. Its name is in [`Principal::id`].
    Service,
}

/// The requester, as policies identify it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    pub kind: PrincipalKind,
    /// `arn:aws:iam::ACCOUNT:user/alice` or `arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION`; empty
    /// if anonymous.
    pub arn: String,
    /// The role of a session, `arn:aws:iam::ACCOUNT:role/ROLE`.
    pub role: Option<String>,
    /// For a federated user, the user who requested its token.
    pub issuer: Option<Arc<Principal>>,
    /// `aws:userid`: a user's unique id, or `ROLE-ID:SESSION`.
    pub id: String,
    /// `aws:username`; set for users only.
    pub name: Option<String>,
    /// The id used in ACLs and responses: the access key under which the principal owns buckets.
    pub canonical_id: Option<String>,
}

impl Principal {
    /// Returns the principal of unsigned requests.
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

    /// Returns the principal of a web identity token. `provider` is
    /// `arn:aws:iam::ACCOUNT:oidc-provider/HOST/PATH`.
    pub fn federated(provider: &str, subject: &str) -> Self {
        Self {
            kind: PrincipalKind::Federated,
            arn: provider.to_owned(),
            id: subject.to_owned(),
            ..Self::anonymous()
        }
    }

    /// Returns the service principal that writes server access logs.
    pub fn log_delivery() -> Self {
        Self {
            kind: PrincipalKind::Service,
            id: LOG_DELIVERY.to_owned(),
            ..Self::anonymous()
        }
    }

    /// Whether the principal's credentials belong to this cluster.
    pub fn is_in_account(&self) -> bool {
        !matches!(
            self.kind,
            PrincipalKind::Anonymous | PrincipalKind::Federated | PrincipalKind::Service
        )
    }

    /// Whether the principal's token comes from `provider`, given as an ARN or as a host and path.
    pub fn is_from_provider(&self, provider: &str) -> bool {
        let host = || self.arn.split_once(":oidc-provider/").map(|(_, host)| host);
        self.kind == PrincipalKind::Federated && (self.arn == provider || host() == Some(provider))
    }
}
