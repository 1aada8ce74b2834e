//! IAM operations on roles.

use super::ChangeResult;
use super::page::page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document as _, Role, RoleUpdate};

fn role<'a>(view: &CallContext<'a>) -> Result<&'a Role, ApiError> {
    Ok(view.directory.role(view.required("RoleName")?)?)
}

fn max_session_seconds(view: &CallContext<'_>) -> Result<Option<u32>, ApiError> {
    let seconds = view.get("MaxSessionDuration").map(str::parse).transpose();
    seconds.map_err(|_| {
        ApiError::new(
            "ValidationError",
            400,
            "MaxSessionDuration must be a number of seconds.",
        )
    })
}

pub(super) fn create(view: &CallContext<'_>) -> ChangeResult {
    let settings = RoleUpdate {
        trust: Some(view.required("AssumeRolePolicyDocument")?),
        description: view.get("Description"),
        session_s_max: max_session_seconds(view)?,
    };
    let boundary = view.get("PermissionsBoundary");
    let naming = view.entity_spec("RoleName")?;
    let (changes, role) =
        view.directory
            .create_role(naming, boundary, settings, &view.generated.creation)?;
    Ok((
        changes,
        Xml::default().element("Role", render::role_details(&role)),
    ))
}

pub(super) fn get(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let role = role(view)?;
    let trust = view
        .directory
        .with_current_principals(&role.trust, &role.trust_ids);
    Ok(Xml::default().element(
        "Role",
        render::role_details(&Role {
            trust,
            ..role.clone()
        }),
    ))
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let roles = view
        .directory
        .roles()
        .filter(|role| role.path().starts_with(prefix));
    page(
        view,
        "Roles",
        roles.map(|role| (role.entity.name.as_str(), role)),
        render::role,
    )
}

pub(super) fn update(view: &CallContext<'_>) -> ChangeResult {
    let description = view.call.parameters.get_raw("Description");
    let settings = RoleUpdate {
        description,
        session_s_max: max_session_seconds(view)?,
        ..RoleUpdate::default()
    };
    Ok((
        view.directory
            .update_role(view.required("RoleName")?, settings)?,
        Xml::default(),
    ))
}

pub(super) fn update_description(view: &CallContext<'_>) -> ChangeResult {
    let (name, description) = (
        view.required("RoleName")?,
        view.call.parameters.get_raw("Description"),
    );
    let mut role = view.directory.role(name)?.clone();
    let settings = RoleUpdate {
        description,
        ..RoleUpdate::default()
    };
    let changes = view.directory.update_role(name, settings)?;
    role.description = description
        .filter(|text| !text.is_empty())
        .map(str::to_owned);
    Ok((
        changes,
        Xml::default().element("Role", render::role_details(&role)),
    ))
}

pub(super) fn update_trust_policy(view: &CallContext<'_>) -> ChangeResult {
    let settings = RoleUpdate {
        trust: Some(view.required("PolicyDocument")?),
        ..RoleUpdate::default()
    };
    Ok((
        view.directory
            .update_role(view.required("RoleName")?, settings)?,
        Xml::default(),
    ))
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory.delete_role(view.required("RoleName")?)?,
        Xml::default(),
    ))
}

pub(super) fn tag(view: &CallContext<'_>) -> ChangeResult {
    let tags = view.tags()?;
    Ok((
        view.directory
            .tag_role(view.required("RoleName")?, |known| known.extend(tags))?,
        Xml::default(),
    ))
}

pub(super) fn untag(view: &CallContext<'_>) -> ChangeResult {
    let keys = view.call.parameters.list("TagKeys");
    let name = view.required("RoleName")?;
    let changes = view.directory.tag_role(name, |known| {
        known.retain(|key, _| !keys.contains(&key.as_str()));
    })?;
    Ok((changes, Xml::default()))
}

pub(super) fn tags(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let tags = role(view)?.entity.tags.iter();
    page(
        view,
        "Tags",
        tags.map(|tag| (tag.0.as_str(), tag)),
        render::tag,
    )
}

pub(super) fn put_boundary(view: &CallContext<'_>) -> ChangeResult {
    let boundary = Some(view.required("PermissionsBoundary")?);
    Ok((
        view.directory
            .set_role_boundary(view.required("RoleName")?, boundary)?,
        Xml::default(),
    ))
}

pub(super) fn delete_boundary(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory
            .set_role_boundary(view.required("RoleName")?, None)?,
        Xml::default(),
    ))
}

/// Always empty, since there are no compute instances that could assume a role.
pub(super) fn instance_profiles(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    if view.get("RoleName").is_some() {
        role(view)?;
    }
    Ok(Xml::default()
        .members("InstanceProfiles", [])
        .text("IsTruncated", "false"))
}
