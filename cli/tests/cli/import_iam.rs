//! Imports the users of a real MinIO, and compares their permissions in MinIO and in tenfour.

use crate::common::{TestCluster, TestDirectory, find_python_tool, tenfour_binary};
use crate::minio::MinioServer;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use tenfour_ops::dates::iso_date;
use tenfour_report::units::now_ms;

/// The secret key of all test users and service accounts. It is as short as MinIO allows.
const SECRET_KEY: &str = "a b+c/d=";

fn policy_statement(effect: &str, actions: &[&str], resource: &str) -> Value {
    json!({ "Effect": effect, "Action": actions, "Resource": [format!("arn:aws:s3:::{resource}")] })
}

/// Runs `mc admin` with the space-separated arguments in `command_line`. The placeholder `SECRET`
/// stands for `SECRET_KEY`, which cannot appear directly because it contains a space.
fn run_mc_admin(minio: &MinioServer, command_line: &str) {
    let words = command_line
        .split(' ')
        .map(|word| if word == "SECRET" { SECRET_KEY } else { word });
    minio.run_mc(&["admin"].into_iter().chain(words).collect::<Vec<_>>());
}

fn create_policies(minio: &MinioServer) {
    let mut list_own_prefix = policy_statement("Allow", &["s3:ListBucket"], "data");
    list_own_prefix["Condition"] = json!({ "StringLike": { "s3:prefix": ["${aws:username}/*"] } });
    list_own_prefix["Sid"] = json!("list-own prefix");
    let access_own_prefix = policy_statement(
        "Allow",
        &["s3:GetObject", "s3:PutObject"],
        "data/${aws:username}/*",
    );
    let version_actions = [
        "s3:GetObjectVersion",
        "s3:DeleteObjectVersion",
        "s3:GetObjectVersionTagging",
    ];
    for (policy_name, statements) in [
        ("home", vec![access_own_prefix, list_own_prefix]),
        (
            "data-bucket",
            vec![policy_statement("Allow", &["s3:*"], "data/*")],
        ),
        (
            "no-reads",
            vec![policy_statement(
                "Deny",
                &["s3:GetObject", "s3:DeleteObject"],
                "data/alice/*",
            )],
        ),
        (
            "no-logs",
            vec![policy_statement("Deny", &["s3:*"], "web-logs/*")],
        ),
        (
            "logs",
            vec![policy_statement(
                "Allow",
                &["s3:Get*", "s3:List*"],
                "*-logs/*",
            )],
        ),
        (
            "versions",
            vec![policy_statement("Allow", &version_actions, "*")],
        ),
    ] {
        let policy_document = json!({ "Version": "2012-10-17", "Statement": statements });
        std::fs::write(minio.path().join(policy_name), policy_document.to_string())
            .expect("a policy file");
        run_mc_admin(
            minio,
            &format!("policy create minio {policy_name} {policy_name}"),
        );
    }
}

/// Creates the test's users, groups and service accounts in MinIO. Returns all their access keys.
fn create_identities(minio: &MinioServer) -> Vec<&'static str> {
    let users_and_policies = [
        ("alice", ""),
        ("Alice", ""),
        ("bob@example.com", "readwrite no-reads no-logs"),
        ("ops", "consoleAdmin"),
        ("reader", "readonly"),
        ("writer", "writeonly"),
        ("tenant", "data-bucket"),
        ("auditor", "logs"),
        ("archivist", "versions"),
        ("retired", "readwrite"),
        ("suspended", "readwrite"),
        ("nobody", ""),
    ];
    // MinIO accepts only expiry dates that are less than a year away.
    let next_week = iso_date(now_ms() + 7 * 86_400_000);
    let expiring_account_args = format!("alice --expiry {}", &next_week[..10]);
    let service_accounts = [
        ("alice-job", "alice"),
        ("alice-expiring", expiring_account_args.as_str()),
        ("alice-limited", "alice --policy versions"),
        ("bob-limited", "bob@example.com --policy data-bucket"),
        ("reader-off", "reader"),
        ("retired-job", "retired"),
        ("root-job", "minio-root"),
        ("root-limited", "minio-root --policy logs"),
    ];
    for (user_name, policy_names) in users_and_policies {
        run_mc_admin(minio, &format!("user add minio {user_name} SECRET"));
        if !policy_names.is_empty() {
            run_mc_admin(
                minio,
                &format!("policy attach minio {policy_names} --user {user_name}"),
            );
        }
    }
    for (access_key, parent_and_options) in service_accounts {
        let credential_args = format!("--access-key {access_key} --secret-key SECRET");
        run_mc_admin(
            minio,
            &format!("user svcacct add minio {parent_and_options} {credential_args}"),
        );
    }
    for command_line in [
        "group add minio staff alice Alice",
        "policy attach minio home --group staff",
        "group add minio former suspended",
        "group disable minio former",
        "user disable minio retired",
        "user svcacct disable minio reader-off",
    ] {
        run_mc_admin(minio, command_line);
    }
    let user_access_keys = users_and_policies.map(|(key, _)| key).into_iter();
    user_access_keys
        .chain(service_accounts.map(|(key, _)| key))
        .collect()
}

/// Runs `tenfour import iam`. Returns whether it succeeded, and its JSON report.
fn run_import_iam(
    cluster: &TestCluster,
    archive_path: &Path,
    extra_args: &[&str],
) -> (bool, Value) {
    let output = Command::new(tenfour_binary())
        .args(["import", "iam", "--json", "--data"])
        .args([&cluster.data_dir, archive_path])
        .args(extra_args)
        .output()
        .expect("failed to run the command");
    let import_report =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(!String::from_utf8_lossy(&output.stdout).contains(SECRET_KEY));
    (output.status.success(), import_report)
}

#[test]
fn imported_keys_keep_minio_permissions() {
    let test_dir = TestDirectory::new();
    let (Some(python), Some(minio)) = (find_python_tool("python"), MinioServer::start()) else {
        return;
    };
    create_policies(&minio);
    let access_keys = create_identities(&minio);
    run_mc_admin(&minio, "cluster iam export minio");
    let archive_path = minio.path().join("minio-iam-info.zip");
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "1"]);

    // Without `--root-user`, the import skips the two service accounts of MinIO's root user.
    let (succeeded, dry_run_report) = run_import_iam(&cluster, &archive_path, &["--dry-run"]);
    assert!(
        !succeeded && dry_run_report["skipped"] == 2,
        "{dry_run_report:#}"
    );
    let (_, first_report) = run_import_iam(&cluster, &archive_path, &[]);
    assert_eq!(first_report["items"], dry_run_report["items"]);
    assert_eq!(first_report["unchanged"], 0);

    // Export again. MinIO orders the elements of lists differently in each export. The import must
    // still report the already imported items as unchanged.
    std::fs::remove_file(&archive_path).expect("failed to remove the export");
    run_mc_admin(&minio, "cluster iam export minio");
    let (succeeded, second_report) = run_import_iam(
        &cluster,
        &archive_path,
        &["--root-user", MinioServer::ACCESS_KEY],
    );
    assert!(
        succeeded && second_report["created"] == 2,
        "{second_report:#}"
    );
    assert_eq!(second_report["unchanged"], first_report["created"]);

    let root_credentials = &cluster.credentials;
    let output = Command::new(python)
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/minio_rights.py"
        ))
        .args([
            &minio.endpoint,
            MinioServer::ACCESS_KEY,
            MinioServer::SECRET_KEY,
        ])
        .args([
            &cluster.endpoints[0],
            &root_credentials.access_key,
            &root_credentials.secret_key,
        ])
        .arg(SECRET_KEY)
        .args(access_keys)
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .output()
        .expect("failed to run Python");
    let output_text =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{output_text}");
    cluster.stop();
}
