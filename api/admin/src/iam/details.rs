//! `GetAccountAuthorizationDetails`: all users, groups, roles and policies, paginated as one list.

use super::page::paginate;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document as _, Group, ManagedPolicy, PolicySet, Role, User};

/// Each `Filter` value, with the name of the response element that lists its items.
const FILTERS_AND_LIST_ELEMENTS: [(&str, &str); 5] = [
    ("User", "UserDetailList"),
    ("Group", "GroupDetailList"),
    ("Role", "RoleDetailList"),
    ("LocalManagedPolicy", "Policies"),
    ("AWSManagedPolicy", "Policies"),
];

enum ListedEntity<'a> {
    User(&'a User),
    Group(&'a Group),
    Role(&'a Role),
    Policy(&'a ManagedPolicy),
}

pub(super) fn get_authorization_details(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let requested_filters = ctx.call.parameters.get_list("Filter");
    if let Some(unknown_filter) = requested_filters.iter().find(|requested_filter| {
        !FILTERS_AND_LIST_ELEMENTS
            .iter()
            .any(|(filter, _)| filter == *requested_filter)
    }) {
        let valid_filters = FILTERS_AND_LIST_ELEMENTS
            .map(|(filter, _)| filter)
            .join(", ");
        let message = format!(
            "Value '{unknown_filter}' at 'filter' failed to satisfy constraint: must be one of \
             {valid_filters}"
        );
        return Err(ApiError::new("ValidationError", 400, message));
    }
    let directory = ctx.directory;
    let policy_filter_index = |policy: &ManagedPolicy| if policy.is_builtin { 4 } else { 3 };
    let users = directory
        .users()
        .map(|user| (0, user.arn(), ListedEntity::User(user)));
    let groups = directory
        .groups()
        .map(|group| (1, group.arn(), ListedEntity::Group(group)));
    let roles = directory
        .roles()
        .map(|role| (2, role.arn(), ListedEntity::Role(role)));
    let policies = directory.all_managed_policies().map(|policy| {
        (
            policy_filter_index(policy),
            policy.arn(),
            ListedEntity::Policy(policy),
        )
    });
    let items = users.chain(groups).chain(roles).chain(policies);
    let is_requested = |filter_index: usize| {
        requested_filters.is_empty()
            || requested_filters.contains(&FILTERS_AND_LIST_ELEMENTS[filter_index].0)
    };
    let items = items.filter(|(filter_index, ..)| is_requested(*filter_index));
    let items = items.map(|(filter_index, arn, item)| (format!("{filter_index}{arn}"), item));
    let (page, pagination_xml) = paginate(ctx, items)?;
    let mut members_by_list = [Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    for item in page {
        let (list_index, xml) = match item {
            ListedEntity::User(user) => (0, render_user(ctx, user)),
            ListedEntity::Group(group) => (1, render_group(group)),
            ListedEntity::Role(role) => (2, render_role(role)),
            ListedEntity::Policy(policy) => (3, render_managed_policy(ctx, policy)),
        };
        members_by_list[list_index].push(xml);
    }
    let lists_xml = FILTERS_AND_LIST_ELEMENTS
        .iter()
        .zip(members_by_list)
        .fold(Xml::default(), |xml, ((_, element_name), members)| {
            xml.member_list(element_name, members)
        });
    Ok(lists_xml.append(pagination_xml))
}

fn render_policy_set(policy_set: &PolicySet, inline_list_element_name: &str) -> Xml {
    let inline_policies = policy_set.inline.iter().map(|(name, document)| {
        Xml::default()
            .text_element("PolicyName", name)
            .text_element("PolicyDocument", render::encode_policy_document(document))
    });
    Xml::default()
        .member_list(inline_list_element_name, inline_policies)
        .member_list(
            "AttachedManagedPolicies",
            policy_set
                .attached
                .iter()
                .map(|arn| render::attached_policy(arn)),
        )
}

fn render_user(ctx: &CallContext<'_>, user: &User) -> Xml {
    let group_names = ctx
        .directory
        .groups_of(user)
        .map(|group| group.entity.name.as_str());
    render::user_details(user)
        .append(render_policy_set(&user.rights, "UserPolicyList"))
        .text_member_list("GroupList", group_names)
}

fn render_group(group: &Group) -> Xml {
    render::group(group).append(render_policy_set(&group.rights, "GroupPolicyList"))
}

fn render_role(role: &Role) -> Xml {
    render::role_details(role)
        .append(render_policy_set(&role.rights, "RolePolicyList"))
        .member_list("InstanceProfileList", [])
}

fn render_managed_policy(ctx: &CallContext<'_>, policy: &ManagedPolicy) -> Xml {
    let versions = policy
        .versions
        .iter()
        .rev()
        .map(|(version_number, version)| {
            Xml::default()
                .text_element("Document", render::encode_policy_document(&version.text))
                .append(render::policy_version(policy, *version_number, version))
        });
    render::policy_details(ctx.directory, policy).member_list("PolicyVersionList", versions)
}
