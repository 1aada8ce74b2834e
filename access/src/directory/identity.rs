//! What decisions need to know of who asks: its policies, read once.

use super::documents::{Document as _, Rights, User};
use super::error::IamError;
use super::principals::session_arn;
use super::rights::Holder;
use super::{Directory, Entry};
use crate::session::SessionOf;
use crate::{ACCOUNT, Named, Policy, Principal, PrincipalKind, Session};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

/// Most sessions whose identities are kept. When there are more, all are made anew.
const SESSIONS_MAX: usize = 10_000;
/// In place of a policy that cannot be read: nobody knows what it denies.
const NOTHING: &str = r#"{"Version":"2012-10-17","Statement":{"Sid":"CannotBeRead","Effect":"Deny","Action":"*","Resource":"*"}}"#;

/// Allows nothing, and denies nothing.
const UNSAID: &str =
    r#"{"Version":"2012-10-17","Statement":{"Effect":"Deny","NotAction":"*","Resource":"*"}}"#;

/// What decisions need to know of who asks.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Who it is.
    pub principal: Principal,
    /// Its policies, with those of its groups.
    pub policies: Vec<Arc<Named>>,
    /// What those can allow at most.
    pub boundary: Option<Arc<Named>>,
    /// What a session can do at most.
    pub session: Vec<Arc<Named>>,
    /// The access key by which buckets name it as their owner. Users of IAM have none: their buckets are root's, as on Amazon's S3 they are the
    /// account's.
    pub owner: Option<String>,
}

impl Identity {
    fn new(principal: Principal) -> Self {
        let owner = principal.canonical_id.clone();
        Self { principal, policies: Vec::new(), boundary: None, session: Vec::new(), owner }
    }

    /// That of the administrator, by this access key.
    pub(super) fn root(access_key: &str) -> Self {
        Self::new(Principal {
            kind: PrincipalKind::Root,
            arn: format!("arn:aws:iam::{ACCOUNT}:root"),
            role: None,
            issuer: None,
            id: access_key.to_owned(),
            name: None,
            canonical_id: Some(access_key.to_owned()),
        })
    }

    fn user(user: &User) -> Self {
        Self::new(Principal {
            kind: PrincipalKind::User,
            arn: user.arn(),
            role: None,
            issuer: None,
            id: user.entity.id.clone(),
            name: Some(user.entity.name.clone()),
            canonical_id: user.owner.clone(),
        })
    }
}

/// Identities of sessions, as long as the directory is in use.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<HashMap<String, (Session, Arc<Identity>)>>);

impl Sessions {
    pub(super) fn of(
        &self,
        session: &Session,
        identity: impl FnOnce() -> Option<Identity>,
    ) -> Option<Arc<Identity>> {
        let known = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((same, identity)) = known().get(&session.access_key)
            && same == session
        {
            return Some(identity.clone());
        }
        let identity = Arc::new(identity()?);
        let mut known = known();
        if known.len() >= SESSIONS_MAX {
            known.clear();
        }
        known.insert(session.access_key.clone(), (session.clone(), identity.clone()));
        Some(identity)
    }
}

/// A policy as decisions know it; one that denies everything where it cannot be read.
fn named(name: String, text: &str) -> Option<Arc<Named>> {
    let policy = Policy::of_identity(text).or_else(|_| Policy::of_identity(NOTHING)).ok()?;
    Some(Arc::new(Named { name, policy }))
}

impl Directory {
    /// Who a user or somebody in a role is, with its policies. Groups are nobody.
    pub fn identity(&self, holder: Holder<'_>) -> Result<Arc<Identity>, IamError> {
        let found = match holder {
            Holder::User(name) => {
                self.user(name)?;
                self.identity_of(&name.to_ascii_lowercase())
            }
            Holder::Role(name) => {
                let id = &self.role(name)?.entity.id;
                self.role_identity(name, id, "session").map(Arc::new)
            }
            Holder::Group(name) => {
                self.group(name)?;
                None
            }
        };
        found.ok_or_else(|| IamError::InvalidInput("Its policies cannot be read.".to_owned()))
    }

    /// Who a user is, by its name in lower case.
    pub(super) fn identity_of(&self, user: &str) -> Option<Arc<Identity>> {
        let entry = self.users.get(user)?;
        entry.compiled.get_or_init(&self.generation, || self.user_identity(&entry.document).map(Arc::new))
    }

    fn user_identity(&self, user: &User) -> Option<Identity> {
        let mut policies = self.read_rights(&user.rights, &format!("user {}", user.entity.name))?;
        for group in &user.groups {
            let Entry { document, compiled } = self.groups.get(group)?;
            let name = format!("group {}", document.entity.name);
            let read = || self.read_rights(&document.rights, &name);
            policies.extend(compiled.get_or_init(&self.generation, read)?);
        }
        let boundary = self.read_boundary(user.boundary.as_deref())?;
        Some(Identity { policies, boundary, ..Identity::user(user) })
    }

    /// What people wrote on a user, or on the role that somebody is in. A federated user inherits its issuer's tags.
    pub fn tags_of(&self, principal: &Principal) -> Option<&BTreeMap<String, String>> {
        let principal = principal.issuer.as_deref().unwrap_or(principal);
        let role = principal.role.as_ref().and_then(|arn| arn.rsplit('/').next());
        let entity = match (role, &principal.name) {
            (Some(role), _) => &self.role(role).ok()?.entity,
            (None, Some(user)) => &self.user(user).ok()?.entity,
            (None, None) => return None,
        };
        Some(&entity.tags)
    }

    /// Who a session is; `None` when its user, role or a part of its policies is not there any more.
    pub(super) fn session_identity(&self, session: &Session) -> Option<Identity> {
        let of = match &session.of {
            SessionOf::User { access_key, .. } => (*self.of_key(access_key)?).clone(),
            SessionOf::Role { role, id, name } => self.role_identity(role, id, name)?,
            SessionOf::Federated { access_key, name, .. } => self.federated(access_key, name)?,
        };
        let limits = session.policies.iter().map(|text| named("the session".to_owned(), text));
        let mut limits: Vec<Arc<Named>> = limits.collect::<Option<_>>()?;
        if limits.is_empty() && matches!(session.of, SessionOf::Federated { .. }) {
            limits.push(named("the session, which has no policy,".to_owned(), UNSAID)?);
        }
        Some(Identity { session: limits, ..of })
    }

    /// A federated user, with the policies and buckets of its issuer.
    fn federated(&self, access_key: &str, name: &str) -> Option<Identity> {
        let issuer = (*self.of_key(access_key)?).clone();
        let principal = Principal {
            kind: PrincipalKind::FederatedUser,
            arn: format!("arn:aws:sts::{ACCOUNT}:federated-user/{name}"),
            role: None,
            id: format!("{ACCOUNT}:{name}"),
            name: None,
            canonical_id: issuer.principal.canonical_id.clone(),
            issuer: Some(Arc::new(issuer.principal.clone())),
        };
        Some(Identity { principal, ..issuer })
    }

    fn role_identity(&self, role: &str, id: &str, session: &str) -> Option<Identity> {
        let Entry { document, compiled } = self.roles.get(&role.to_ascii_lowercase())?;
        // One that was made again is another.
        if document.entity.id != id {
            return None;
        }
        let read = || {
            let principal = Principal {
                kind: PrincipalKind::AssumedRole,
                arn: String::new(),
                role: Some(document.arn()),
                issuer: None,
                id: String::new(),
                name: None,
                canonical_id: None,
            };
            let policies = self.read_rights(&document.rights, &format!("role {}", document.entity.name))?;
            let boundary = self.read_boundary(document.boundary.as_deref())?;
            Some(Arc::new(Identity { policies, boundary, ..Identity::new(principal) }))
        };
        let mut identity = Arc::unwrap_or_clone(compiled.get_or_init(&self.generation, read)?);
        identity.principal.arn = session_arn(document, session);
        identity.principal.id = format!("{id}:{session}");
        Some(identity)
    }

    fn read_rights(&self, rights: &Rights, holder: &str) -> Option<Vec<Arc<Named>>> {
        let inline =
            rights.inline.iter().map(|(name, text)| named(format!("policy {name} of the {holder}"), text));
        let attached = rights.attached.iter().map(|arn| self.read_managed(arn));
        inline.chain(attached).collect()
    }

    /// None, or what it says; `None` when that cannot be known.
    #[expect(clippy::option_option, reason = "nothing that limits, or nothing that can be read")]
    fn read_boundary(&self, arn: Option<&str>) -> Option<Option<Arc<Named>>> {
        match arn {
            Some(arn) => self.read_managed(arn).map(Some),
            None => Some(None),
        }
    }

    fn read_managed(&self, arn: &str) -> Option<Arc<Named>> {
        let Entry { document, compiled } = self.policy_entry(arn)?;
        compiled.get_or_init(&self.generation, || {
            named(format!("policy {}", document.entity.name), document.text())
        })
    }
}
