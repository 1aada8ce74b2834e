//! IAM operations on OpenID Connect providers, whose tokens can be exchanged for a role's
//! credentials.

use super::ChangeResult;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use std::collections::BTreeSet;
use tenfour_access::directory::{Document as _, OidcProvider};

fn requested_provider_arn<'a>(ctx: &CallContext<'a>) -> Result<&'a str, ApiError> {
    ctx.required_parameter("OpenIDConnectProviderArn")
}

fn list_parameter_as_set(ctx: &CallContext<'_>, parameter_name: &str) -> BTreeSet<String> {
    ctx.call
        .parameters
        .get_list(parameter_name)
        .into_iter()
        .map(str::to_owned)
        .collect()
}

fn requested_thumbprints(ctx: &CallContext<'_>) -> BTreeSet<String> {
    list_parameter_as_set(ctx, "ThumbprintList")
        .into_iter()
        .map(|thumbprint| thumbprint.to_ascii_lowercase())
        .collect()
}

pub(super) fn create(ctx: &CallContext<'_>) -> ChangeResult {
    let (changes, provider) = ctx.directory.create_provider(
        ctx.required_parameter("Url")?,
        list_parameter_as_set(ctx, "ClientIDList"),
        requested_thumbprints(ctx),
        ctx.parse_tags()?,
        &ctx.generated_values.creation,
    )?;
    let response = Xml::default().text_element("OpenIDConnectProviderArn", provider.arn());
    let tags = render::tags(&provider.tags).collect::<Vec<_>>();
    Ok((
        changes,
        if tags.is_empty() {
            response
        } else {
            response.member_list("Tags", tags)
        },
    ))
}

pub(super) fn get_provider(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let provider = ctx.directory.provider(requested_provider_arn(ctx)?)?;
    Ok(Xml::default()
        .text_element("Url", &provider.name)
        .text_member_list("ClientIDList", &provider.client_ids)
        .text_member_list("ThumbprintList", &provider.thumbprints)
        .text_element("CreateDate", render::format_date(provider.created_s))
        .member_list("Tags", render::tags(&provider.tags)))
}

pub(super) fn list_providers(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let arn_elements = ctx
        .directory
        .providers()
        .map(|provider| Xml::default().text_element("Arn", provider.arn()));
    Ok(Xml::default().member_list("OpenIDConnectProviderList", arn_elements))
}

pub(super) fn delete(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .delete_provider(requested_provider_arn(ctx)?)?,
        Xml::default(),
    ))
}

pub(super) fn update_requested_provider(
    ctx: &CallContext<'_>,
    modify: impl FnOnce(&mut OidcProvider),
) -> ChangeResult {
    Ok((
        ctx.directory
            .update_provider(requested_provider_arn(ctx)?, modify)?,
        Xml::default(),
    ))
}

pub(super) fn update_thumbprints(ctx: &CallContext<'_>) -> ChangeResult {
    update_requested_provider(ctx, |provider| {
        provider.thumbprints = requested_thumbprints(ctx);
    })
}

pub(super) fn add_client_id(ctx: &CallContext<'_>) -> ChangeResult {
    let client_id = ctx.required_parameter("ClientID")?;
    update_requested_provider(ctx, |provider| {
        provider.client_ids.extend([client_id.to_owned()]);
    })
}

pub(super) fn remove_client_id(ctx: &CallContext<'_>) -> ChangeResult {
    let client_id = ctx.required_parameter("ClientID")?;
    update_requested_provider(ctx, |provider| {
        provider
            .client_ids
            .retain(|existing_id| existing_id != client_id);
    })
}
