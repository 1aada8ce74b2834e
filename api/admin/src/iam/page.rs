//! Pagination of IAM lists with `MaxItems` and `Marker`.

use super::view::CallContext;
use crate::response::{ApiError, Xml};

const DEFAULT_PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 1000;

/// Renders one page of a list. `items` yields each item with its name, in any order. The page is
/// sorted by name, ignoring case. The `Marker` for the next page is the last name on this page, in
/// lower case.
pub fn render_page<T>(
    ctx: &CallContext<'_>,
    list_element_name: &str,
    items: impl IntoIterator<Item = (impl AsRef<str>, T)>,
    render_item: impl Fn(T) -> Xml,
) -> Result<Xml, ApiError> {
    let (items, pagination_xml) = paginate(ctx, items)?;
    Ok(Xml::default()
        .member_list(list_element_name, items.into_iter().map(render_item))
        .append(pagination_xml))
}

/// Returns the items of one page, and its `IsTruncated` and `Marker` elements.
pub fn paginate<T>(
    ctx: &CallContext<'_>,
    items: impl IntoIterator<Item = (impl AsRef<str>, T)>,
) -> Result<(Vec<T>, Xml), ApiError> {
    let max_items = match ctx.optional_parameter("MaxItems").map(str::parse) {
        None => DEFAULT_PAGE_SIZE,
        Some(Ok(count)) if (1..=PAGE_SIZE_MAX).contains(&count) => count,
        Some(_) => {
            let message = format!(
                "The specified value for maxItems is invalid: it must be between 1 and \
                 {PAGE_SIZE_MAX}."
            );
            return Err(ApiError::new("ValidationError", 400, message));
        }
    };
    let marker = ctx
        .optional_parameter("Marker")
        .map(str::to_ascii_lowercase);
    let items = items
        .into_iter()
        .map(|(name, item)| (name.as_ref().to_ascii_lowercase(), item));
    let mut remaining_items: Vec<(String, T)> = items
        .filter(|(name, _)| marker.as_ref().is_none_or(|marker| name > marker))
        .collect();
    remaining_items.sort_by(|(left, _), (right, _)| left.cmp(right));
    let is_truncated = remaining_items.len() > max_items;
    remaining_items.truncate(max_items);
    let next_marker = remaining_items
        .last()
        .map(|(name, _)| name.clone())
        .filter(|_| is_truncated);
    let pagination_xml = Xml::default()
        .text_element("IsTruncated", is_truncated.to_string())
        .optional_text_element("Marker", next_marker);
    Ok((
        remaining_items.into_iter().map(|(_, item)| item).collect(),
        pagination_xml,
    ))
}
