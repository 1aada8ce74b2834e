//! Operations on the policies of users, groups and roles: their own, and those that are attached to them.

use super::Changed;
use super::page::page;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use tenfour_access::directory::Holder;

/// Who the call is about: its name says it, as in `PutGroupPolicy`.
fn holder<'a>(view: &View<'a>) -> Result<Holder<'a>, ApiError> {
    let is_of = |kind: &str| view.call.action.contains(kind);
    Ok(if is_of("User") {
        Holder::User(view.required("UserName")?)
    } else if is_of("Group") {
        Holder::Group(view.required("GroupName")?)
    } else {
        Holder::Role(view.required("RoleName")?)
    })
}

pub(super) fn put(view: &View<'_>) -> Changed {
    let (name, text) = (view.required("PolicyName")?, view.required("PolicyDocument")?);
    Ok((view.directory.put_inline(holder(view)?, name, text)?, Xml::default()))
}

pub(super) fn get(view: &View<'_>) -> Result<Xml, ApiError> {
    let (holder, name) = (holder(view)?, view.required("PolicyName")?);
    let text = view.directory.inline_policy(holder, name)?;
    let (kind, of) = match holder {
        Holder::User(name) => ("UserName", name),
        Holder::Group(name) => ("GroupName", name),
        Holder::Role(name) => ("RoleName", name),
    };
    let answer = Xml::default().text(kind, of).text("PolicyName", name);
    Ok(answer.text("PolicyDocument", show::document(text)))
}

pub(super) fn delete(view: &View<'_>) -> Changed {
    let name = view.required("PolicyName")?;
    Ok((view.directory.delete_inline(holder(view)?, name)?, Xml::default()))
}

pub(super) fn list(view: &View<'_>) -> Result<Xml, ApiError> {
    let names = view.directory.rights(holder(view)?)?.inline.keys();
    page(view, "PolicyNames", names.map(|name| (name.as_str(), name)), |name| Xml::plain(name))
}

pub(super) fn attach(view: &View<'_>) -> Changed {
    Ok((view.directory.attach(holder(view)?, view.required("PolicyArn")?)?, Xml::default()))
}

pub(super) fn detach(view: &View<'_>) -> Changed {
    Ok((view.directory.detach(holder(view)?, view.required("PolicyArn")?)?, Xml::default()))
}

pub(super) fn attached(view: &View<'_>) -> Result<Xml, ApiError> {
    let arns = view.directory.rights(holder(view)?)?.attached.iter();
    page(view, "AttachedPolicies", arns.map(|arn| (arn.as_str(), arn)), |arn| show::attached(arn))
}
