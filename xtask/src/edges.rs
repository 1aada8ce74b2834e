//! Enforces the allowed dependencies between workspace crates. Also restricts which workspace
//! crates may use certain external crates.
//!
//! `docs/ARCHITECTURE.md` gives the reasons. Dev-dependencies are ignored, since a test may need to
//! use any other crate. `ALLOWED_DEPENDENCIES` must list every workspace crate, and every
//! dependency between two of them.

use serde::Deserialize;
use std::collections::BTreeSet;
use std::process::Command;

/// Each workspace crate, with a space-separated list of the workspace crates that it may depend on.
#[rustfmt::skip]
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    ("types", ""),
    ("access", "types"),
    ("encryption", "types"),
    ("erasure", "types"),
    ("placement", "types"),
    ("rdma", "types"),
    ("outbound", "types"),
    ("console", ""),
    ("allocator", ""),
    ("gpu", "types erasure"),
    ("metadata-client", "types placement rdma"),
    ("metadata", "types placement rdma metadata-client"),
    ("report", "types placement metadata-client"),
    ("node", "types erasure placement rdma metadata-client"),
    ("kms", "types access encryption metadata-client outbound"),
    ("ops", "types access encryption erasure rdma metadata-client outbound kms"),
    ("remote", "types access encryption erasure rdma metadata-client outbound kms ops"),
    ("gateway", "types access encryption erasure rdma metadata-client outbound kms placement ops remote"),
    ("api-rdma", "types access encryption erasure rdma metadata-client outbound kms ops"),
    ("s3", "types access encryption erasure rdma metadata-client outbound kms ops api-rdma"),
    ("admin", "types access encryption erasure rdma metadata-client outbound kms ops s3 report console"),
    ("client", "types rdma gpu"),
    ("c", "types rdma client"),
    ("python", "types rdma client"),
    ("daemon", "types access encryption erasure rdma metadata-client outbound kms gpu placement metadata \
         report node ops remote gateway api-rdma s3 admin"),
    ("doctor", "types rdma metadata-client report node daemon"),
    ("bench", "types access encryption erasure rdma metadata-client outbound kms gpu placement metadata \
         report ops remote gateway client daemon doctor"),
    ("cli", "types access encryption erasure rdma metadata-client outbound kms gpu placement metadata \
         report node ops remote gateway api-rdma s3 admin client daemon doctor bench allocator"),
    ("chaos", "types erasure placement rdma metadata-client metadata report node ops remote \
         gateway client daemon bench"),
    ("sim-kernel", ""),
    ("sim", "types metadata-client metadata report client daemon chaos sim-kernel"),
    ("xtask", ""),
];

/// Each restricted external crate, with the only workspace crates that may depend on it.
const RESTRICTED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("openraft", &["metadata"]),
    ("sled", &["metadata"]),
    ("s3s", &["s3", "admin"]),
    ("cudarc", &["gpu"]),
    ("reed-solomon-erasure", &["erasure"]),
    (
        "anyhow",
        &["daemon", "doctor", "bench", "cli", "chaos", "sim"],
    ),
    (
        "hyper",
        &[
            "outbound", "kms", "remote", "s3", "admin", "client", "daemon", "cli",
        ],
    ),
    ("pyo3", &["python"]),
];

/// Crates that must stay free of an async runtime.
const CRATES_WITHOUT_TOKIO: &[&str] = &[
    "types",
    "access",
    "encryption",
    "erasure",
    "placement",
    "console",
    "gpu",
    "sim-kernel",
];

/// The output of `cargo metadata`.
#[derive(Deserialize)]
struct CargoMetadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `"dev"` or `"build"`. A normal dependency has `None`.
    kind: Option<String>,
}

/// The crate `from` depends on the crate `to`. Both names omit the prefix `tenfour-`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DependencyEdge {
    from: String,
    to: String,
}

/// Returns a message for every dependency that violates `ALLOWED_DEPENDENCIES`,
/// `RESTRICTED_DEPENDENCIES` or `CRATES_WITHOUT_TOKIO`.
fn find_violations(edges: &[DependencyEdge]) -> Vec<String> {
    let is_workspace_crate = |name: &str| {
        ALLOWED_DEPENDENCIES
            .iter()
            .any(|(crate_name, _)| *crate_name == name)
    };
    let mut violations = Vec::new();
    for DependencyEdge { from, to } in edges {
        let allowed_dependencies = ALLOWED_DEPENDENCIES
            .iter()
            .find(|(name, _)| name == from)
            .map(|(_, allowed)| *allowed);
        let allowed_dependents = RESTRICTED_DEPENDENCIES
            .iter()
            .find(|(name, _)| name == to)
            .map(|(_, allowed)| *allowed);
        match (allowed_dependencies, allowed_dependents) {
            (None, _) => violations.push(format!("{from} is missing from ALLOWED_DEPENDENCIES")),
            (Some(allowed_dependencies), _)
                if is_workspace_crate(to)
                    && !allowed_dependencies.split(' ').any(|name| name == to) =>
            {
                violations.push(format!("{from} must not depend on {to}"));
            }
            (_, Some(allowed_dependents)) if !allowed_dependents.contains(&from.as_str()) => {
                violations.push(format!(
                    "{from} must not use {to}: it is allowed only in {}",
                    allowed_dependents.join(", ")
                ));
            }
            _ if to == "tokio" && CRATES_WITHOUT_TOKIO.contains(&from.as_str()) => {
                violations.push(format!("{from} must not use tokio"));
            }
            _ => {}
        }
    }
    violations
}

/// Returns the normal and build dependencies that the workspace's manifests declare, including
/// optional ones.
fn declared_edges() -> Vec<DependencyEdge> {
    let manifest_path = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");
    let cargo_arguments = [
        "metadata",
        "--format-version=1",
        "--no-deps",
        "--offline",
        "--manifest-path",
        manifest_path,
    ];
    let output = Command::new(env!("CARGO"))
        .args(cargo_arguments)
        .output()
        .expect("failed to run cargo metadata");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: CargoMetadata = serde_json::from_slice(&output.stdout)
        .expect("failed to parse the output of cargo metadata");
    let short_name = |name: &str| name.strip_prefix("tenfour-").unwrap_or(name).to_owned();
    let mut edges = BTreeSet::new();
    for package in &metadata.packages {
        for dependency in &package.dependencies {
            if dependency.kind.as_deref() != Some("dev") {
                edges.insert(DependencyEdge {
                    from: short_name(&package.name),
                    to: short_name(&dependency.name),
                });
            }
        }
    }
    edges.into_iter().collect()
}

#[test]
fn workspace_has_only_allowed_dependencies() {
    let edges = declared_edges();
    assert!(
        edges
            .iter()
            .any(|edge| edge.from == "node" && edge.to == "types"),
        "failed to read the workspace's dependencies: node should depend on types"
    );
    let violations = find_violations(&edges);
    assert!(
        violations.is_empty(),
        "dependencies forbidden by docs/ARCHITECTURE.md:\n  {}",
        violations.join("\n  ")
    );
}

#[test]
fn forbidden_dependency_is_detected() {
    let edge = |from: &str, to: &str| DependencyEdge {
        from: from.to_owned(),
        to: to.to_owned(),
    };
    for (from, to, expected_violation) in [
        ("erasure", "rdma", "erasure must not depend on rdma"),
        ("types", "erasure", "types must not depend on erasure"),
        ("metadata", "node", "metadata must not depend on node"),
        ("gateway", "node", "gateway must not depend on node"),
        ("node", "gateway", "node must not depend on gateway"),
        ("gateway", "s3", "gateway must not depend on s3"),
        ("node", "metadata", "node must not depend on metadata"),
        ("placement", "tokio", "placement must not use tokio"),
        ("report", "gateway", "report must not depend on gateway"),
        ("gateway", "gpu", "gateway must not depend on gpu"),
        ("gpu", "node", "gpu must not depend on node"),
        ("client", "gateway", "client must not depend on gateway"),
        ("cli", "chaos", "cli must not depend on chaos"),
        ("python", "gateway", "python must not depend on gateway"),
        (
            "cli",
            "pyo3",
            "cli must not use pyo3: it is allowed only in python",
        ),
        (
            "node",
            "s3s",
            "node must not use s3s: it is allowed only in s3, admin",
        ),
        (
            "attic",
            "types",
            "attic is missing from ALLOWED_DEPENDENCIES",
        ),
    ] {
        assert_eq!(
            find_violations(&[edge("node", "erasure"), edge(from, to)]),
            [expected_violation]
        );
    }
    assert!(
        find_violations(&[
            edge("cli", "gpu"),
            edge("gpu", "erasure"),
            edge("gateway", "serde")
        ])
        .is_empty()
    );
}

#[test]
fn allowed_dependencies_are_acyclic() {
    for (position, (crate_name, allowed_dependencies)) in ALLOWED_DEPENDENCIES.iter().enumerate() {
        for dependency in allowed_dependencies.split_whitespace() {
            let is_listed_earlier = ALLOWED_DEPENDENCIES
                .iter()
                .take(position)
                .any(|(earlier_name, _)| *earlier_name == dependency);
            assert!(
                is_listed_earlier,
                "{dependency} must be listed before {crate_name} in ALLOWED_DEPENDENCIES, because {crate_name} may depend on it"
            );
        }
    }
}
