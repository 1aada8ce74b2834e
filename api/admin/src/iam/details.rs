//! `GetAccountAuthorizationDetails`: everybody with all policies, in one list that goes on from page to page.

use super::page::cut;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use tenfour_access::directory::{Document as _, Group, ManagedPolicy, Rights, Role, User};

/// Kinds as the call's filter names them, and the lists that they are in.
const KINDS: [(&str, &str); 5] = [
    ("User", "UserDetailList"),
    ("Group", "GroupDetailList"),
    ("Role", "RoleDetailList"),
    ("LocalManagedPolicy", "Policies"),
    ("AWSManagedPolicy", "Policies"),
];

/// Something to be told.
enum Item<'a> {
    User(&'a User),
    Group(&'a Group),
    Role(&'a Role),
    Policy(&'a ManagedPolicy),
}

pub(super) fn all(view: &View<'_>) -> Result<Xml, ApiError> {
    let filter = view.call.parameters.list("Filter");
    if let Some(unknown) = filter.iter().find(|wanted| !KINDS.iter().any(|(kind, _)| kind == *wanted)) {
        let known = KINDS.map(|(kind, _)| kind).join(", ");
        let text =
            format!("Value '{unknown}' at 'filter' failed to satisfy constraint: it is one of {known}");
        return Err(ApiError::new("ValidationError", 400, text));
    }
    let directory = view.directory;
    let policy = |policy: &ManagedPolicy| if policy.is_builtin { 4 } else { 3 };
    let users = directory.users().map(|user| (0, user.arn(), Item::User(user)));
    let groups = directory.groups().map(|group| (1, group.arn(), Item::Group(group)));
    let roles = directory.roles().map(|role| (2, role.arn(), Item::Role(role)));
    let policies = directory.all_managed().map(|known| (policy(known), known.arn(), Item::Policy(known)));
    let items = users.chain(groups).chain(roles).chain(policies);
    let is_wanted = |kind: usize| filter.is_empty() || filter.contains(&KINDS[kind].0);
    let items = items.filter(|(kind, ..)| is_wanted(*kind));
    let items = items.map(|(kind, arn, item)| (format!("{kind}{arn}"), item));
    let (page, end) = cut(view, items)?;
    let mut lists = [Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    for item in page {
        let (list, shown) = match item {
            Item::User(known) => (0, user(view, known)),
            Item::Group(known) => (1, group(known)),
            Item::Role(known) => (2, role(known)),
            Item::Policy(known) => (3, managed(view, known)),
        };
        lists[list].push(shown);
    }
    let lists =
        KINDS.iter().zip(lists).fold(Xml::default(), |all, ((_, name), list)| all.members(name, list));
    Ok(lists.append(end))
}

fn rights(rights: &Rights, inline: &str) -> Xml {
    let own = rights.inline.iter().map(|(name, text)| {
        Xml::default().text("PolicyName", name).text("PolicyDocument", show::document(text))
    });
    Xml::default()
        .members(inline, own)
        .members("AttachedManagedPolicies", rights.attached.iter().map(|arn| show::attached(arn)))
}

fn user(view: &View<'_>, user: &User) -> Xml {
    let groups = view.directory.groups_of(user).map(|group| group.entity.name.as_str());
    show::user_in_full(user).append(rights(&user.rights, "UserPolicyList")).texts("GroupList", groups)
}

fn group(group: &Group) -> Xml {
    show::group(group).append(rights(&group.rights, "GroupPolicyList"))
}

fn role(role: &Role) -> Xml {
    show::role_in_full(role).append(rights(&role.rights, "RolePolicyList")).members("InstanceProfileList", [])
}

fn managed(view: &View<'_>, policy: &ManagedPolicy) -> Xml {
    let versions = policy.versions.iter().rev().map(|(number, version)| {
        Xml::default()
            .text("Document", show::document(&version.text))
            .append(show::policy_version(policy, *number, version))
    });
    show::policy_in_full(view.directory, policy).members("PolicyVersionList", versions)
}
