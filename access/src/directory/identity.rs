//! Resolves a requester to its *identity*, which consists of its principal and the policies that
//! apply to it. Policies are parsed (*compiled*) on first use, and the result is cached.
//!
//! A *session* is a set of temporary credentials issued by STS.

use super::documents::{Document as _, PolicySet, User};
use super::error::IamError;
use super::permissions::PolicyHolder;
use super::principals::session_arn;
use super::{Directory, DocumentEntry};
use crate::session::SessionSubject;
use crate::{ACCOUNT_ID, NamedPolicy, Policy, Principal, PrincipalKind, Session};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum number of cached session identities. The cache is cleared when it is full.
const CACHED_SESSIONS_MAX: usize = 10_000;
/// Used in place of a policy that cannot be parsed. It denies everything, because the unparsable
/// policy may contain deny statements.
const DENY_ALL_POLICY: &str = r#"{"Version":"2012-10-17","Statement":{"Sid":"CannotBeRead","Effect":"Deny","Action":"*","Resource":"*"}}"#;

/// A policy that matches no action, and so neither allows nor denies anything. It becomes a
/// federated user's session policy if the `GetFederationToken` request specified none.
const NO_OP_POLICY: &str =
    r#"{"Version":"2012-10-17","Statement":{"Effect":"Deny","NotAction":"*","Resource":"*"}}"#;

/// A requester's principal and policies, as needed for authorization.
#[derive(Clone, Debug)]
pub struct Identity {
    pub principal: Principal,
    /// The identity policies, including those of the user's groups.
    pub identity_policies: Vec<Arc<NamedPolicy>>,
    pub permissions_boundary: Option<Arc<NamedPolicy>>,
    pub session_policies: Vec<Arc<NamedPolicy>>,
    /// The access key id that is recorded as the owner of this identity's buckets. `None` for roles
    /// and for users created through the IAM API. Their buckets belong to root, the equivalent of
    /// the AWS account.
    pub canonical_id: Option<String>,
}

impl Identity {
    fn new(principal: Principal) -> Self {
        let canonical_id = principal.canonical_id.clone();
        Self {
            principal,
            identity_policies: Vec::new(),
            permissions_boundary: None,
            session_policies: Vec::new(),
            canonical_id,
        }
    }

    /// Returns the root identity for this access key.
    pub(super) fn root(access_key: &str) -> Self {
        Self::new(Principal {
            kind: PrincipalKind::Root,
            arn: format!("arn:aws:iam::{ACCOUNT_ID}:root"),
            role_arn: None,
            issuer: None,
            id: access_key.to_owned(),
            user_name: None,
            canonical_id: Some(access_key.to_owned()),
        })
    }

    fn for_user(user: &User) -> Self {
        Self::new(Principal {
            kind: PrincipalKind::User,
            arn: user.arn(),
            role_arn: None,
            issuer: None,
            id: user.entity.id.clone(),
            user_name: Some(user.entity.name.clone()),
            canonical_id: user.owner.clone(),
        })
    }
}

/// Caches the identities of STS sessions, keyed by the session's access key. Each `Directory`
/// snapshot has its own cache, so a change to the IAM data takes effect at once.
#[derive(Debug, Default)]
pub(super) struct SessionCache(Mutex<HashMap<String, (Session, Arc<Identity>)>>);

impl SessionCache {
    pub(super) fn get_or_insert_with(
        &self,
        session: &Session,
        build_identity: impl FnOnce() -> Option<Identity>,
    ) -> Option<Arc<Identity>> {
        let lock_cache = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_session, identity)) = lock_cache().get(&session.access_key)
            && cached_session == session
        {
            return Some(identity.clone());
        }
        let identity = Arc::new(build_identity()?);
        let mut cache = lock_cache();
        if cache.len() >= CACHED_SESSIONS_MAX {
            cache.clear();
        }
        cache.insert(
            session.access_key.clone(),
            (session.clone(), identity.clone()),
        );
        Some(identity)
    }
}

/// Parses an identity policy. If `policy_text` is invalid, substitutes `DENY_ALL_POLICY` under the
/// same name. Returns `None` only if `DENY_ALL_POLICY` itself fails to parse.
fn compile_identity_policy(name: String, policy_text: &str) -> Option<Arc<NamedPolicy>> {
    let policy = Policy::parse_identity(policy_text)
        .or_else(|_| Policy::parse_identity(DENY_ALL_POLICY))
        .ok()?;
    Some(Arc::new(NamedPolicy { name, policy }))
}

impl Directory {
    /// Returns the identity of a user or role. For a role, this is the identity that a session of
    /// the role would have. Fails for groups, which are not principals.
    pub fn identity_for_holder(&self, holder: PolicyHolder<'_>) -> Result<Arc<Identity>, IamError> {
        let identity = match holder {
            PolicyHolder::User(name) => {
                self.user(name)?;
                self.identity_for_user_name(&name.to_ascii_lowercase())
            }
            PolicyHolder::Role(name) => {
                let role_id = &self.role(name)?.entity.id;
                self.role_session_identity(name, role_id, "session")
                    .map(Arc::new)
            }
            PolicyHolder::Group(name) => {
                self.group(name)?;
                return Err(IamError::InvalidInput(
                    "A group is not a principal. Specify a user or a role.".to_owned(),
                ));
            }
        };
        identity.ok_or_else(|| {
            IamError::InvalidInput("The entity's policies cannot be parsed.".to_owned())
        })
    }

    /// Returns the identity of a user, or `None` if the user does not exist or its policies cannot
    /// be resolved.
    pub(super) fn identity_for_user_name(
        &self,
        lowercase_user_name: &str,
    ) -> Option<Arc<Identity>> {
        let entry = self.users.get(lowercase_user_name)?;
        entry.compiled.get_or_init(&self.snapshot_token, || {
            self.build_user_identity(&entry.document).map(Arc::new)
        })
    }

    fn build_user_identity(&self, user: &User) -> Option<Identity> {
        let mut identity_policies =
            self.compile_policies(&user.rights, &format!("user {}", user.entity.name))?;
        for group_name in &user.groups {
            let DocumentEntry { document, compiled } = self.groups.get(group_name)?;
            let holder_label = format!("group {}", document.entity.name);
            let compile = || self.compile_policies(&document.rights, &holder_label);
            identity_policies.extend(compiled.get_or_init(&self.snapshot_token, compile)?);
        }
        let permissions_boundary = self.compile_boundary(user.boundary.as_deref())?;
        Some(Identity {
            identity_policies,
            permissions_boundary,
            ..Identity::for_user(user)
        })
    }

    /// Returns the tags of a user or of an assumed role. A federated user inherits the tags of the
    /// user who requested its token.
    pub fn principal_tags(&self, principal: &Principal) -> Option<&BTreeMap<String, String>> {
        let principal = principal.issuer.as_deref().unwrap_or(principal);
        let role_name = principal
            .role_arn
            .as_ref()
            .and_then(|arn| arn.rsplit('/').next());
        let entity = match (role_name, &principal.user_name) {
            (Some(role_name), _) => &self.role(role_name).ok()?.entity,
            (None, Some(user_name)) => &self.user(user_name).ok()?.entity,
            (None, None) => return None,
        };
        Some(&entity.tags)
    }

    /// Builds the identity of a session. Returns `None` if the session's user or role no longer
    /// exists, or if a managed policy attached to that user or role no longer exists.
    pub(super) fn build_session_identity(&self, session: &Session) -> Option<Identity> {
        let subject_identity = match &session.subject {
            SessionSubject::User { access_key, .. } => {
                (*self.identity_for_key(access_key)?).clone()
            }
            SessionSubject::Role { role, id, name } => {
                self.role_session_identity(role, id, name)?
            }
            SessionSubject::Federated {
                access_key, name, ..
            } => self.federated_identity(access_key, name)?,
        };
        let session_policies = session
            .policies
            .iter()
            .map(|text| compile_identity_policy("the session".to_owned(), text));
        let mut session_policies: Vec<Arc<NamedPolicy>> =
            session_policies.collect::<Option<_>>()?;
        if session_policies.is_empty()
            && matches!(session.subject, SessionSubject::Federated { .. })
        {
            session_policies.push(compile_identity_policy(
                "the session, which has no policy,".to_owned(),
                NO_OP_POLICY,
            )?);
        }
        Some(Identity {
            session_policies,
            ..subject_identity
        })
    }

    /// Returns the identity of a federated user. It inherits the policies and bucket ownership of
    /// its issuer, which is the user who requested the token.
    fn federated_identity(
        &self,
        issuer_access_key: &str,
        federated_user_name: &str,
    ) -> Option<Identity> {
        let issuer_identity = (*self.identity_for_key(issuer_access_key)?).clone();
        let principal = Principal {
            kind: PrincipalKind::FederatedUser,
            arn: format!("arn:aws:sts::{ACCOUNT_ID}:federated-user/{federated_user_name}"),
            role_arn: None,
            id: format!("{ACCOUNT_ID}:{federated_user_name}"),
            user_name: None,
            canonical_id: issuer_identity.principal.canonical_id.clone(),
            issuer: Some(Arc::new(issuer_identity.principal.clone())),
        };
        Some(Identity {
            principal,
            ..issuer_identity
        })
    }

    fn role_session_identity(
        &self,
        role_name: &str,
        role_id: &str,
        session_name: &str,
    ) -> Option<Identity> {
        let DocumentEntry { document, compiled } =
            self.roles.get(&role_name.to_ascii_lowercase())?;
        // A role recreated with the same name is a different role.
        if document.entity.id != role_id {
            return None;
        }
        let compile_role_identity = || {
            let principal = Principal {
                kind: PrincipalKind::AssumedRole,
                arn: String::new(),
                role_arn: Some(document.arn()),
                issuer: None,
                id: String::new(),
                user_name: None,
                canonical_id: None,
            };
            let identity_policies =
                self.compile_policies(&document.rights, &format!("role {}", document.entity.name))?;
            let permissions_boundary = self.compile_boundary(document.boundary.as_deref())?;
            Some(Arc::new(Identity {
                identity_policies,
                permissions_boundary,
                ..Identity::new(principal)
            }))
        };
        let mut identity = Arc::unwrap_or_clone(
            compiled.get_or_init(&self.snapshot_token, compile_role_identity)?,
        );
        identity.principal.arn = session_arn(document, session_name);
        identity.principal.id = format!("{role_id}:{session_name}");
        Some(identity)
    }

    fn compile_policies(
        &self,
        policy_set: &PolicySet,
        holder_label: &str,
    ) -> Option<Vec<Arc<NamedPolicy>>> {
        let inline_policies = policy_set.inline.iter().map(|(name, text)| {
            compile_identity_policy(format!("policy {name} of the {holder_label}"), text)
        });
        let attached_policies = policy_set
            .attached
            .iter()
            .map(|arn| self.compile_managed_policy(arn));
        inline_policies.chain(attached_policies).collect()
    }

    /// Returns `Some(None)` if there is no permissions boundary, and `None` if the boundary policy
    /// cannot be resolved.
    #[expect(
        clippy::option_option,
        reason = "distinguishes an absent boundary from one that cannot be resolved"
    )]
    fn compile_boundary(&self, boundary_arn: Option<&str>) -> Option<Option<Arc<NamedPolicy>>> {
        match boundary_arn {
            Some(boundary_arn) => self.compile_managed_policy(boundary_arn).map(Some),
            None => Some(None),
        }
    }

    fn compile_managed_policy(&self, policy_arn: &str) -> Option<Arc<NamedPolicy>> {
        let DocumentEntry { document, compiled } = self.policy_entry(policy_arn)?;
        compiled.get_or_init(&self.snapshot_token, || {
            compile_identity_policy(
                format!("policy {}", document.entity.name),
                document.default_version_text(),
            )
        })
    }
}
