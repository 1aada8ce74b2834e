//! IAM operations on roles.

use super::ChangeResult;
use super::page::render_page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document as _, Role, RoleUpdate};

pub(super) fn requested_role<'a>(ctx: &CallContext<'a>) -> Result<&'a Role, ApiError> {
    Ok(ctx.directory.role(ctx.required_parameter("RoleName")?)?)
}

fn parse_max_session_duration_s(ctx: &CallContext<'_>) -> Result<Option<u32>, ApiError> {
    let duration_s = ctx
        .optional_parameter("MaxSessionDuration")
        .map(str::parse)
        .transpose();
    duration_s.map_err(|_| {
        ApiError::new(
            "ValidationError",
            400,
            "MaxSessionDuration must be a number of seconds.",
        )
    })
}

pub(super) fn create(ctx: &CallContext<'_>) -> ChangeResult {
    let role_update = RoleUpdate {
        trust_policy: Some(ctx.required_parameter("AssumeRolePolicyDocument")?),
        description: ctx.optional_parameter("Description"),
        max_session_duration_s: parse_max_session_duration_s(ctx)?,
    };
    let boundary_arn = ctx.optional_parameter("PermissionsBoundary");
    let entity_spec = ctx.entity_spec("RoleName")?;
    let (changes, role) = ctx.directory.create_role(
        entity_spec,
        boundary_arn,
        role_update,
        &ctx.generated_values.creation,
    )?;
    Ok((
        changes,
        Xml::default().element("Role", render::role_details(&role)),
    ))
}

pub(super) fn get_role(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let role = requested_role(ctx)?;
    let trust_policy = ctx
        .directory
        .render_with_current_principals(&role.trust, &role.trust_ids);
    Ok(Xml::default().element(
        "Role",
        render::role_details(&Role {
            trust: trust_policy,
            ..role.clone()
        }),
    ))
}

pub(super) fn list_roles(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let path_prefix = ctx.optional_parameter("PathPrefix").unwrap_or("/");
    let roles = ctx
        .directory
        .roles()
        .filter(|role| role.path().starts_with(path_prefix));
    render_page(
        ctx,
        "Roles",
        roles.map(|role| (role.entity.name.as_str(), role)),
        render::role_summary,
    )
}

pub(super) fn update(ctx: &CallContext<'_>) -> ChangeResult {
    let description = ctx.call.parameters.get_allowing_empty("Description");
    let role_update = RoleUpdate {
        description,
        max_session_duration_s: parse_max_session_duration_s(ctx)?,
        ..RoleUpdate::default()
    };
    Ok((
        ctx.directory
            .update_role(ctx.required_parameter("RoleName")?, role_update)?,
        Xml::default(),
    ))
}

pub(super) fn update_description(ctx: &CallContext<'_>) -> ChangeResult {
    let role_name = ctx.required_parameter("RoleName")?;
    let description = ctx.call.parameters.get_allowing_empty("Description");
    let mut role = ctx.directory.role(role_name)?.clone();
    let role_update = RoleUpdate {
        description,
        ..RoleUpdate::default()
    };
    let changes = ctx.directory.update_role(role_name, role_update)?;
    role.description = description
        .filter(|text| !text.is_empty())
        .map(str::to_owned);
    Ok((
        changes,
        Xml::default().element("Role", render::role_details(&role)),
    ))
}

pub(super) fn update_trust_policy(ctx: &CallContext<'_>) -> ChangeResult {
    let role_update = RoleUpdate {
        trust_policy: Some(ctx.required_parameter("PolicyDocument")?),
        ..RoleUpdate::default()
    };
    Ok((
        ctx.directory
            .update_role(ctx.required_parameter("RoleName")?, role_update)?,
        Xml::default(),
    ))
}

pub(super) fn delete(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .delete_role(ctx.required_parameter("RoleName")?)?,
        Xml::default(),
    ))
}

pub(super) fn put_boundary(ctx: &CallContext<'_>) -> ChangeResult {
    let boundary_arn = Some(ctx.required_parameter("PermissionsBoundary")?);
    Ok((
        ctx.directory
            .set_role_boundary(ctx.required_parameter("RoleName")?, boundary_arn)?,
        Xml::default(),
    ))
}

pub(super) fn delete_boundary(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .set_role_boundary(ctx.required_parameter("RoleName")?, None)?,
        Xml::default(),
    ))
}

/// Lists instance profiles. The list is always empty, because the cluster has no compute instances
/// that could assume a role.
pub(super) fn list_instance_profiles(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    if ctx.optional_parameter("RoleName").is_some() {
        requested_role(ctx)?;
    }
    Ok(super::users::empty_list("InstanceProfiles"))
}
