//! IAM operations on groups and group membership.

use super::ChangeResult;
use super::page::page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::Document as _;

pub(super) fn create(view: &CallContext<'_>) -> ChangeResult {
    let (changes, group) = view
        .directory
        .create_group(view.entity_spec("GroupName")?, &view.generated.creation)?;
    Ok((
        changes,
        Xml::default().element("Group", render::group(&group)),
    ))
}

pub(super) fn get(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let group = view.directory.group(view.required("GroupName")?)?;
    let members = view
        .directory
        .members(group)
        .map(|user| (user.entity.name.as_str(), user));
    let members = page(view, "Users", members, render::user)?;
    Ok(Xml::default()
        .element("Group", render::group(group))
        .append(members))
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let groups = view
        .directory
        .groups()
        .filter(|group| group.path().starts_with(prefix));
    page(
        view,
        "Groups",
        groups.map(|group| (group.entity.name.as_str(), group)),
        render::group,
    )
}

pub(super) fn list_for_user(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let user = view.directory.user(view.required("UserName")?)?;
    let groups = view
        .directory
        .groups_of(user)
        .map(|group| (group.entity.name.as_str(), group));
    page(view, "Groups", groups, render::group)
}

pub(super) fn update(view: &CallContext<'_>) -> ChangeResult {
    let name = view.required("GroupName")?;
    let changes =
        view.directory
            .update_group(name, view.get("NewGroupName"), view.get("NewPath"))?;
    Ok((changes, Xml::default()))
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory.delete_group(view.required("GroupName")?)?,
        Xml::default(),
    ))
}

pub(super) fn add_user(view: &CallContext<'_>) -> ChangeResult {
    set_membership(view, true)
}

pub(super) fn remove_user(view: &CallContext<'_>) -> ChangeResult {
    set_membership(view, false)
}

fn set_membership(view: &CallContext<'_>, is_member: bool) -> ChangeResult {
    let (user, group) = (view.required("UserName")?, view.required("GroupName")?);
    Ok((
        view.directory.set_membership(user, group, is_member)?,
        Xml::default(),
    ))
}
