//! Helpers for the lint tests. They find workspace files by extension, and separate Rust code from
//! its comments and literals.

use std::fs;
use std::path::{Path, PathBuf};

pub fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the xtask directory should have a parent")
        .to_path_buf()
}

/// Returns the path and text of every workspace file with this extension. Paths are relative to the
/// workspace root.
pub fn read_workspace_files(wanted_extension: &str) -> Vec<(String, String)> {
    let mut matching_files = Vec::new();
    let mut pending_dirs = vec![workspace_root()];
    while let Some(dir) = pending_dirs.pop() {
        for entry_path in fs::read_dir(&dir)
            .expect("failed to list a workspace directory")
            .map(|entry| entry.expect("failed to read a directory entry").path())
        {
            let entry_name = entry_path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            // Skip build output: `node_modules` and `target`. A `target` directory inside `src` is
            // a Rust module, and is not skipped.
            let is_build_output =
                entry_name == "node_modules" || (entry_name == "target" && !dir.ends_with("src"));
            if entry_path.is_dir()
                && !is_build_output
                && !entry_name.starts_with('.')
                && !entry_name.starts_with("tenfour-data")
            {
                pending_dirs.push(entry_path);
            } else if entry_path
                .extension()
                .is_some_and(|extension| extension == wanted_extension)
            {
                let relative_path = entry_path
                    .strip_prefix(workspace_root())
                    .expect("the path should be inside the workspace")
                    .to_string_lossy()
                    .into_owned();
                matching_files.push((
                    relative_path,
                    fs::read_to_string(&entry_path).expect("failed to read a workspace file"),
                ));
            }
        }
    }
    matching_files.sort();
    matching_files
}

/// Splits Rust source into `(code, comments)`. In the code, comments are removed and each string or
/// character literal is replaced by `""`.
pub fn split_code_and_comments(text: &str) -> (String, String) {
    let mut code = String::new();
    let mut comments = String::new();
    let mut remaining_text = text;
    while let Some(ch) = remaining_text.chars().next() {
        let (token_len, is_comment) = if remaining_text.starts_with("//") {
            (
                remaining_text.find('\n').unwrap_or(remaining_text.len()),
                true,
            )
        } else if remaining_text.starts_with("/*") {
            (
                remaining_text
                    .find("*/")
                    .map_or(remaining_text.len(), |end| end + 2),
                true,
            )
        } else if let Some(length) = literal_len(remaining_text, &code) {
            (length, false)
        } else {
            code.push(ch);
            remaining_text = &remaining_text[ch.len_utf8()..];
            continue;
        };
        let (comment_or_literal, tail) = remaining_text.split_at(token_len);
        if is_comment {
            comments.push_str(comment_or_literal);
        } else {
            code.push_str("\"\"");
        }
        code.extend(comment_or_literal.matches('\n').map(|_| '\n'));
        comments.push('\n');
        remaining_text = tail;
    }
    (code, comments)
}

/// Returns the length of the string or character literal at the start of `text`, if there is one.
fn literal_len(text: &str, preceding_code: &str) -> Option<usize> {
    let is_inside_identifier = preceding_code
        .chars()
        .next_back()
        .is_some_and(|last_char| last_char.is_alphanumeric() || last_char == '_');
    if text.starts_with('"') {
        return Some(quoted_literal_len(text, '"'));
    }
    let hash_count = text
        .strip_prefix('r')
        .map(|tail| tail.len() - tail.trim_start_matches('#').len());
    if let Some(hash_count) =
        hash_count.filter(|_| !is_inside_identifier || preceding_code.ends_with('b'))
    {
        let quote_offset = 1 + hash_count;
        if text[quote_offset..].starts_with('"') {
            let terminator = format!("\"{}", "#".repeat(hash_count));
            let body_offset = quote_offset + 1;
            return Some(
                text[body_offset..]
                    .find(&terminator)
                    .map_or(text.len(), |end| body_offset + end + terminator.len()),
            );
        }
    }
    // `'x'` and `'\t'` are character literals, but `'name` is a lifetime.
    let mut chars = text.strip_prefix('\'')?.chars();
    let first_char = chars.next()?;
    let second_char = chars.next()?;
    (first_char == '\\' || second_char == '\'').then(|| quoted_literal_len(text, '\''))
}

/// Returns the length of a quoted literal that may contain backslash escapes.
fn quoted_literal_len(text: &str, quote: char) -> usize {
    let mut is_escaped = false;
    for (offset, ch) in text.char_indices().skip(1) {
        match ch {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            _ if ch == quote => return offset + ch.len_utf8(),
            _ => {}
        }
    }
    text.len()
}
