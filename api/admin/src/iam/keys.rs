//! IAM operations on access keys.

use super::ChangeResult;
use super::page::page;
use super::render;
use super::users;
use super::view::CallContext;
use crate::call::Call;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::KeyView;
use tenfour_ops::{Backend, key_usage};

pub(super) fn create(view: &CallContext<'_>) -> ChangeResult {
    if view.is_about_root() {
        let text = "Root has exactly one access key. Use `tenfour admin user rotate-secret` to change \
             its secret.";
        return Err(ApiError::new("LimitExceeded", 409, text));
    }
    let user = users::user(view)?;
    let generated = view.generated;
    let changes = view.directory.create_key(
        &user.entity.name,
        &generated.access_key,
        &generated.creation,
    )?;
    let key = KeyView {
        access_key: &generated.access_key,
        is_enabled: true,
        created_s: generated.creation.now_s,
    };
    let xml =
        render::key(Some(&user.entity.name), key).text("SecretAccessKey", &generated.secret_key);
    Ok((changes, Xml::default().element("AccessKey", xml)))
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let render_keys = |user, keys: Vec<KeyView<'_>>| {
        let keys = keys.into_iter().map(|key| (key.access_key, key));
        page(view, "AccessKeyMetadata", keys, |key| {
            render::key(user, key)
        })
    };
    if view.is_about_root() {
        return render_keys(None, view.directory.root_keys().collect());
    }
    let user = users::user(view)?;
    render_keys(
        Some(&user.entity.name),
        view.directory.keys_of(user).collect(),
    )
}

pub(super) fn update(view: &CallContext<'_>) -> ChangeResult {
    let is_enabled = match view.required("Status")? {
        "Active" => true,
        "Inactive" => false,
        _ => {
            return Err(ApiError::new(
                "ValidationError",
                400,
                "Status must be Active or Inactive.",
            ));
        }
    };
    let changes =
        view.directory
            .enable_key(key_owner(view)?, view.required("AccessKeyId")?, is_enabled)?;
    Ok((changes, Xml::default()))
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    let key = view.required("AccessKeyId")?;
    let owns_buckets = !view.config.buckets_of(key).is_empty();
    Ok((
        view.directory
            .remove_key(key_owner(view)?, key, owns_buckets)?,
        Xml::default(),
    ))
}

/// Returns the name of the user whose key is being changed. Root's key cannot be deactivated or
/// deleted, because that could not be undone.
fn key_owner<'a>(view: &CallContext<'a>) -> Result<&'a str, ApiError> {
    if view.is_about_root() {
        let text = "The root access key cannot be deactivated or deleted. Use `tenfour admin user \
             rotate-secret` to revoke its secret.";
        return Err(ApiError::new("AccessDenied", 403, text));
    }
    view.user_name()
}

/// Returns the key's owner. [`with_last_use`] adds the rest of the response.
pub(super) fn last_used(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let key = view.required("AccessKeyId")?;
    let user = view
        .directory
        .holder_of(key)
        .filter(|user| !user.has_retired(key))
        .map(|user| user.entity.name.as_str());
    if user.is_none()
        && !view
            .directory
            .root_keys()
            .any(|known| known.access_key == key)
    {
        let text = format!("The Access Key with id {key} cannot be found.");
        return Err(ApiError::new("NoSuchEntity", 404, text));
    }
    Ok(Xml::default().optional_text("UserName", user))
}

/// Adds the last use of the requested access key to the response.
pub(super) async fn with_last_use(
    backend: &dyn Backend,
    call: &Call,
    response: Xml,
) -> Result<Xml, ApiError> {
    let used = key_usage::last_use(backend, call.parameters.required("AccessKeyId")?).await?;
    let last_use = match used {
        Some(used) => Xml::default()
            .text("LastUsedDate", render::date(used.at_ms / 1000))
            .text("ServiceName", used.service)
            .text("Region", used.region),
        // Matches the AWS response for a key that was never used.
        None => Xml::default()
            .text("ServiceName", "N/A")
            .text("Region", "N/A"),
    };
    Ok(response.element("AccessKeyLastUsed", last_use))
}
