//! IAM operations on users, including stubs for AWS user features that are not supported.

use super::ChangeResult;
use super::page::page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document as _, User};
use tenfour_ops::policy_check::unbound_deny;

pub(super) fn create(view: &CallContext<'_>) -> ChangeResult {
    let boundary = view.get("PermissionsBoundary");
    let (changes, user) = view.directory.create_user(
        view.entity_spec("UserName")?,
        boundary,
        &view.generated.creation,
    )?;
    Ok((
        changes,
        Xml::default().element("User", render::user_details(&user)),
    ))
}

pub(super) fn get(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    if view.is_about_root() {
        let root = Xml::default()
            .text("Path", "/")
            .text("UserName", "root")
            .text("UserId", tenfour_access::ACCOUNT)
            .text("Arn", &view.identity.principal.arn)
            .text("CreateDate", render::date(0));
        return Ok(Xml::default().element("User", root));
    }
    Ok(Xml::default().element("User", render::user_details(user(view)?)))
}

/// Returns the user that the call targets.
pub(super) fn user<'a>(view: &CallContext<'a>) -> Result<&'a User, ApiError> {
    Ok(view.directory.user(view.user_name()?)?)
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let users = view
        .directory
        .users()
        .filter(|user| user.path().starts_with(prefix));
    page(
        view,
        "Users",
        users.map(|user| (user.entity.name.as_str(), user)),
        render::user,
    )
}

pub(super) fn update(view: &CallContext<'_>) -> ChangeResult {
    let name = view.required("UserName")?;
    let changes = view
        .directory
        .update_user(name, view.get("NewUserName"), view.get("NewPath"))?;
    let arn = view.directory.user(name)?.arn();
    if view.renamed_arn().is_some_and(|new| new != arn)
        && let Some(policy) = unbound_deny(view.config, &arn)
    {
        let text = format!(
            "Renaming {arn} would end a Deny in the {policy}, which matches it by name. Store \
             that policy again, with the cluster at level 4 or later, and retry."
        );
        return Err(ApiError::new("InvalidInput", 400, text));
    }
    Ok((changes, Xml::default()))
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    let name = view.required("UserName")?;
    let changes = view.directory.delete_user(name)?;
    if let Some(owner) = &view.directory.user(name)?.owner
        && view
            .config
            .buckets
            .values()
            .any(|bucket| bucket.owner == *owner)
    {
        let text = "Cannot delete entity, must delete its buckets first. `tenfour admin user remove` \
             transfers them to root.";
        return Err(ApiError::new("DeleteConflict", 409, text));
    }
    Ok((changes, Xml::default()))
}

pub(super) fn tag(view: &CallContext<'_>) -> ChangeResult {
    let tags = view.tags()?;
    Ok((
        view.directory
            .tag_user(view.required("UserName")?, |known| known.extend(tags))?,
        Xml::default(),
    ))
}

pub(super) fn untag(view: &CallContext<'_>) -> ChangeResult {
    let keys = view.call.parameters.list("TagKeys");
    let name = view.required("UserName")?;
    let changes = view.directory.tag_user(name, |known| {
        known.retain(|key, _| !keys.contains(&key.as_str()));
    })?;
    Ok((changes, Xml::default()))
}

pub(super) fn tags(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let tags = user(view)?.entity.tags.iter();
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
            .set_user_boundary(view.required("UserName")?, boundary)?,
        Xml::default(),
    ))
}

pub(super) fn delete_boundary(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory
            .set_user_boundary(view.required("UserName")?, None)?,
        Xml::default(),
    ))
}

/// Returns an empty list for an unsupported user feature. Tools query these before deleting a user.
fn empty_user_list(view: &CallContext<'_>, list: &str) -> Result<Xml, ApiError> {
    if !view.is_about_root() {
        user(view)?;
    }
    Ok(empty_list(list))
}

fn empty_list(list: &str) -> Xml {
    Xml::default()
        .members(list, [])
        .text("IsTruncated", "false")
}

pub(super) fn mfa_devices(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_user_list(view, "MFADevices")
}

pub(super) fn certificates(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_user_list(view, "Certificates")
}

pub(super) fn ssh_keys(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_user_list(view, "SSHPublicKeys")
}

pub(super) fn service_credentials(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    empty_user_list(view, "ServiceSpecificCredentials")
}

pub(super) fn virtual_mfa_devices(_: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(empty_list("VirtualMFADevices"))
}

pub(super) fn login_profile(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    Err(no_login_profile(view)?)
}

pub(super) fn delete_login_profile(view: &CallContext<'_>) -> ChangeResult {
    Err(no_login_profile(view)?)
}

fn no_login_profile(view: &CallContext<'_>) -> Result<ApiError, ApiError> {
    let text = format!(
        "Login Profile for User {} cannot be found.",
        user(view)?.entity.name
    );
    Ok(ApiError::new("NoSuchEntity", 404, text))
}
