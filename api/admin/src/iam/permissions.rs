//! IAM operations on the inline and attached policies of users, groups and roles.

use super::ChangeResult;
use super::page::render_page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::PolicyHolder;

/// Returns the user, group or role that the call applies to. The operation's name, such as
/// `PutGroupPolicy`, determines which of the three it is.
fn policy_holder<'a>(ctx: &CallContext<'a>) -> Result<PolicyHolder<'a>, ApiError> {
    let operation_name_contains = |holder_kind: &str| ctx.call.operation_name.contains(holder_kind);
    Ok(if operation_name_contains("User") {
        PolicyHolder::User(ctx.required_parameter("UserName")?)
    } else if operation_name_contains("Group") {
        PolicyHolder::Group(ctx.required_parameter("GroupName")?)
    } else {
        PolicyHolder::Role(ctx.required_parameter("RoleName")?)
    })
}

pub(super) fn put(ctx: &CallContext<'_>) -> ChangeResult {
    let policy_name = ctx.required_parameter("PolicyName")?;
    let document = ctx.required_parameter("PolicyDocument")?;
    Ok((
        ctx.directory
            .put_inline_policy(policy_holder(ctx)?, policy_name, document)?,
        Xml::default(),
    ))
}

pub(super) fn get_inline_policy(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let holder = policy_holder(ctx)?;
    let policy_name = ctx.required_parameter("PolicyName")?;
    let document = ctx.directory.inline_policy(holder, policy_name)?;
    let (element_name, holder_name) = match holder {
        PolicyHolder::User(user_name) => ("UserName", user_name),
        PolicyHolder::Group(group_name) => ("GroupName", group_name),
        PolicyHolder::Role(role_name) => ("RoleName", role_name),
    };
    let response = Xml::default()
        .text_element(element_name, holder_name)
        .text_element("PolicyName", policy_name);
    Ok(response.text_element("PolicyDocument", render::encode_policy_document(document)))
}

pub(super) fn delete(ctx: &CallContext<'_>) -> ChangeResult {
    let policy_name = ctx.required_parameter("PolicyName")?;
    Ok((
        ctx.directory
            .delete_inline_policy(policy_holder(ctx)?, policy_name)?,
        Xml::default(),
    ))
}

pub(super) fn list_inline_policies(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let policy_names = ctx
        .directory
        .policy_set_of(policy_holder(ctx)?)?
        .inline
        .keys();
    render_page(
        ctx,
        "PolicyNames",
        policy_names.map(|name| (name.as_str(), name)),
        |name| Xml::text_node(name),
    )
}

pub(super) fn attach(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .attach_policy(policy_holder(ctx)?, ctx.required_parameter("PolicyArn")?)?,
        Xml::default(),
    ))
}

pub(super) fn detach(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .detach_policy(policy_holder(ctx)?, ctx.required_parameter("PolicyArn")?)?,
        Xml::default(),
    ))
}

pub(super) fn list_attached_policies(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let policy_arns = ctx
        .directory
        .policy_set_of(policy_holder(ctx)?)?
        .attached
        .iter();
    render_page(
        ctx,
        "AttachedPolicies",
        policy_arns.map(|arn| (arn.as_str(), arn)),
        |arn| render::attached_policy(arn),
    )
}
