//! Operations on OpenID Connect providers, whose tokens can be exchanged for a role's credentials.

use super::Changed;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use std::collections::BTreeSet;
use tenfour_access::directory::{Document as _, OidcProvider};

fn arn<'a>(view: &View<'a>) -> Result<&'a str, ApiError> {
    view.required("OpenIDConnectProviderArn")
}

fn set(view: &View<'_>, list: &str) -> BTreeSet<String> {
    view.call.parameters.list(list).into_iter().map(str::to_owned).collect()
}

fn digests(view: &View<'_>) -> BTreeSet<String> {
    set(view, "ThumbprintList").into_iter().map(|digest| digest.to_ascii_lowercase()).collect()
}

pub(super) fn create(view: &View<'_>) -> Changed {
    let (changes, provider) = view.directory.create_provider(
        view.required("Url")?,
        set(view, "ClientIDList"),
        digests(view),
        view.tags()?,
        &view.fresh.birth,
    )?;
    let answer = Xml::default().text("OpenIDConnectProviderArn", provider.arn());
    let tags = show::tags(&provider.tags).collect::<Vec<_>>();
    Ok((changes, if tags.is_empty() { answer } else { answer.members("Tags", tags) }))
}

pub(super) fn get(view: &View<'_>) -> Result<Xml, ApiError> {
    let provider = view.directory.provider(arn(view)?)?;
    Ok(Xml::default()
        .text("Url", &provider.name)
        .texts("ClientIDList", &provider.client_ids)
        .texts("ThumbprintList", &provider.thumbprints)
        .text("CreateDate", show::date(provider.created_s))
        .members("Tags", show::tags(&provider.tags)))
}

pub(super) fn list(view: &View<'_>) -> Result<Xml, ApiError> {
    let arns = view.directory.providers().map(|provider| Xml::default().text("Arn", provider.arn()));
    Ok(Xml::default().members("OpenIDConnectProviderList", arns))
}

pub(super) fn delete(view: &View<'_>) -> Changed {
    Ok((view.directory.delete_provider(arn(view)?)?, Xml::default()))
}

fn update(view: &View<'_>, change: impl FnOnce(&mut OidcProvider)) -> Changed {
    Ok((view.directory.update_provider(arn(view)?, change)?, Xml::default()))
}

pub(super) fn thumbprints(view: &View<'_>) -> Changed {
    update(view, |provider| provider.thumbprints = digests(view))
}

pub(super) fn add_client(view: &View<'_>) -> Changed {
    let client = view.required("ClientID")?;
    update(view, |provider| provider.client_ids.extend([client.to_owned()]))
}

pub(super) fn remove_client(view: &View<'_>) -> Changed {
    let client = view.required("ClientID")?;
    update(view, |provider| provider.client_ids.retain(|known| known != client))
}

pub(super) fn tag(view: &View<'_>) -> Changed {
    let tags = view.tags()?;
    update(view, |provider| provider.tags.extend(tags))
}

pub(super) fn untag(view: &View<'_>) -> Changed {
    let keys = view.call.parameters.list("TagKeys");
    update(view, |provider| provider.tags.retain(|key, _| !keys.contains(&key.as_str())))
}
