//! IAM operations on the inline and attached policies of users, groups and roles.

use super::ChangeResult;
use super::page::page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::PolicyHolder;

/// Returns the targeted user, group or role. The kind follows from the operation name, such as
/// `PutGroupPolicy`.
fn holder<'a>(view: &CallContext<'a>) -> Result<PolicyHolder<'a>, ApiError> {
    let is_of = |kind: &str| view.call.action.contains(kind);
    Ok(if is_of("User") {
        PolicyHolder::User(view.required("UserName")?)
    } else if is_of("Group") {
        PolicyHolder::Group(view.required("GroupName")?)
    } else {
        PolicyHolder::Role(view.required("RoleName")?)
    })
}

pub(super) fn put(view: &CallContext<'_>) -> ChangeResult {
    let (name, text) = (
        view.required("PolicyName")?,
        view.required("PolicyDocument")?,
    );
    Ok((
        view.directory.put_inline(holder(view)?, name, text)?,
        Xml::default(),
    ))
}

pub(super) fn get(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let (holder, name) = (holder(view)?, view.required("PolicyName")?);
    let text = view.directory.inline_policy(holder, name)?;
    let (kind, holder_name) = match holder {
        PolicyHolder::User(name) => ("UserName", name),
        PolicyHolder::Group(name) => ("GroupName", name),
        PolicyHolder::Role(name) => ("RoleName", name),
    };
    let response = Xml::default()
        .text(kind, holder_name)
        .text("PolicyName", name);
    Ok(response.text("PolicyDocument", render::document(text)))
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    let name = view.required("PolicyName")?;
    Ok((
        view.directory.delete_inline(holder(view)?, name)?,
        Xml::default(),
    ))
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let names = view.directory.permissions(holder(view)?)?.inline.keys();
    page(
        view,
        "PolicyNames",
        names.map(|name| (name.as_str(), name)),
        |name| Xml::plain(name),
    )
}

pub(super) fn attach(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory
            .attach(holder(view)?, view.required("PolicyArn")?)?,
        Xml::default(),
    ))
}

pub(super) fn detach(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory
            .detach(holder(view)?, view.required("PolicyArn")?)?,
        Xml::default(),
    ))
}

pub(super) fn attached(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let arns = view.directory.permissions(holder(view)?)?.attached.iter();
    page(
        view,
        "AttachedPolicies",
        arns.map(|arn| (arn.as_str(), arn)),
        |arn| render::attached(arn),
    )
}
