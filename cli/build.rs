//! Tells the crate which commit it is built from, in `TENFOUR_COMMIT`. A build from a source archive
//! can set that variable itself.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn commit_of_checkout() -> Option<String> {
    // An unpacked archive may lie inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // The reflog changes whenever HEAD gets another commit.
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=9", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=TENFOUR_COMMIT");
    let commit = std::env::var("TENFOUR_COMMIT")
        .ok()
        .or_else(commit_of_checkout);
    println!(
        "cargo::rustc-env=TENFOUR_COMMIT={}",
        commit.as_deref().unwrap_or("unknown")
    );
}
