//! Identifies this build.

use serde_json::{Value, json};
use std::sync::LazyLock;
use tenfour_types::level::Level;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMMIT: &str = env!("TENFOUR_COMMIT");

/// Returns the release, the commit, and the newest feature level that this build supports.
pub fn text() -> &'static str {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| format!("{VERSION} (commit {COMMIT}, level {})", Level::NEWEST));
    &TEXT
}

pub fn as_json() -> Value {
    json!({ "version": VERSION, "commit": COMMIT, "level": Level::NEWEST.0 })
}
