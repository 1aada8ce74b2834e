//! The web console's static files, which the gateway serves under `/-/console/`.
//!
//! The entry point is [`find_asset`], which looks up an embedded file by its path.
//!
//! The console's sources are in `web/`. The script `tools/console` builds them into `dist/`. That
//! directory is committed, so that building tenfour does not require Node.js.

/// A static file of the console.
#[derive(Debug)]
pub struct Asset {
    pub bytes: &'static [u8],
    /// The value of `Content-Type`.
    pub content_type: &'static str,
    /// The value of `ETag`, including its quotes. All files share one value, which changes whenever
    /// any file changes.
    pub etag: &'static str,
}

const ETAG: &str = include_str!("../dist/etag");

const fn new_asset(bytes: &'static [u8], content_type: &'static str) -> Asset {
    Asset {
        bytes,
        content_type,
        etag: ETAG,
    }
}

static INDEX_PAGE: Asset = new_asset(
    include_bytes!("../dist/index.html"),
    "text/html; charset=utf-8",
);
static SCRIPT: Asset = new_asset(
    include_bytes!("../dist/console.js"),
    "text/javascript; charset=utf-8",
);
static STYLESHEET: Asset = new_asset(
    include_bytes!("../dist/console.css"),
    "text/css; charset=utf-8",
);
static ICON: Asset = new_asset(include_bytes!("../dist/icon.svg"), "image/svg+xml");

/// Returns the file at `path`, relative to `/-/console/`. The empty path is the index page.
#[must_use]
pub fn find_asset(path: &str) -> Option<&'static Asset> {
    match path {
        "" | "index.html" => Some(&INDEX_PAGE),
        "console.js" => Some(&SCRIPT),
        "console.css" => Some(&STYLESHEET),
        "icon.svg" => Some(&ICON),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the values of the page's `src` and `href` attributes.
    fn referenced_paths(html: &str) -> Vec<&str> {
        let texts_after_attributes = ["src=\"", "href=\""]
            .into_iter()
            .flat_map(|attribute_prefix| html.split(attribute_prefix).skip(1));
        texts_after_attributes
            .filter_map(|tail| tail.split('"').next())
            .collect()
    }

    #[test]
    fn all_referenced_assets_exist() {
        let page = find_asset("").expect("the index page should exist");
        let html = std::str::from_utf8(page.bytes).expect("the index page should be UTF-8");
        let asset_paths = referenced_paths(html);
        assert_eq!(
            asset_paths.len(),
            3,
            "the page should reference a script, a stylesheet and an icon: {asset_paths:?}"
        );
        for path in asset_paths {
            assert!(
                find_asset(path).is_some_and(|asset_file| !asset_file.bytes.is_empty()),
                "{path}"
            );
        }
        assert!(find_asset("gone.js").is_none() && find_asset("../src/lib.rs").is_none());
    }

    #[test]
    fn page_has_no_inline_scripts_or_styles() {
        let html = std::str::from_utf8(find_asset("").expect("the index page should exist").bytes)
            .expect("the index page should be UTF-8");
        assert!(!html.contains("<style") && !html.contains("style=") && !html.contains("onload="));
        assert_eq!(
            html.matches("<script").count(),
            html.matches("<script src=").count()
        );
    }

    #[test]
    fn etag_is_a_valid_header_value() {
        let unquoted_etag = ETAG
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'))
            .expect("the ETag should be quoted");
        assert!(
            unquoted_etag.len() >= 16
                && unquoted_etag
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric()),
            "{ETAG}"
        );
    }
}
