//! Tests of IAM directory operations against a mock store.

use super::*;
use crate::session::SessionSubject;
use crate::{ApplicablePolicies, ConditionContext, PrincipalKind, Request, authorize_request};
use std::collections::{BTreeMap, BTreeSet};

const READ_POLICY: &str = r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Action":"s3:GetObject","Resource":"*"}}"#;
const DENY_POLICY: &str = r#"{"Version":"2012-10-17","Statement":{"Effect":"Deny","Action":"s3:GetObject","Resource":"*"}}"#;
const TRUST_POLICY: &str = r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Principal":"*","Action":"sts:AssumeRole"}}"#;

/// Mocks the metadata service's storage of access keys and IAM documents.
#[derive(Default)]
struct MockStore {
    /// Display name and enabled flag, by access key.
    keys: BTreeMap<String, (String, bool)>,
    documents: BTreeMap<String, String>,
    last_unique_id: u32,
}

impl MockStore {
    fn with_keys(keys: &[(&str, &str)]) -> Self {
        let keys = keys.iter().map(|(access_key, display_name)| {
            ((*access_key).to_owned(), ((*display_name).to_owned(), true))
        });
        Self {
            keys: keys.collect(),
            ..Self::default()
        }
    }

    fn load_directory(&self) -> Directory {
        let credentials = self
            .keys
            .iter()
            .map(|(access_key, (display_name, is_enabled))| Credential {
                access_key,
                display_name,
                is_enabled: *is_enabled,
                is_root: access_key == "root",
            });
        Directory::load(credentials, &self.documents)
    }

    fn next_creation_info(&mut self) -> CreationInfo {
        self.last_unique_id += 1;
        CreationInfo {
            now_s: 7,
            unique_id: format!("{:017}", self.last_unique_id),
        }
    }

    fn apply_changes(&mut self, changes: DirectoryChanges) {
        for (document_key, text) in changes.documents {
            match text {
                Some(text) => drop(self.documents.insert(document_key, text)),
                None => drop(self.documents.remove(&document_key)),
            }
        }
        for (access_key, change) in changes.access_keys {
            match change {
                AccessKeyChange::Create(display_name) => {
                    drop(self.keys.insert(access_key, (display_name, true)));
                }
                AccessKeyChange::Remove => drop(self.keys.remove(&access_key)),
                AccessKeyChange::Retire => self.keys.get_mut(&access_key).unwrap().1 = false,
                AccessKeyChange::SetEnabled(is_enabled) => {
                    self.keys.get_mut(&access_key).unwrap().1 = is_enabled;
                }
                AccessKeyChange::RenameUser(display_name) => {
                    self.keys.get_mut(&access_key).unwrap().0 = display_name;
                }
            }
        }
    }

    fn compute_and_apply(
        &mut self,
        build_changes: impl FnOnce(&Directory) -> Result<DirectoryChanges, IamError>,
    ) {
        let changes = build_changes(&self.load_directory()).unwrap();
        self.apply_changes(changes);
    }

    fn create_user(&mut self, name: &str, access_key: &str) {
        let creation = self.next_creation_info();
        let spec = EntitySpec {
            name,
            ..EntitySpec::default()
        };
        self.compute_and_apply(|directory| Ok(directory.create_user(spec, None, &creation)?.0));
        self.compute_and_apply(|directory| directory.create_key(name, access_key, &creation));
    }

    fn key_may_read(&self, access_key: &str) -> bool {
        let Some(identity) = self.load_directory().identity_for_key(access_key) else {
            return false;
        };
        identity_may_read(&identity)
    }
}

fn identity_may_read(identity: &Identity) -> bool {
    let Identity {
        identity_policies,
        permissions_boundary,
        session_policies,
        principal,
        ..
    } = identity;
    let applicable_policies = ApplicablePolicies {
        identity_policies,
        permissions_boundary: permissions_boundary.as_deref(),
        session_policies,
        ..ApplicablePolicies::default()
    };
    let context = ConditionContext::default();
    let request = Request {
        principal,
        action: "s3:GetObject",
        resource: "arn:aws:s3:::b/k",
        context: &context,
    };
    authorize_request(&applicable_policies, &request).is_allowed
}

#[test]
fn implicit_user_takes_its_display_name_only_if_valid_and_unique() {
    let store = MockStore::with_keys(&[
        ("root", "root"),
        ("A", "ann"),
        ("B", "bob"),
        ("C", "Bob"),
        ("D", "not a name"),
    ]);
    let directory = store.load_directory();
    let user_names: Vec<&str> = directory
        .users()
        .map(|user| user.entity.name.as_str())
        .collect();
    assert_eq!(user_names, ["ann", "B", "C", "D"]);
    let ann_identity = directory.identity_for_key("A").unwrap();
    assert_eq!(
        (
            ann_identity.canonical_id.as_deref(),
            ann_identity.principal.arn.as_str()
        ),
        (Some("A"), "arn:aws:iam::000000000000:user/ann")
    );
    assert_eq!(
        directory.identity_for_key("root").unwrap().principal.kind,
        PrincipalKind::Root
    );
    assert!(directory.identity_for_key("nobody").is_none());
}

#[test]
fn persisted_user_keeps_its_name_when_a_new_key_has_the_same_display_name() {
    let mut store = MockStore::with_keys(&[("root", "root"), ("A", "ann")]);
    store.compute_and_apply(|directory| directory.persist_user("ann"));
    store.keys.insert("B".to_owned(), ("ann".to_owned(), true));
    let directory = store.load_directory();
    let original_identity = directory.identity_for_key("A").unwrap();
    let colliding_identity = directory.identity_for_key("B").unwrap();
    assert_eq!(
        original_identity.principal.arn,
        "arn:aws:iam::000000000000:user/ann"
    );
    assert_eq!(
        colliding_identity.principal.arn,
        "arn:aws:iam::000000000000:user/B"
    );
    assert_eq!(
        (
            original_identity.canonical_id.as_deref(),
            colliding_identity.canonical_id.as_deref()
        ),
        (Some("A"), Some("B"))
    );
}

#[test]
fn user_and_group_policies_apply() {
    let mut store = MockStore::with_keys(&[("root", "root")]);
    store.create_user("ann", "A");
    assert!(!store.key_may_read("A"));
    assert_eq!(
        store
            .load_directory()
            .identity_for_key("A")
            .unwrap()
            .canonical_id,
        None
    );
    let creation = store.next_creation_info();
    let spec = EntitySpec {
        name: "Readers",
        ..EntitySpec::default()
    };
    store.compute_and_apply(|directory| Ok(directory.create_group(spec, &creation)?.0));
    store.compute_and_apply(|directory| {
        directory.put_inline_policy(PolicyHolder::Group("readers"), "p", READ_POLICY)
    });
    store.compute_and_apply(|directory| directory.set_group_membership("ANN", "READERS", true));
    assert!(store.key_may_read("A"));
    store.compute_and_apply(|directory| directory.update_group("readers", Some("others"), None));
    assert!(store.key_may_read("A") && store.load_directory().group("readers").is_err());
    store.compute_and_apply(|directory| {
        directory.put_inline_policy(PolicyHolder::User("ann"), "p", DENY_POLICY)
    });
    assert!(!store.key_may_read("A"));
    store.compute_and_apply(|directory| {
        directory.delete_inline_policy(PolicyHolder::User("ann"), "p")
    });
    store.compute_and_apply(|directory| directory.set_key_enabled("ann", "A", false));
    assert!(!store.key_may_read("A"));
    let error = store.load_directory().delete_group("others").unwrap_err();
    assert_eq!(error.code(), "DeleteConflict");
}

#[test]
fn unparsable_policy_denies_access() {
    let mut store = MockStore::with_keys(&[("root", "root"), ("B", "bob")]);
    store.create_user("ann", "A");
    store.compute_and_apply(|directory| {
        directory.put_inline_policy(PolicyHolder::User("ann"), "read", READ_POLICY)
    });
    assert!(store.key_may_read("A"));
    let original_document = store.documents["user/ann"].clone();
    // Add an inline policy with an unknown future `Version`. That policy cannot be parsed and might
    // contain a deny statement, so all access must be denied.
    let future_format_document = original_document.replace(
        r#""inline":{"#,
        r#""inline":{"later":"{\"Version\":\"2099-01-01\"}","#,
    );
    assert_ne!(future_format_document, original_document);
    store
        .documents
        .insert("user/ann".into(), future_format_document);
    assert!(!store.key_may_read("A"));
    store.documents.insert("user/ann".into(), "{".into());
    assert!(
        store.load_directory().identity_for_key("A").is_none(),
        "an access key whose user document is unparsable must not resolve to an implicit user"
    );
    assert!(store.load_directory().identity_for_key("B").is_some());
    store.documents.insert(
        "user/ann".into(),
        original_document.replace(r#""attached":[]"#, r#""attached":["gone"]"#),
    );
    assert!(!store.key_may_read("A"));
}

#[test]
fn permissions_boundary_limits_access_and_its_policy_cannot_be_deleted() {
    let mut store = MockStore::with_keys(&[("root", "root")]);
    store.create_user("ann", "A");
    let creation = store.next_creation_info();
    let spec = EntitySpec {
        name: "deny",
        path: Some("/x/"),
        ..EntitySpec::default()
    };
    store.compute_and_apply(|directory| {
        Ok(directory
            .create_policy(spec, None, DENY_POLICY, &creation)?
            .0)
    });
    let deny_policy_arn = "arn:aws:iam::000000000000:policy/x/deny";
    let read_only_arn = "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess";
    store.compute_and_apply(|directory| {
        directory.attach_policy(PolicyHolder::User("ann"), read_only_arn)
    });
    assert!(store.key_may_read("A"));
    store.compute_and_apply(|directory| directory.set_user_boundary("ann", Some(deny_policy_arn)));
    assert!(!store.key_may_read("A"));
    assert_eq!(
        store
            .load_directory()
            .delete_policy(deny_policy_arn)
            .unwrap_err()
            .code(),
        "DeleteConflict"
    );
    store.compute_and_apply(|directory| {
        Ok(directory
            .add_policy_version(deny_policy_arn, READ_POLICY, true, &creation)?
            .0)
    });
    assert!(store.key_may_read("A"));
    store.compute_and_apply(|directory| directory.set_user_boundary("ann", None));
    store.compute_and_apply(|directory| directory.delete_policy_version(deny_policy_arn, 1));
    store.compute_and_apply(|directory| directory.delete_policy(deny_policy_arn));
    assert_eq!(
        store
            .load_directory()
            .delete_policy(read_only_arn)
            .unwrap_err()
            .code(),
        "AccessDenied"
    );
}

#[test]
fn owner_keeps_buckets_after_key_rotation() {
    let mut store = MockStore::with_keys(&[("root", "root"), ("A", "ann")]);
    let creation = store.next_creation_info();
    store.compute_and_apply(|directory| directory.create_key("ann", "A2", &creation));
    assert_eq!(
        store
            .load_directory()
            .identity_for_key("A2")
            .unwrap()
            .canonical_id
            .as_deref(),
        Some("A")
    );
    let error = store
        .load_directory()
        .create_key("ann", "A3", &creation)
        .unwrap_err();
    assert_eq!(error.code(), "LimitExceeded");
    assert_eq!(
        store
            .load_directory()
            .remove_key("ann", "A2", true)
            .unwrap_err()
            .code(),
        "DeleteConflict"
    );
    store.compute_and_apply(|directory| directory.remove_key("ann", "A", true));
    assert_eq!(
        store
            .load_directory()
            .identity_for_key("A2")
            .unwrap()
            .canonical_id
            .as_deref(),
        Some("A")
    );
    store.keys.get_mut("A").unwrap().1 = true;
    assert!(
        store.load_directory().identity_for_key("A").is_none(),
        "a retired key must stay unusable even if it is re-enabled"
    );
    store.compute_and_apply(|directory| directory.update_user("ann", Some("anna"), None));
    assert_eq!(store.keys["A2"].0, "anna");
    assert_eq!(
        store
            .load_directory()
            .delete_user("anna")
            .unwrap_err()
            .code(),
        "DeleteConflict"
    );
    store.compute_and_apply(|directory| directory.force_delete_user("anna"));
    assert!(
        store.documents.is_empty()
            && !store.keys.contains_key("A2")
            && !store.keys.contains_key("A")
    );
}

#[test]
fn deleting_role_ends_its_sessions() {
    let mut store = MockStore::with_keys(&[("root", "root")]);
    let create_role = |store: &mut MockStore| {
        let creation = store.next_creation_info();
        let initial_fields = RoleUpdate {
            trust_policy: Some(TRUST_POLICY),
            ..RoleUpdate::default()
        };
        let spec = EntitySpec {
            name: "Job",
            ..EntitySpec::default()
        };
        store.compute_and_apply(|directory| {
            Ok(directory
                .create_role(spec, None, initial_fields, &creation)?
                .0)
        });
        store.compute_and_apply(|directory| {
            directory.put_inline_policy(PolicyHolder::Role("job"), "p", READ_POLICY)
        });
    };
    create_role(&mut store);
    let role_id = store
        .load_directory()
        .role("job")
        .unwrap()
        .entity
        .id
        .clone();
    let make_role_session = |session_policies: &[&str]| Session {
        access_key: "ASIA".into(),
        subject: SessionSubject::Role {
            role: "Job".into(),
            id: role_id.clone(),
            name: "run-1".into(),
        },
        policies: session_policies
            .iter()
            .map(|policy| (*policy).to_owned())
            .collect(),
        context: Vec::new(),
        issued_s: 0,
        expires_s: 0,
    };
    let directory = store.load_directory();
    let identity = directory
        .identity_for_session(&make_role_session(&[]))
        .unwrap();
    assert_eq!(
        identity.principal.arn,
        "arn:aws:sts::000000000000:assumed-role/Job/run-1"
    );
    assert_eq!(identity.principal.id, format!("{role_id}:run-1"));
    assert!(identity_may_read(&identity));
    // A different session with the same access key must not get the cached identity.
    assert!(!identity_may_read(
        &directory
            .identity_for_session(&make_role_session(&[DENY_POLICY]))
            .unwrap()
    ));
    assert_eq!(
        directory.delete_role("job").unwrap_err().code(),
        "DeleteConflict"
    );
    store.compute_and_apply(|directory| {
        directory.delete_inline_policy(PolicyHolder::Role("job"), "p")
    });
    store.compute_and_apply(|directory| directory.delete_role("job"));
    create_role(&mut store);
    assert!(
        store
            .load_directory()
            .identity_for_session(&make_role_session(&[]))
            .is_none(),
        "a recreated role must not make old sessions valid again"
    );
}

#[test]
fn federated_user_is_limited_by_issuer_and_session_policies() {
    let mut store = MockStore::with_keys(&[("root", "root"), ("alice", "alice")]);
    store.compute_and_apply(|directory| {
        directory.put_inline_policy(PolicyHolder::User("alice"), "p", READ_POLICY)
    });
    let directory = store.load_directory();
    let session_identity = |issuer_access_key: &str, session_policies: &[&str]| {
        let access_key = issuer_access_key.to_owned();
        let secret_digest = String::new();
        let federated_user_name = "page".to_owned();
        let session = Session {
            access_key: format!("ASIA{access_key}{}", session_policies.len()),
            subject: SessionSubject::Federated {
                access_key,
                secret_digest,
                name: federated_user_name,
            },
            policies: session_policies
                .iter()
                .map(|policy| (*policy).to_owned())
                .collect(),
            context: Vec::new(),
            issued_s: 0,
            expires_s: 0,
        };
        directory.identity_for_session(&session)
    };
    let federated_identity = session_identity("alice", &[READ_POLICY]).unwrap();
    assert_eq!(
        federated_identity.principal.arn,
        "arn:aws:sts::000000000000:federated-user/page"
    );
    assert_eq!(
        (
            federated_identity.principal.id.as_str(),
            federated_identity.principal.user_name.as_deref()
        ),
        ("000000000000:page", None)
    );
    assert_eq!(
        directory.principal_tags(&federated_identity.principal),
        Some(&directory.user("alice").unwrap().entity.tags)
    );
    assert!(
        identity_may_read(&federated_identity)
            && !identity_may_read(&session_identity("alice", &[]).unwrap())
    );
    assert!(
        identity_may_read(&session_identity("root", &[READ_POLICY]).unwrap())
            && !identity_may_read(&session_identity("root", &[]).unwrap())
    );
    assert!(session_identity("nobody", &[READ_POLICY]).is_none());
}

#[test]
fn identity_providers_are_named_by_their_issuer() {
    let mut store = MockStore::default();
    let creation = store.next_creation_info();
    let create_provider = |directory: &Directory, url: &str| {
        directory.create_provider(
            url,
            BTreeSet::new(),
            BTreeSet::new(),
            BTreeMap::new(),
            &creation,
        )
    };
    store.compute_and_apply(|directory| {
        Ok(create_provider(directory, "https://login.example.org/realms/lab/")?.0)
    });
    let directory = store.load_directory();
    let arn = "arn:aws:iam::000000000000:oidc-provider/login.example.org/realms/lab";
    assert_eq!(
        directory.provider(arn).unwrap().url,
        "https://login.example.org/realms/lab/"
    );
    assert_eq!(
        create_provider(&directory, "https://login.example.org/realms/lab")
            .unwrap_err()
            .code(),
        "EntityAlreadyExists"
    );
    for url in [
        "login.example.org",
        "https://",
        "ftp://a",
        "https://a?b",
        "https://a b",
    ] {
        assert_eq!(
            create_provider(&directory, url).unwrap_err().code(),
            "ValidationError",
            "{url}"
        );
    }
}
