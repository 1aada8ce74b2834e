//! Operations on groups and who is in them.

use super::Changed;
use super::page::page;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use tenfour_access::directory::Document as _;

pub(super) fn create(view: &View<'_>) -> Changed {
    let (changes, group) = view.directory.create_group(view.naming("GroupName")?, &view.fresh.birth)?;
    Ok((changes, Xml::default().element("Group", show::group(&group))))
}

pub(super) fn get(view: &View<'_>) -> Result<Xml, ApiError> {
    let group = view.directory.group(view.required("GroupName")?)?;
    let members = view.directory.members(group).map(|user| (user.entity.name.as_str(), user));
    let members = page(view, "Users", members, show::user)?;
    Ok(Xml::default().element("Group", show::group(group)).append(members))
}

pub(super) fn list(view: &View<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let groups = view.directory.groups().filter(|group| group.path().starts_with(prefix));
    page(view, "Groups", groups.map(|group| (group.entity.name.as_str(), group)), show::group)
}

pub(super) fn of_user(view: &View<'_>) -> Result<Xml, ApiError> {
    let user = view.directory.user(view.required("UserName")?)?;
    let groups = view.directory.groups_of(user).map(|group| (group.entity.name.as_str(), group));
    page(view, "Groups", groups, show::group)
}

pub(super) fn update(view: &View<'_>) -> Changed {
    let name = view.required("GroupName")?;
    let changes = view.directory.update_group(name, view.get("NewGroupName"), view.get("NewPath"))?;
    Ok((changes, Xml::default()))
}

pub(super) fn delete(view: &View<'_>) -> Changed {
    Ok((view.directory.delete_group(view.required("GroupName")?)?, Xml::default()))
}

pub(super) fn add_user(view: &View<'_>) -> Changed {
    join(view, true)
}

pub(super) fn remove_user(view: &View<'_>) -> Changed {
    join(view, false)
}

fn join(view: &View<'_>, is_member: bool) -> Changed {
    let (user, group) = (view.required("UserName")?, view.required("GroupName")?);
    Ok((view.directory.join(user, group, is_member)?, Xml::default()))
}
