//! Everybody through changes, as they are kept.

use super::*;
use crate::session::SessionOf;
use crate::{Context, PrincipalKind, Request, Rules, decide};
use std::collections::{BTreeMap, BTreeSet};

const READ: &str =
    r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Action":"s3:GetObject","Resource":"*"}}"#;
const DENY: &str =
    r#"{"Version":"2012-10-17","Statement":{"Effect":"Deny","Action":"s3:GetObject","Resource":"*"}}"#;
const TRUST: &str =
    r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Principal":"*","Action":"sts:AssumeRole"}}"#;

/// What group 0 keeps.
#[derive(Default)]
struct Kept {
    /// Access keys, their names, and whether they are enabled.
    keys: BTreeMap<String, (String, bool)>,
    documents: BTreeMap<String, String>,
    born: u32,
}

impl Kept {
    fn with(keys: &[(&str, &str)]) -> Self {
        let keys = keys.iter().map(|(key, name)| ((*key).to_owned(), ((*name).to_owned(), true)));
        Self { keys: keys.collect(), ..Self::default() }
    }

    fn directory(&self) -> Directory {
        let keys = self.keys.iter().map(|(access_key, (display_name, is_enabled))| Credential {
            access_key,
            display_name,
            is_enabled: *is_enabled,
            is_root: access_key == "root",
        });
        Directory::read(keys, &self.documents)
    }

    fn birth(&mut self) -> Birth {
        self.born += 1;
        Birth { now_s: 7, id: format!("{:017}", self.born) }
    }

    fn apply(&mut self, changes: Changes) {
        for (name, text) in changes.documents {
            match text {
                Some(text) => drop(self.documents.insert(name, text)),
                None => drop(self.documents.remove(&name)),
            }
        }
        for (key, change) in changes.keys {
            match change {
                KeyChange::Create(name) => drop(self.keys.insert(key, (name, true))),
                KeyChange::Remove => drop(self.keys.remove(&key)),
                KeyChange::Retire => self.keys.get_mut(&key).unwrap().1 = false,
                KeyChange::Enable(enabled) => self.keys.get_mut(&key).unwrap().1 = enabled,
                KeyChange::Name(name) => self.keys.get_mut(&key).unwrap().0 = name,
            }
        }
    }

    fn change(&mut self, change: impl FnOnce(&Directory) -> Result<Changes, IamError>) {
        let changes = change(&self.directory()).unwrap();
        self.apply(changes);
    }

    fn user(&mut self, name: &str, access_key: &str) {
        let birth = self.birth();
        let naming = Naming { name, ..Naming::default() };
        self.change(|directory| Ok(directory.create_user(naming, None, &birth)?.0));
        self.change(|directory| directory.create_key(name, access_key, &birth));
    }

    fn may_read(&self, access_key: &str) -> bool {
        let Some(identity) = self.directory().of_key(access_key) else { return false };
        may_read(&identity)
    }
}

fn may_read(identity: &Identity) -> bool {
    let Identity { policies, boundary, session, principal, .. } = identity;
    let rules = Rules { identity: policies, boundary: boundary.as_deref(), session, ..Rules::default() };
    let context = Context::default();
    let request =
        Request { principal, action: "s3:GetObject", resource: "arn:aws:s3:::b/k", context: &context };
    decide(&rules, &request).is_allowed
}

#[test]
fn users_without_documents_have_their_name_where_it_is_unique() {
    let kept = Kept::with(&[("root", "root"), ("A", "ann"), ("B", "bob"), ("C", "Bob"), ("D", "not a name")]);
    let directory = kept.directory();
    let names: Vec<&str> = directory.users().map(|user| user.entity.name.as_str()).collect();
    assert_eq!(names, ["ann", "B", "C", "D"]);
    let ann = directory.of_key("A").unwrap();
    assert_eq!(
        (ann.owner.as_deref(), ann.principal.arn.as_str()),
        (Some("A"), "arn:aws:iam::000000000000:user/ann")
    );
    assert_eq!(directory.of_key("root").unwrap().principal.kind, PrincipalKind::Root);
    assert!(directory.of_key("nobody").is_none());
}

#[test]
fn who_is_written_down_keeps_its_name() {
    let mut kept = Kept::with(&[("root", "root"), ("A", "ann")]);
    kept.change(|directory| directory.keep_user("ann"));
    kept.keys.insert("B".to_owned(), ("ann".to_owned(), true));
    let directory = kept.directory();
    let (first, second) = (directory.of_key("A").unwrap(), directory.of_key("B").unwrap());
    assert_eq!(first.principal.arn, "arn:aws:iam::000000000000:user/ann");
    assert_eq!(second.principal.arn, "arn:aws:iam::000000000000:user/B");
    assert_eq!((first.owner.as_deref(), second.owner.as_deref()), (Some("A"), Some("B")));
}

#[test]
fn a_user_may_what_its_policies_and_groups_say() {
    let mut kept = Kept::with(&[("root", "root")]);
    kept.user("ann", "A");
    assert!(!kept.may_read("A"));
    assert_eq!(kept.directory().of_key("A").unwrap().owner, None);
    let birth = kept.birth();
    let naming = Naming { name: "Readers", ..Naming::default() };
    kept.change(|directory| Ok(directory.create_group(naming, &birth)?.0));
    kept.change(|directory| directory.put_inline(Holder::Group("readers"), "p", READ));
    kept.change(|directory| directory.join("ANN", "READERS", true));
    assert!(kept.may_read("A"));
    kept.change(|directory| directory.update_group("readers", Some("others"), None));
    assert!(kept.may_read("A") && kept.directory().group("readers").is_err());
    kept.change(|directory| directory.put_inline(Holder::User("ann"), "p", DENY));
    assert!(!kept.may_read("A"));
    kept.change(|directory| directory.delete_inline(Holder::User("ann"), "p"));
    kept.change(|directory| directory.enable_key("ann", "A", false));
    assert!(!kept.may_read("A"));
    let refused = kept.directory().delete_group("others").unwrap_err();
    assert_eq!(refused.code(), "DeleteConflict");
}

#[test]
fn what_cannot_be_read_denies() {
    let mut kept = Kept::with(&[("root", "root"), ("B", "bob")]);
    kept.user("ann", "A");
    kept.change(|directory| directory.put_inline(Holder::User("ann"), "read", READ));
    assert!(kept.may_read("A"));
    let document = kept.documents["user/ann"].clone();
    // A policy of a later version, which may hold a denial.
    let later = document.replace(r#""inline":{"#, r#""inline":{"later":"{\"Version\":\"2099-01-01\"}","#);
    assert_ne!(later, document);
    kept.documents.insert("user/ann".into(), later);
    assert!(!kept.may_read("A"));
    kept.documents.insert("user/ann".into(), "{".into());
    assert!(kept.directory().of_key("A").is_none(), "it is not taken for a user who owns buckets");
    assert!(kept.directory().of_key("B").is_some());
    kept.documents.insert("user/ann".into(), document.replace(r#""attached":[]"#, r#""attached":["gone"]"#));
    assert!(!kept.may_read("A"));
}

#[test]
fn a_boundary_limits_and_a_policy_in_use_stays() {
    let mut kept = Kept::with(&[("root", "root")]);
    kept.user("ann", "A");
    let birth = kept.birth();
    let naming = Naming { name: "deny", path: Some("/x/"), ..Naming::default() };
    kept.change(|directory| Ok(directory.create_policy(naming, None, DENY, &birth)?.0));
    let arn = "arn:aws:iam::000000000000:policy/x/deny";
    let read = "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess";
    kept.change(|directory| directory.attach(Holder::User("ann"), read));
    assert!(kept.may_read("A"));
    kept.change(|directory| directory.bound_user("ann", Some(arn)));
    assert!(!kept.may_read("A"));
    assert_eq!(kept.directory().delete_policy(arn).unwrap_err().code(), "DeleteConflict");
    kept.change(|directory| Ok(directory.add_version(arn, READ, true, &birth)?.0));
    assert!(kept.may_read("A"));
    kept.change(|directory| directory.bound_user("ann", None));
    kept.change(|directory| directory.delete_version(arn, 1));
    kept.change(|directory| directory.delete_policy(arn));
    assert_eq!(kept.directory().delete_policy(read).unwrap_err().code(), "AccessDenied");
}

#[test]
fn an_owner_keeps_its_buckets_with_another_key() {
    let mut kept = Kept::with(&[("root", "root"), ("A", "ann")]);
    let birth = kept.birth();
    kept.change(|directory| directory.create_key("ann", "A2", &birth));
    assert_eq!(kept.directory().of_key("A2").unwrap().owner.as_deref(), Some("A"));
    let full = kept.directory().create_key("ann", "A3", &birth).unwrap_err();
    assert_eq!(full.code(), "LimitExceeded");
    assert_eq!(kept.directory().remove_key("ann", "A2", true).unwrap_err().code(), "DeleteConflict");
    kept.change(|directory| directory.remove_key("ann", "A", true));
    assert_eq!(kept.directory().of_key("A2").unwrap().owner.as_deref(), Some("A"));
    kept.keys.get_mut("A").unwrap().1 = true;
    assert!(kept.directory().of_key("A").is_none(), "a retired key cannot be enabled again");
    kept.change(|directory| directory.update_user("ann", Some("anna"), None));
    assert_eq!(kept.keys["A2"].0, "anna");
    assert_eq!(kept.directory().delete_user("anna").unwrap_err().code(), "DeleteConflict");
    kept.change(|directory| directory.forget_user("anna"));
    assert!(kept.documents.is_empty() && !kept.keys.contains_key("A2") && !kept.keys.contains_key("A"));
}

#[test]
fn a_session_ends_with_its_role() {
    let mut kept = Kept::with(&[("root", "root")]);
    let make = |kept: &mut Kept| {
        let birth = kept.birth();
        let said = RoleUpdate { trust: Some(TRUST), ..RoleUpdate::default() };
        let naming = Naming { name: "Job", ..Naming::default() };
        kept.change(|directory| Ok(directory.create_role(naming, None, said, &birth)?.0));
        kept.change(|directory| directory.put_inline(Holder::Role("job"), "p", READ));
    };
    make(&mut kept);
    let id = kept.directory().role("job").unwrap().entity.id.clone();
    let session = |policies: &[&str]| Session {
        access_key: "ASIA".into(),
        of: SessionOf::Role { role: "Job".into(), id: id.clone(), name: "run-1".into() },
        policies: policies.iter().map(|policy| (*policy).to_owned()).collect(),
        context: Vec::new(),
        issued_s: 0,
        expires_s: 0,
    };
    let directory = kept.directory();
    let identity = directory.of_session(&session(&[])).unwrap();
    assert_eq!(identity.principal.arn, "arn:aws:sts::000000000000:assumed-role/Job/run-1");
    assert_eq!(identity.principal.id, format!("{id}:run-1"));
    assert!(may_read(&identity));
    // Of the same access key, and another session all the same.
    assert!(!may_read(&directory.of_session(&session(&[DENY])).unwrap()));
    assert_eq!(directory.delete_role("job").unwrap_err().code(), "DeleteConflict");
    kept.change(|directory| directory.delete_inline(Holder::Role("job"), "p"));
    kept.change(|directory| directory.delete_role("job"));
    make(&mut kept);
    assert!(kept.directory().of_session(&session(&[])).is_none(), "one that was made again is another");
}

#[test]
fn who_got_credentials_from_a_user_may_do_no_more_than_both_say() {
    let mut kept = Kept::with(&[("root", "root"), ("alice", "alice")]);
    kept.change(|directory| directory.put_inline(Holder::User("alice"), "p", READ));
    let directory = kept.directory();
    let session = |access_key: &str, policies: &[&str]| {
        let (access_key, secret_digest, name) = (access_key.to_owned(), String::new(), "page".to_owned());
        let session = Session {
            access_key: format!("ASIA{access_key}{}", policies.len()),
            of: SessionOf::Federated { access_key, secret_digest, name },
            policies: policies.iter().map(|policy| (*policy).to_owned()).collect(),
            context: Vec::new(),
            issued_s: 0,
            expires_s: 0,
        };
        directory.of_session(&session)
    };
    let page = session("alice", &[READ]).unwrap();
    assert_eq!(page.principal.arn, "arn:aws:sts::000000000000:federated-user/page");
    assert_eq!((page.principal.id.as_str(), page.principal.name.as_deref()), ("000000000000:page", None));
    assert_eq!(directory.tags_of(&page.principal), Some(&directory.user("alice").unwrap().entity.tags));
    assert!(may_read(&page) && !may_read(&session("alice", &[]).unwrap()));
    assert!(may_read(&session("root", &[READ]).unwrap()) && !may_read(&session("root", &[]).unwrap()));
    assert!(session("nobody", &[READ]).is_none());
}

#[test]
fn identity_providers_are_named_by_their_issuer() {
    let mut kept = Kept::default();
    let birth = kept.birth();
    let make = |directory: &Directory, url: &str| {
        directory.create_provider(url, BTreeSet::new(), BTreeSet::new(), BTreeMap::new(), &birth)
    };
    kept.change(|directory| Ok(make(directory, "https://login.example.org/realms/lab/")?.0));
    let directory = kept.directory();
    let arn = "arn:aws:iam::000000000000:oidc-provider/login.example.org/realms/lab";
    assert_eq!(directory.provider(arn).unwrap().url, "https://login.example.org/realms/lab/");
    assert_eq!(
        make(&directory, "https://login.example.org/realms/lab").unwrap_err().code(),
        "EntityAlreadyExists"
    );
    for url in ["login.example.org", "https://", "ftp://a", "https://a?b", "https://a b"] {
        assert_eq!(make(&directory, url).unwrap_err().code(), "ValidationError", "{url}");
    }
}
