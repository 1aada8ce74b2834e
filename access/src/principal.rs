//! The principal that makes a request.

use std::sync::Arc;

/// The service principal that writes server access logs.
pub const LOG_DELIVERY_SERVICE: &str = "logging.s3.amazonaws.com";

/// The id of a cluster's only account. All clusters use the same id, so that policies are portable
/// between clusters.
pub const ACCOUNT_ID: &str = "000000000000";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrincipalKind {
    /// The sender of an unsigned request.
    Anonymous,
    /// The cluster's administrator.
    Root,
    User,
    /// A session of a role.
    AssumedRole,
    /// A requester that presents an identity provider's token in order to assume a role.
    WebIdentity,
    /// A session that a user obtained with `GetFederationToken`. Despite the name, no identity
    /// provider is involved.
    FederatedUser,
    /// The cluster itself, acting as an AWS service. [`Principal::id`] holds the service's name.
    Service,
}

/// The attributes by which policies identify a requester.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    pub kind: PrincipalKind,
    /// The principal's ARN, such as `arn:aws:iam::ACCOUNT:user/alice` or
    /// `arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION`. For a web identity, this is the
    /// identity provider's ARN. Empty for anonymous requesters and for services.
    pub arn: String,
    /// For a role session, the role's ARN: `arn:aws:iam::ACCOUNT:role/ROLE`.
    pub role_arn: Option<String>,
    /// For a federated user, the user who created the session with `GetFederationToken`.
    pub issuer: Option<Arc<Principal>>,
    /// The value of `aws:userid`: a user's unique id, or `ROLE-ID:SESSION` for a role session.
    pub id: String,
    /// The value of `aws:username`. Only users have one.
    pub user_name: Option<String>,
    /// The S3 canonical user id, which identifies the principal in ACLs and as the owner of its
    /// buckets. In tenfour, this is an access key id.
    pub canonical_id: Option<String>,
}

impl Principal {
    /// Returns the principal of unsigned requests.
    pub fn anonymous() -> Self {
        Self {
            kind: PrincipalKind::Anonymous,
            arn: String::new(),
            role_arn: None,
            issuer: None,
            id: "anonymous".to_owned(),
            user_name: None,
            canonical_id: None,
        }
    }

    /// Returns the principal of a web identity token. `provider_arn` has the form
    /// `arn:aws:iam::ACCOUNT:oidc-provider/HOST/PATH`.
    pub fn web_identity(provider_arn: &str, subject: &str) -> Self {
        Self {
            kind: PrincipalKind::WebIdentity,
            arn: provider_arn.to_owned(),
            id: subject.to_owned(),
            ..Self::anonymous()
        }
    }

    /// Returns the service principal that writes server access logs.
    pub fn log_delivery() -> Self {
        Self {
            kind: PrincipalKind::Service,
            id: LOG_DELIVERY_SERVICE.to_owned(),
            ..Self::anonymous()
        }
    }

    /// Whether the principal belongs to this cluster's account: root, a user, or a session of a
    /// user or role.
    pub fn is_in_account(&self) -> bool {
        !matches!(
            self.kind,
            PrincipalKind::Anonymous | PrincipalKind::WebIdentity | PrincipalKind::Service
        )
    }

    /// Whether the principal is a web identity from the identity provider `provider`. The provider
    /// is given as an ARN, or as a host and path.
    pub fn is_from_provider(&self, provider: &str) -> bool {
        let host_and_path = || {
            self.arn
                .split_once(":oidc-provider/")
                .map(|(_, suffix)| suffix)
        };
        self.kind == PrincipalKind::WebIdentity
            && (self.arn == provider || host_and_path() == Some(provider))
    }
}
