//! IAM operations on OpenID Connect providers, whose tokens can be exchanged for a role's
//! credentials.

use super::ChangeResult;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use std::collections::BTreeSet;
use tenfour_access::directory::{Document as _, OidcProvider};

fn arn<'a>(view: &CallContext<'a>) -> Result<&'a str, ApiError> {
    view.required("OpenIDConnectProviderArn")
}

fn list_as_set(view: &CallContext<'_>, list: &str) -> BTreeSet<String> {
    view.call
        .parameters
        .list(list)
        .into_iter()
        .map(str::to_owned)
        .collect()
}

fn digests(view: &CallContext<'_>) -> BTreeSet<String> {
    list_as_set(view, "ThumbprintList")
        .into_iter()
        .map(|digest| digest.to_ascii_lowercase())
        .collect()
}

pub(super) fn create(view: &CallContext<'_>) -> ChangeResult {
    let (changes, provider) = view.directory.create_provider(
        view.required("Url")?,
        list_as_set(view, "ClientIDList"),
        digests(view),
        view.tags()?,
        &view.generated.creation,
    )?;
    let response = Xml::default().text("OpenIDConnectProviderArn", provider.arn());
    let tags = render::tags(&provider.tags).collect::<Vec<_>>();
    Ok((
        changes,
        if tags.is_empty() {
            response
        } else {
            response.members("Tags", tags)
        },
    ))
}

pub(super) fn get(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let provider = view.directory.provider(arn(view)?)?;
    Ok(Xml::default()
        .text("Url", &provider.name)
        .texts("ClientIDList", &provider.client_ids)
        .texts("ThumbprintList", &provider.thumbprints)
        .text("CreateDate", render::date(provider.created_s))
        .members("Tags", render::tags(&provider.tags)))
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let arns = view
        .directory
        .providers()
        .map(|provider| Xml::default().text("Arn", provider.arn()));
    Ok(Xml::default().members("OpenIDConnectProviderList", arns))
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    Ok((view.directory.delete_provider(arn(view)?)?, Xml::default()))
}

fn update(view: &CallContext<'_>, change: impl FnOnce(&mut OidcProvider)) -> ChangeResult {
    Ok((
        view.directory.update_provider(arn(view)?, change)?,
        Xml::default(),
    ))
}

pub(super) fn thumbprints(view: &CallContext<'_>) -> ChangeResult {
    update(view, |provider| provider.thumbprints = digests(view))
}

pub(super) fn add_client(view: &CallContext<'_>) -> ChangeResult {
    let client = view.required("ClientID")?;
    update(view, |provider| {
        provider.client_ids.extend([client.to_owned()]);
    })
}

pub(super) fn remove_client(view: &CallContext<'_>) -> ChangeResult {
    let client = view.required("ClientID")?;
    update(view, |provider| {
        provider.client_ids.retain(|known| known != client);
    })
}

pub(super) fn tag(view: &CallContext<'_>) -> ChangeResult {
    let tags = view.tags()?;
    update(view, |provider| provider.tags.extend(tags))
}

pub(super) fn untag(view: &CallContext<'_>) -> ChangeResult {
    let keys = view.call.parameters.list("TagKeys");
    update(view, |provider| {
        provider.tags.retain(|key, _| !keys.contains(&key.as_str()));
    })
}
