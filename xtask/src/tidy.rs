//! Repository-wide lint rules for Rust files and documents.
//!
//! The checks are textual: they strip comments and literals from Rust source and then match words,
//! without expanding macros. Rules that clippy can enforce (`unwrap`, undocumented `unsafe` blocks,
//! `todo!`) are left to clippy.

use crate::source::{read_workspace_files, split_code_and_comments, workspace_root};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Paths in which `unsafe` code is allowed, each with the reason.
const UNSAFE_ALLOWED_PATHS: &[(&str, &str)] = &[
    ("rdma/src/verbs", "libibverbs"),
    ("rdma/src/shm", "mapped memory of other processes"),
    (
        "rdma/src/memory",
        "registered memory: anonymous and memfd mappings, and caller-owned buffers",
    ),
    ("client/c/src", "C pointers and exported symbols"),
    ("client/python/src/memory", "memory of Python objects"),
    ("erasure/src/kernel", "SIMD intrinsics"),
    ("gpu/src/ffi", "CUDA"),
    ("node/src/disk", "io_uring, O_DIRECT buffers"),
    (
        "chaos/sim/kernel/src",
        "kernel emulation: system calls, their pointer arguments, registers",
    ),
];
/// Words that mark deferred work in a comment. Such work belongs in the issue tracker instead.
const TODO_MARKERS: &[&str] = &["TODO", "FIXME", "XXX", "HACK"];

fn has_word(text: &str, word: &str) -> bool {
    text.split(|ch: char| !ch.is_alphanumeric() && ch != '_')
        .any(|token| token == word)
}

/// Returns a message for each rule that the file violates.
fn lint_violations(path: &str, text: &str) -> Vec<String> {
    let (code, comments) = split_code_and_comments(text);
    let mut violations = Vec::new();
    let is_unsafe_allowed = UNSAFE_ALLOWED_PATHS.iter().any(|(prefix, _)| {
        path.strip_prefix(prefix)
            .is_some_and(|rest| rest.starts_with('/') || rest == ".rs")
    });
    if !is_unsafe_allowed && (has_word(&code, "unsafe") || code.contains("allow(unsafe_code)")) {
        violations.push(format!(
            "{path}: unsafe code is allowed only in the paths listed in UNSAFE_ALLOWED_PATHS"
        ));
    }
    if !text.starts_with("//!") {
        violations.push(format!(
            "{path}: the file must start with a `//!` comment that states the module's purpose and invariants"
        ));
    }
    for macro_name in ["todo!", "unimplemented!"] {
        if code.contains(macro_name) {
            violations.push(format!(
                "{path}: contains a call to `{macro_name}`; implement the code, or return an error"
            ));
        }
    }
    for marker in TODO_MARKERS
        .iter()
        .filter(|marker| has_word(&comments, marker))
    {
        violations.push(format!(
            "{path}: a comment contains {marker}; record deferred work in the issue tracker instead"
        ));
    }
    violations
}

/// Returns the paths that a Markdown document references, in links or in backticks.
///
/// A relative link is resolved from the document's directory. Text in backticks counts as a path
/// only if it starts with a crate's directory, and is resolved from the workspace root.
fn referenced_paths(document_path: &str, text: &str) -> Vec<PathBuf> {
    let document_dir = workspace_root()
        .join(document_path)
        .parent()
        .map(Path::to_path_buf)
        .unwrap_or_default();
    let link_targets = text
        .split("](")
        .skip(1)
        .filter_map(|tail| tail.split([')', '#', ' ']).next());
    let linked_paths = link_targets
        .filter(|link| !link.is_empty() && !link.contains(':'))
        .map(|link| document_dir.join(link));
    let is_workspace_path = |code_span: &&str| {
        code_span
            .chars()
            .all(|ch| ch.is_ascii_alphanumeric() || "/_-.".contains(ch))
            && code_span.starts_with(|ch: char| ch.is_ascii_lowercase())
            && code_span.match_indices('/').any(|(offset, _)| {
                workspace_root()
                    .join(&code_span[..offset])
                    .join("Cargo.toml")
                    .is_file()
            })
    };
    let backticked_paths = text
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(is_workspace_path)
        .map(|path| workspace_root().join(path));
    linked_paths.chain(backticked_paths).collect()
}

#[test]
fn paths_in_documents_exist() {
    let mut missing_paths = Vec::new();
    for (document_path, text) in read_workspace_files("md") {
        let broken_paths = referenced_paths(&document_path, &text)
            .into_iter()
            .filter(|path| !path.exists());
        missing_paths.extend(broken_paths.map(|path| {
            format!(
                "{document_path} refers to {}, which does not exist",
                path.display()
            )
        }));
    }
    assert!(
        missing_paths.is_empty(),
        "\n  {}",
        missing_paths.join("\n  ")
    );
    assert_eq!(
        referenced_paths(
            "docs/A.md",
            "see [it](../gone.md#top) and `types/src/gone.rs`, not `a/b`, `/etc`, `./x` or `u32`"
        )
        .len(),
        2
    );
}

/// Returns the names of a directory's entries, without extensions.
fn file_stems(dir: &str) -> BTreeSet<String> {
    let entries =
        fs::read_dir(workspace_root().join(dir)).expect("failed to list a workspace directory");
    let file_stem_of = |path: PathBuf| {
        path.file_stem()
            .map(|stem| stem.to_string_lossy().into_owned())
    };
    entries
        .filter_map(|entry| file_stem_of(entry.expect("failed to read a directory entry").path()))
        .collect()
}

/// Each fuzz target needs a program in `fuzz/fuzz_targets`, a corpus, and a test that replays the
/// corpus under `cargo test`. Without the corpus, the replay test fails. Without the program, the
/// target is never fuzzed.
#[test]
fn every_fuzz_target_has_program_corpus_and_replay_test() {
    let fuzz_cargo_toml = fs::read_to_string(workspace_root().join("fuzz/Cargo.toml"))
        .expect("failed to read fuzz/Cargo.toml");
    let fuzz_targets = fuzz_cargo_toml.lines().filter_map(|line| {
        line.strip_prefix("path = \"fuzz_targets/")?
            .strip_suffix(".rs\"")
    });
    let fuzz_targets: BTreeSet<String> = fuzz_targets.map(str::to_owned).collect();
    let replay_test_files = read_workspace_files("rs")
        .into_iter()
        .filter(|(path, _)| path.ends_with("/fuzz.rs"));
    let replay_test_code: String = replay_test_files.map(|(_, text)| text).collect();
    let replay_arguments = replay_test_code
        .split("replay(")
        .skip(1)
        .filter_map(|tail| tail.trim_start().strip_prefix('"')?.split('"').next());
    let replayed_targets: BTreeSet<String> = replay_arguments.map(str::to_owned).collect();
    assert!(
        fuzz_targets.contains("types_messages"),
        "failed to read the fuzz targets from fuzz/Cargo.toml: types_messages is missing"
    );
    assert_eq!(fuzz_targets, file_stems("fuzz/fuzz_targets"));
    assert_eq!(fuzz_targets, file_stems("fuzz/corpus"));
    assert_eq!(fuzz_targets, replayed_targets);
}

#[test]
fn every_file_follows_the_lint_rules() {
    let files = read_workspace_files("rs");
    assert!(
        files.iter().any(|(path, _)| path == "types/src/ids.rs"),
        "failed to find the workspace's Rust files: types/src/ids.rs is missing"
    );
    let violations: Vec<String> = files
        .iter()
        .flat_map(|(path, text)| lint_violations(path, text))
        .collect();
    assert!(violations.is_empty(), "\n  {}", violations.join("\n  "));
}

#[test]
fn lint_rules_have_no_false_positives_or_negatives() {
    let violation_count =
        |path: &str, body: &str| lint_violations(path, &format!("//! Head.\n{body}")).len();
    assert_eq!(
        violation_count("node/src/log.rs", "fn f() { unsafe { g() } }"),
        1
    );
    assert_eq!(
        violation_count("node/src/log.rs", "#![allow(unsafe_code)]"),
        1
    );
    assert_eq!(
        violation_count("node/src/disk/ring.rs", "fn f() { unsafe { g() } }"),
        0
    );
    assert_eq!(
        violation_count("node/src/disk.rs", "fn f() { unsafe { g() } }"),
        0
    );
    assert_eq!(
        violation_count("node/src/disks/ring.rs", "fn f() { unsafe { g() } }"),
        1
    );
    assert_eq!(
        violation_count(
            "node/src/log.rs",
            "// unsafe\nconst A: &str = \"unsafe \\\" unsafe\"; /* unsafe */"
        ),
        0
    );
    assert_eq!(
        violation_count(
            "node/src/log.rs",
            "const A: &str = r#\"a\" unsafe\"#; const B: char = '\"'; fn f<'a>() {}"
        ),
        0
    );
    assert_eq!(
        violation_count(
            "node/src/log.rs",
            "const B: char = '\"'; fn f() { unsafe { g() } } const C: char = '\"';"
        ),
        1
    );
    assert_eq!(violation_count("node/src/log.rs", "fn f() { todo!() }"), 1);
    assert_eq!(violation_count("node/src/log.rs", "// FIXME: later"), 1);
    assert_eq!(
        self::lint_violations("node/src/log.rs", "use std::fs;\n").len(),
        1
    );
}
