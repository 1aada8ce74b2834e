//! Operations on users, and on what users of Amazon have and these do not.

use super::Changed;
use super::page::page;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use tenfour_access::directory::{Document as _, User};
use tenfour_ops::policy_check::unbound_deny;

pub(super) fn create(view: &View<'_>) -> Changed {
    let boundary = view.get("PermissionsBoundary");
    let (changes, user) =
        view.directory.create_user(view.naming("UserName")?, boundary, &view.fresh.birth)?;
    Ok((changes, Xml::default().element("User", show::user_in_full(&user))))
}

pub(super) fn get(view: &View<'_>) -> Result<Xml, ApiError> {
    if view.is_about_root() {
        let root = Xml::default()
            .text("Path", "/")
            .text("UserName", "root")
            .text("UserId", tenfour_access::ACCOUNT)
            .text("Arn", &view.identity.principal.arn)
            .text("CreateDate", show::date(0));
        return Ok(Xml::default().element("User", root));
    }
    Ok(Xml::default().element("User", show::user_in_full(user(view)?)))
}

/// The user that the call is about.
pub(super) fn user<'a>(view: &View<'a>) -> Result<&'a User, ApiError> {
    Ok(view.directory.user(view.user_name()?)?)
}

pub(super) fn list(view: &View<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let users = view.directory.users().filter(|user| user.path().starts_with(prefix));
    page(view, "Users", users.map(|user| (user.entity.name.as_str(), user)), show::user)
}

pub(super) fn update(view: &View<'_>) -> Changed {
    let name = view.required("UserName")?;
    let changes = view.directory.update_user(name, view.get("NewUserName"), view.get("NewPath"))?;
    let arn = view.directory.user(name)?.arn();
    if view.renamed().is_some_and(|new| new != arn)
        && let Some(policy) = unbound_deny(view.config, &arn)
    {
        let text = format!(
            "Renaming {arn} would end a Deny in the {policy}, which matches it by name. Store that policy again, with the cluster at level 4 \
             or later, and retry."
        );
        return Err(ApiError::new("InvalidInput", 400, text));
    }
    Ok((changes, Xml::default()))
}

pub(super) fn delete(view: &View<'_>) -> Changed {
    let name = view.required("UserName")?;
    let changes = view.directory.delete_user(name)?;
    if let Some(owner) = &view.directory.user(name)?.owner
        && view.config.buckets.values().any(|bucket| bucket.owner == *owner)
    {
        let text = "Cannot delete entity, must delete its buckets first. `tenfour admin user remove` transfers them to root.";
        return Err(ApiError::new("DeleteConflict", 409, text));
    }
    Ok((changes, Xml::default()))
}

pub(super) fn tag(view: &View<'_>) -> Changed {
    let tags = view.tags()?;
    Ok((view.directory.tag_user(view.required("UserName")?, |known| known.extend(tags))?, Xml::default()))
}

pub(super) fn untag(view: &View<'_>) -> Changed {
    let keys = view.call.parameters.list("TagKeys");
    let name = view.required("UserName")?;
    let changes =
        view.directory.tag_user(name, |known| known.retain(|key, _| !keys.contains(&key.as_str())))?;
    Ok((changes, Xml::default()))
}

pub(super) fn tags(view: &View<'_>) -> Result<Xml, ApiError> {
    let tags = user(view)?.entity.tags.iter();
    page(view, "Tags", tags.map(|tag| (tag.0.as_str(), tag)), show::tag)
}

pub(super) fn bound(view: &View<'_>) -> Changed {
    let boundary = Some(view.required("PermissionsBoundary")?);
    Ok((view.directory.bound_user(view.required("UserName")?, boundary)?, Xml::default()))
}

pub(super) fn unbound(view: &View<'_>) -> Changed {
    Ok((view.directory.bound_user(view.required("UserName")?, None)?, Xml::default()))
}

/// What a user never has here. Programs ask for it before they remove a user.
fn none(view: &View<'_>, list: &str) -> Result<Xml, ApiError> {
    if !view.is_about_root() {
        user(view)?;
    }
    Ok(nothing(list))
}

fn nothing(list: &str) -> Xml {
    Xml::default().members(list, []).text("IsTruncated", "false")
}

pub(super) fn mfa_devices(view: &View<'_>) -> Result<Xml, ApiError> {
    none(view, "MFADevices")
}

pub(super) fn certificates(view: &View<'_>) -> Result<Xml, ApiError> {
    none(view, "Certificates")
}

pub(super) fn ssh_keys(view: &View<'_>) -> Result<Xml, ApiError> {
    none(view, "SSHPublicKeys")
}

pub(super) fn service_credentials(view: &View<'_>) -> Result<Xml, ApiError> {
    none(view, "ServiceSpecificCredentials")
}

pub(super) fn virtual_mfa_devices(_: &View<'_>) -> Result<Xml, ApiError> {
    Ok(nothing("VirtualMFADevices"))
}

pub(super) fn login_profile(view: &View<'_>) -> Result<Xml, ApiError> {
    Err(no_login_profile(view)?)
}

pub(super) fn delete_login_profile(view: &View<'_>) -> Changed {
    Err(no_login_profile(view)?)
}

fn no_login_profile(view: &View<'_>) -> Result<ApiError, ApiError> {
    let text = format!("Login Profile for User {} cannot be found.", user(view)?.entity.name);
    Ok(ApiError::new("NoSuchEntity", 404, text))
}
