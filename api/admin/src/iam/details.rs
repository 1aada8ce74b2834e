//! `GetAccountAuthorizationDetails`: all users, groups, roles and policies, paginated as one list.

use super::page::paginate;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document as _, Group, ManagedPolicy, PolicySet, Role, User};

/// Each `Filter` value, with the response list that holds its items.
const KINDS: [(&str, &str); 5] = [
    ("User", "UserDetailList"),
    ("Group", "GroupDetailList"),
    ("Role", "RoleDetailList"),
    ("LocalManagedPolicy", "Policies"),
    ("AWSManagedPolicy", "Policies"),
];

enum Item<'a> {
    User(&'a User),
    Group(&'a Group),
    Role(&'a Role),
    Policy(&'a ManagedPolicy),
}

pub(super) fn authorization_details(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let filter = ctx.call.parameters.list("Filter");
    if let Some(unknown) = filter
        .iter()
        .find(|requested| !KINDS.iter().any(|(kind, _)| kind == *requested))
    {
        let valid_kinds = KINDS.map(|(kind, _)| kind).join(", ");
        let text = format!(
            "Value '{unknown}' at 'filter' failed to satisfy constraint: must be one of \
             {valid_kinds}"
        );
        return Err(ApiError::new("ValidationError", 400, text));
    }
    let directory = ctx.directory;
    let policy_kind = |policy_kind: &ManagedPolicy| if policy_kind.is_builtin { 4 } else { 3 };
    let users = directory
        .users()
        .map(|user| (0, user.arn(), Item::User(user)));
    let groups = directory
        .groups()
        .map(|group| (1, group.arn(), Item::Group(group)));
    let roles = directory
        .roles()
        .map(|role| (2, role.arn(), Item::Role(role)));
    let policies = directory.all_managed_policies().map(|valid_kinds| {
        (
            policy_kind(valid_kinds),
            valid_kinds.arn(),
            Item::Policy(valid_kinds),
        )
    });
    let items = users.chain(groups).chain(roles).chain(policies);
    let is_requested = |kind: usize| filter.is_empty() || filter.contains(&KINDS[kind].0);
    let items = items.filter(|(kind, ..)| is_requested(*kind));
    let items = items.map(|(kind, arn, item)| (format!("{kind}{arn}"), item));
    let (page, pagination_xml) = paginate(ctx, items)?;
    let mut lists = [Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    for item in page {
        let (list, xml) = match item {
            Item::User(valid_kinds) => (0, user(ctx, valid_kinds)),
            Item::Group(valid_kinds) => (1, group(valid_kinds)),
            Item::Role(valid_kinds) => (2, role(valid_kinds)),
            Item::Policy(valid_kinds) => (3, render_managed_policy(ctx, valid_kinds)),
        };
        lists[list].push(xml);
    }
    let lists = KINDS
        .iter()
        .zip(lists)
        .fold(Xml::default(), |all, ((_, name), list)| {
            all.members(name, list)
        });
    Ok(lists.append(pagination_xml))
}

fn render_policy_set(policy_set: &PolicySet, inline_list_name: &str) -> Xml {
    let inline_policies = policy_set.inline.iter().map(|(name, text)| {
        Xml::default()
            .text("PolicyName", name)
            .text("PolicyDocument", render::document(text))
    });
    Xml::default()
        .members(inline_list_name, inline_policies)
        .members(
            "AttachedManagedPolicies",
            policy_set
                .attached
                .iter()
                .map(|arn| render::attached_policy(arn)),
        )
}

fn user(ctx: &CallContext<'_>, user: &User) -> Xml {
    let groups = ctx
        .directory
        .groups_of(user)
        .map(|group| group.entity.name.as_str());
    render::user_details(user)
        .append(render_policy_set(&user.rights, "UserPolicyList"))
        .text_members("GroupList", groups)
}

fn group(group: &Group) -> Xml {
    render::group(group).append(render_policy_set(&group.rights, "GroupPolicyList"))
}

fn role(role: &Role) -> Xml {
    render::role_details(role)
        .append(render_policy_set(&role.rights, "RolePolicyList"))
        .members("InstanceProfileList", [])
}

fn render_managed_policy(ctx: &CallContext<'_>, policy: &ManagedPolicy) -> Xml {
    let versions = policy.versions.iter().rev().map(|(number, version)| {
        Xml::default()
            .text("Document", render::document(&version.text))
            .append(render::policy_version(policy, *number, version))
    });
    render::policy_details(ctx.directory, policy).members("PolicyVersionList", versions)
}
