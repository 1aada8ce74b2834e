//! Pagination of IAM lists with `MaxItems` and `Marker`.

use super::view::CallContext;
use crate::response::{ApiError, Xml};

/// Default page size.
const ITEMS_DEFAULT: usize = 100;
/// Maximum page size.
const ITEMS_MAX: usize = 1000;

/// Renders one page of a list. Items are sorted by name, and the marker is the last name on the
/// page.
pub fn page<T>(
    ctx: &CallContext<'_>,
    list: &str,
    items: impl IntoIterator<Item = (impl AsRef<str>, T)>,
    render: impl Fn(T) -> Xml,
) -> Result<Xml, ApiError> {
    let (items, end) = paginate(ctx, items)?;
    Ok(Xml::default()
        .members(list, items.into_iter().map(render))
        .append(end))
}

/// Returns the items of one page, and its `IsTruncated` and `Marker` elements.
pub fn paginate<T>(
    ctx: &CallContext<'_>,
    items: impl IntoIterator<Item = (impl AsRef<str>, T)>,
) -> Result<(Vec<T>, Xml), ApiError> {
    let max_items = match ctx.get("MaxItems").map(str::parse) {
        None => ITEMS_DEFAULT,
        Some(Ok(items)) if (1..=ITEMS_MAX).contains(&items) => items,
        Some(_) => {
            let text = format!(
                "The specified value for maxItems is invalid: it must be between 1 and {ITEMS_MAX}."
            );
            return Err(ApiError::new("ValidationError", 400, text));
        }
    };
    let after = ctx.get("Marker").map(str::to_ascii_lowercase);
    let items = items
        .into_iter()
        .map(|(name, item)| (name.as_ref().to_ascii_lowercase(), item));
    let mut rest: Vec<(String, T)> = items
        .filter(|(name, _)| after.as_ref().is_none_or(|after| name > after))
        .collect();
    rest.sort_by(|(one, _), (other, _)| one.cmp(other));
    let is_truncated = rest.len() > max_items;
    rest.truncate(max_items);
    let last = rest
        .last()
        .map(|(name, _)| name.clone())
        .filter(|_| is_truncated);
    let end = Xml::default()
        .text("IsTruncated", is_truncated.to_string())
        .optional_text("Marker", last);
    Ok((rest.into_iter().map(|(_, item)| item).collect(), end))
}
