//! IAM operations on groups and group membership.

use super::ChangeResult;
use super::page::render_page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::Document as _;

pub(super) fn create(ctx: &CallContext<'_>) -> ChangeResult {
    let (changes, group) = ctx.directory.create_group(
        ctx.entity_spec("GroupName")?,
        &ctx.generated_values.creation,
    )?;
    Ok((
        changes,
        Xml::default().element("Group", render::group(&group)),
    ))
}

pub(super) fn get_group(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let group = ctx.directory.group(ctx.required_parameter("GroupName")?)?;
    let members = ctx
        .directory
        .group_members(group)
        .map(|user| (user.entity.name.as_str(), user));
    let members_xml = render_page(ctx, "Users", members, render::user_summary)?;
    Ok(Xml::default()
        .element("Group", render::group(group))
        .append(members_xml))
}

pub(super) fn list_groups(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let path_prefix = ctx.optional_parameter("PathPrefix").unwrap_or("/");
    let groups = ctx
        .directory
        .groups()
        .filter(|group| group.path().starts_with(path_prefix));
    render_page(
        ctx,
        "Groups",
        groups.map(|group| (group.entity.name.as_str(), group)),
        render::group,
    )
}

pub(super) fn list_groups_for_user(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let user = ctx.directory.user(ctx.required_parameter("UserName")?)?;
    let groups = ctx
        .directory
        .groups_of(user)
        .map(|group| (group.entity.name.as_str(), group));
    render_page(ctx, "Groups", groups, render::group)
}

pub(super) fn update(ctx: &CallContext<'_>) -> ChangeResult {
    let group_name = ctx.required_parameter("GroupName")?;
    let changes = ctx.directory.update_group(
        group_name,
        ctx.optional_parameter("NewGroupName"),
        ctx.optional_parameter("NewPath"),
    )?;
    Ok((changes, Xml::default()))
}

pub(super) fn delete(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .delete_group(ctx.required_parameter("GroupName")?)?,
        Xml::default(),
    ))
}

pub(super) fn add_user_to_group(ctx: &CallContext<'_>) -> ChangeResult {
    set_membership(ctx, true)
}

pub(super) fn remove_user_from_group(ctx: &CallContext<'_>) -> ChangeResult {
    set_membership(ctx, false)
}

fn set_membership(ctx: &CallContext<'_>, is_member: bool) -> ChangeResult {
    let user_name = ctx.required_parameter("UserName")?;
    let group_name = ctx.required_parameter("GroupName")?;
    Ok((
        ctx.directory
            .set_group_membership(user_name, group_name, is_member)?,
        Xml::default(),
    ))
}
