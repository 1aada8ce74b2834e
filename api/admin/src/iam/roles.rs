//! Operations on roles.

use super::Changed;
use super::page::page;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use tenfour_access::directory::{Document as _, Role, RoleUpdate};

fn role<'a>(view: &View<'a>) -> Result<&'a Role, ApiError> {
    Ok(view.directory.role(view.required("RoleName")?)?)
}

fn session_s_max(view: &View<'_>) -> Result<Option<u32>, ApiError> {
    let seconds = view.get("MaxSessionDuration").map(str::parse).transpose();
    seconds.map_err(|_| ApiError::new("ValidationError", 400, "MaxSessionDuration is a number of seconds."))
}

pub(super) fn create(view: &View<'_>) -> Changed {
    let said = RoleUpdate {
        trust: Some(view.required("AssumeRolePolicyDocument")?),
        description: view.get("Description"),
        session_s_max: session_s_max(view)?,
    };
    let boundary = view.get("PermissionsBoundary");
    let naming = view.naming("RoleName")?;
    let (changes, role) = view.directory.create_role(naming, boundary, said, &view.fresh.birth)?;
    Ok((changes, Xml::default().element("Role", show::role_in_full(&role))))
}

pub(super) fn get(view: &View<'_>) -> Result<Xml, ApiError> {
    let role = role(view)?;
    let trust = view.directory.with_current_principals(&role.trust, &role.trust_ids);
    Ok(Xml::default().element("Role", show::role_in_full(&Role { trust, ..role.clone() })))
}

pub(super) fn list(view: &View<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let roles = view.directory.roles().filter(|role| role.path().starts_with(prefix));
    page(view, "Roles", roles.map(|role| (role.entity.name.as_str(), role)), show::role)
}

pub(super) fn update(view: &View<'_>) -> Changed {
    let description = view.call.parameters.given("Description");
    let said = RoleUpdate { description, session_s_max: session_s_max(view)?, ..RoleUpdate::default() };
    Ok((view.directory.update_role(view.required("RoleName")?, said)?, Xml::default()))
}

pub(super) fn describe(view: &View<'_>) -> Changed {
    let (name, description) = (view.required("RoleName")?, view.call.parameters.given("Description"));
    let mut role = view.directory.role(name)?.clone();
    let said = RoleUpdate { description, ..RoleUpdate::default() };
    let changes = view.directory.update_role(name, said)?;
    role.description = description.filter(|text| !text.is_empty()).map(str::to_owned);
    Ok((changes, Xml::default().element("Role", show::role_in_full(&role))))
}

pub(super) fn trust(view: &View<'_>) -> Changed {
    let said = RoleUpdate { trust: Some(view.required("PolicyDocument")?), ..RoleUpdate::default() };
    Ok((view.directory.update_role(view.required("RoleName")?, said)?, Xml::default()))
}

pub(super) fn delete(view: &View<'_>) -> Changed {
    Ok((view.directory.delete_role(view.required("RoleName")?)?, Xml::default()))
}

pub(super) fn tag(view: &View<'_>) -> Changed {
    let tags = view.tags()?;
    Ok((view.directory.tag_role(view.required("RoleName")?, |known| known.extend(tags))?, Xml::default()))
}

pub(super) fn untag(view: &View<'_>) -> Changed {
    let keys = view.call.parameters.list("TagKeys");
    let name = view.required("RoleName")?;
    let changes =
        view.directory.tag_role(name, |known| known.retain(|key, _| !keys.contains(&key.as_str())))?;
    Ok((changes, Xml::default()))
}

pub(super) fn tags(view: &View<'_>) -> Result<Xml, ApiError> {
    let tags = role(view)?.entity.tags.iter();
    page(view, "Tags", tags.map(|tag| (tag.0.as_str(), tag)), show::tag)
}

pub(super) fn bound(view: &View<'_>) -> Changed {
    let boundary = Some(view.required("PermissionsBoundary")?);
    Ok((view.directory.bound_role(view.required("RoleName")?, boundary)?, Xml::default()))
}

pub(super) fn unbound(view: &View<'_>) -> Changed {
    Ok((view.directory.bound_role(view.required("RoleName")?, None)?, Xml::default()))
}

/// There are no machines here that would take a role by themselves.
pub(super) fn instance_profiles(view: &View<'_>) -> Result<Xml, ApiError> {
    if view.get("RoleName").is_some() {
        role(view)?;
    }
    Ok(Xml::default().members("InstanceProfiles", []).text("IsTruncated", "false"))
}
