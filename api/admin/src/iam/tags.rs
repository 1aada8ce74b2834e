//! IAM operations on tags. The operation's name determines the kind of entity.

use super::page::render_page;
use super::view::CallContext;
use super::{ChangeResult, policies, providers, render, roles, users};
use crate::response::{ApiError, Xml};
use std::collections::BTreeMap;

pub(super) fn tag(ctx: &CallContext<'_>) -> ChangeResult {
    let new_tags = ctx.parse_tags()?;
    update(ctx, |tags| tags.extend(new_tags))
}

pub(super) fn untag(ctx: &CallContext<'_>) -> ChangeResult {
    let keys = ctx.call.parameters.get_list("TagKeys");
    update(ctx, |tags| {
        tags.retain(|key, _| !keys.contains(&key.as_str()));
    })
}

fn update(
    ctx: &CallContext<'_>,
    modify: impl FnOnce(&mut BTreeMap<String, String>),
) -> ChangeResult {
    let directory = ctx.directory;
    let changes = match &*ctx.call.operation_name {
        "TagUser" | "UntagUser" => {
            directory.update_user_tags(ctx.required_parameter("UserName")?, modify)
        }
        "TagRole" | "UntagRole" => {
            directory.update_role_tags(ctx.required_parameter("RoleName")?, modify)
        }
        "TagPolicy" | "UntagPolicy" => {
            directory.update_policy_tags(ctx.required_parameter("PolicyArn")?, modify)
        }
        _ => return providers::update_requested_provider(ctx, |oidc| modify(&mut oidc.tags)),
    };
    Ok((changes?, Xml::default()))
}

pub(super) fn list(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let entity = match &*ctx.call.operation_name {
        "ListUserTags" => &users::requested_user(ctx)?.entity,
        "ListRoleTags" => &roles::requested_role(ctx)?.entity,
        _ => &policies::requested_policy(ctx)?.entity,
    };
    let tags = entity.tags.iter().map(|tag| (tag.0.as_str(), tag));
    render_page(ctx, "Tags", tags, render::tag)
}
