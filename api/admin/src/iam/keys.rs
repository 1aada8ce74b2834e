//! IAM operations on access keys.

use super::ChangeResult;
use super::page::render_page;
use super::render;
use super::users;
use super::view::CallContext;
use crate::call::Call;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::AccessKeyInfo;
use tenfour_ops::{Backend, key_usage};

pub(super) fn create_access_key(ctx: &CallContext<'_>) -> ChangeResult {
    if ctx.targets_root() {
        let message = "Root has exactly one access key. Use `tenfour admin user rotate-secret` to change \
             its secret.";
        return Err(ApiError::new("LimitExceeded", 409, message));
    }
    let user = users::requested_user(ctx)?;
    let generated_values = ctx.generated_values;
    let changes = ctx.directory.create_key(
        &user.entity.name,
        &generated_values.access_key_id,
        &generated_values.creation,
    )?;
    let key = AccessKeyInfo {
        access_key: &generated_values.access_key_id,
        is_enabled: true,
        created_s: generated_values.creation.now_s,
    };
    let xml = render::access_key_metadata(Some(&user.entity.name), key)
        .text_element("SecretAccessKey", &generated_values.secret_key);
    Ok((changes, Xml::default().element("AccessKey", xml)))
}

pub(super) fn list_access_keys(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let render_keys = |user_name, keys: Vec<AccessKeyInfo<'_>>| {
        let keys = keys.into_iter().map(|key| (key.access_key, key));
        render_page(ctx, "AccessKeyMetadata", keys, |key| {
            render::access_key_metadata(user_name, key)
        })
    };
    if ctx.targets_root() {
        return render_keys(None, ctx.directory.root_keys().collect());
    }
    let user = users::requested_user(ctx)?;
    render_keys(
        Some(&user.entity.name),
        ctx.directory.user_keys(user).collect(),
    )
}

pub(super) fn update_access_key(ctx: &CallContext<'_>) -> ChangeResult {
    let is_enabled = match ctx.required_parameter("Status")? {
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
    let changes = ctx.directory.set_key_enabled(
        key_owner_name(ctx)?,
        ctx.required_parameter("AccessKeyId")?,
        is_enabled,
    )?;
    Ok((changes, Xml::default()))
}

pub(super) fn delete_access_key(ctx: &CallContext<'_>) -> ChangeResult {
    let access_key_id = ctx.required_parameter("AccessKeyId")?;
    let key_owns_buckets = !ctx.config.buckets_owned_by(access_key_id).is_empty();
    Ok((
        ctx.directory
            .remove_key(key_owner_name(ctx)?, access_key_id, key_owns_buckets)?,
        Xml::default(),
    ))
}

/// Returns the name of the user whose key is being changed. Fails for root, because deactivating or
/// deleting root's only key would lock root out permanently.
fn key_owner_name<'a>(ctx: &CallContext<'a>) -> Result<&'a str, ApiError> {
    if ctx.targets_root() {
        let message = "The root access key cannot be deactivated or deleted. Use `tenfour admin user \
             rotate-secret` to revoke its secret.";
        return Err(ApiError::new("AccessDenied", 403, message));
    }
    ctx.user_name()
}

/// `GetAccessKeyLastUsed`: checks that the access key exists, and returns the name of its user.
/// [`append_last_use`] adds the rest of the response.
pub(super) fn get_access_key_last_used(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let access_key_id = ctx.required_parameter("AccessKeyId")?;
    let user_name = ctx
        .directory
        .user_for_key(access_key_id)
        .filter(|user| !user.is_retired_key(access_key_id))
        .map(|user| user.entity.name.as_str());
    if user_name.is_none()
        && !ctx
            .directory
            .root_keys()
            .any(|root_key| root_key.access_key == access_key_id)
    {
        let message = format!("The Access Key with id {access_key_id} cannot be found.");
        return Err(ApiError::new("NoSuchEntity", 404, message));
    }
    Ok(Xml::default().optional_text_element("UserName", user_name))
}

/// Adds the time, service and region of the access key's last use to the response.
pub(super) async fn append_last_use(
    backend: &dyn Backend,
    call: &Call,
    response: Xml,
) -> Result<Xml, ApiError> {
    let last_use =
        key_usage::fetch_last_use(backend, call.parameters.get_required("AccessKeyId")?).await?;
    let last_use_xml = match last_use {
        Some(last_use) => Xml::default()
            .text_element(
                "LastUsedDate",
                render::format_date(last_use.used_at_ms / 1000),
            )
            .text_element("ServiceName", last_use.service)
            .text_element("Region", last_use.region),
        // Matches the AWS response for a key that was never used.
        None => Xml::default()
            .text_element("ServiceName", "N/A")
            .text_element("Region", "N/A"),
    };
    Ok(response.element("AccessKeyLastUsed", last_use_xml))
}
