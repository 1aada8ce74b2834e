//! IAM operations on users, including stubs for AWS user features that are not supported.

use super::ChangeResult;
use super::page::render_page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document as _, User};
use tenfour_ops::policy_check::find_unbound_deny;

pub(super) fn create(ctx: &CallContext<'_>) -> ChangeResult {
    let boundary_arn = ctx.optional_parameter("PermissionsBoundary");
    let (changes, user) = ctx.directory.create_user(
        ctx.entity_spec("UserName")?,
        boundary_arn,
        &ctx.generated_values.creation,
    )?;
    Ok((
        changes,
        Xml::default().element("User", render::user_details(&user)),
    ))
}

pub(super) fn get_user(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    if ctx.targets_root() {
        let root_xml = Xml::default()
            .text_element("Path", "/")
            .text_element("UserName", "root")
            .text_element("UserId", tenfour_access::ACCOUNT_ID)
            .text_element("Arn", &ctx.caller_identity.principal.arn)
            .text_element("CreateDate", render::format_date(0));
        return Ok(Xml::default().element("User", root_xml));
    }
    Ok(Xml::default().element("User", render::user_details(requested_user(ctx)?)))
}

/// Returns the user named by the `UserName` parameter, or the calling user if that parameter is
/// absent.
pub(super) fn requested_user<'a>(ctx: &CallContext<'a>) -> Result<&'a User, ApiError> {
    Ok(ctx.directory.user(ctx.user_name()?)?)
}

pub(super) fn list_users(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let path_prefix = ctx.optional_parameter("PathPrefix").unwrap_or("/");
    let users = ctx
        .directory
        .users()
        .filter(|user| user.path().starts_with(path_prefix));
    render_page(
        ctx,
        "Users",
        users.map(|user| (user.entity.name.as_str(), user)),
        render::user_summary,
    )
}

pub(super) fn update(ctx: &CallContext<'_>) -> ChangeResult {
    let user_name = ctx.required_parameter("UserName")?;
    let changes = ctx.directory.update_user(
        user_name,
        ctx.optional_parameter("NewUserName"),
        ctx.optional_parameter("NewPath"),
    )?;
    let old_arn = ctx.directory.user(user_name)?.arn();
    if ctx
        .arn_after_rename()
        .is_some_and(|new_arn| new_arn != old_arn)
        && let Some(policy_label) = find_unbound_deny(ctx.config, &old_arn)
    {
        let message = format!(
            "Cannot rename {old_arn}: a Deny statement in the {policy_label} matches the user by name, and \
             would stop applying. Save that policy again at cluster feature level 4 or later, \
             then retry the rename."
        );
        return Err(ApiError::new("InvalidInput", 400, message));
    }
    Ok((changes, Xml::default()))
}

pub(super) fn delete(ctx: &CallContext<'_>) -> ChangeResult {
    let user_name = ctx.required_parameter("UserName")?;
    let changes = ctx.directory.delete_user(user_name)?;
    if let Some(owner) = &ctx.directory.user(user_name)?.owner
        && ctx
            .config
            .buckets
            .values()
            .any(|bucket| bucket.owner == *owner)
    {
        let message = "Cannot delete entity, must delete its buckets first. Alternatively, `tenfour admin user remove` \
             deletes the user and transfers the buckets to root.";
        return Err(ApiError::new("DeleteConflict", 409, message));
    }
    Ok((changes, Xml::default()))
}

pub(super) fn put_boundary(ctx: &CallContext<'_>) -> ChangeResult {
    let boundary_arn = Some(ctx.required_parameter("PermissionsBoundary")?);
    Ok((
        ctx.directory
            .set_user_boundary(ctx.required_parameter("UserName")?, boundary_arn)?,
        Xml::default(),
    ))
}

pub(super) fn delete_boundary(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .set_user_boundary(ctx.required_parameter("UserName")?, None)?,
        Xml::default(),
    ))
}

/// Returns an empty list for an unsupported user feature, such as MFA devices. The call must
/// succeed, because IAM tools list these items before they delete a user.
fn empty_list_for_user(ctx: &CallContext<'_>, element_name: &str) -> Result<Xml, ApiError> {
    if !ctx.targets_root() {
        requested_user(ctx)?;
    }
    Ok(empty_list(element_name))
}

pub(super) fn empty_list(element_name: &str) -> Xml {
    Xml::default()
        .member_list(element_name, [])
        .text_element("IsTruncated", "false")
}

pub(super) fn list_mfa_devices(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_list_for_user(ctx, "MFADevices")
}

pub(super) fn list_signing_certificates(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_list_for_user(ctx, "Certificates")
}

pub(super) fn list_ssh_keys(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_list_for_user(ctx, "SSHPublicKeys")
}

pub(super) fn list_service_credentials(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_list_for_user(ctx, "ServiceSpecificCredentials")
}

pub(super) fn list_virtual_mfa_devices(_: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(empty_list("VirtualMFADevices"))
}

pub(super) fn get_login_profile(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    Err(missing_login_profile_error(ctx)?)
}

pub(super) fn delete_login_profile(ctx: &CallContext<'_>) -> ChangeResult {
    Err(missing_login_profile_error(ctx)?)
}

fn missing_login_profile_error(ctx: &CallContext<'_>) -> Result<ApiError, ApiError> {
    let message = format!(
        "Login Profile for User {} cannot be found.",
        requested_user(ctx)?.entity.name
    );
    Ok(ApiError::new("NoSuchEntity", 404, message))
}
