//! Checks that scripts and configuration files written for an earlier release keep working, and
//! that data stored by that release can be opened.
//!
//! `released/` holds the files of the first release (commit d270f17), and a directory for each later
//! release, named after its commit. These files are frozen: never edit them to make a test pass.
//! Similar frozen test programs for the SDKs are in `client/tests/released`.

use crate::common::{TestCluster, TestDirectory, find_python_tool, tenfour_binary};
use std::path::Path;
use std::process::Command;

/// Runs the script that its first argument names. Debian 12's `tarfile` trusts every archive, and
/// lacks the `filter` argument with which the frozen script asks for that.
const RUN_WITH_TAR_FILTER: &str = "
import runpy, sys, tarfile
if not hasattr(tarfile, 'data_filter'):
    extract = tarfile.TarFile.extractall
    tarfile.TarFile.extractall = lambda archive, path, filter: extract(archive, path)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name='__main__')
";

/// The scripts choose ephemeral ports long before they listen on them, and other tests' connections
/// could take those. So, as root, each script gets a network namespace.
fn run_released_script(mut command: Command) {
    if rustix::process::geteuid().is_root() {
        let script = std::mem::replace(&mut command, Command::new("unshare"));
        command
            .args([
                "--net",
                "sh",
                "-c",
                r#"ip link set lo up && exec "$0" "$@""#,
            ])
            .arg(script.get_program())
            .args(script.get_args());
    }
    // The script starts its own cluster. A `TestDirectory` holds a lock that keeps other tests from
    // starting one meanwhile.
    let _cluster_lock = TestDirectory::new();
    run_expecting_success(command.env("TENFOUR", tenfour_binary()));
}

/// Runs the command, asserts that it succeeds, and returns its output.
fn run_expecting_success(command: &mut Command) -> String {
    let output = command.output().expect("failed to run the program");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

fn released_file_path(relative_path: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/released")
        .join(relative_path)
        .display()
        .to_string()
}

#[test]
fn data_from_first_release_is_readable() {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    let mut command = Command::new(python);
    command.args(["-c", RUN_WITH_TAR_FILTER]);
    command.args([&released_file_path("store.py"), tenfour_binary()]);
    run_released_script(command);
}

#[test]
fn config_files_from_first_release_are_accepted() {
    let mut command = Command::new("bash");
    command.arg(released_file_path("config.sh"));
    run_released_script(command);
}

#[test]
fn scripts_for_first_release_keep_working() {
    let mut command = Command::new("bash");
    command.args([&released_file_path("cli.sh"), "--short"]);
    run_released_script(command);
}

#[test]
fn data_from_release_be64bb09_is_readable() {
    assert_data_is_readable("be64bb09");
}

#[test]
fn data_from_release_d580d240_is_readable() {
    assert_data_is_readable("d580d240");
}

#[test]
fn data_from_release_f04d70f5_is_readable() {
    assert_data_is_readable("f04d70f5");
}

/// The archived data directory was created at a different path. This test therefore also checks
/// that a directory made by `tenfour up` still works after it has been moved.
fn assert_data_is_readable(release: &str) {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let data_dir = temp_dir.path().join("data");
    std::fs::create_dir(&data_dir).expect("failed to create the data directory");
    run_expecting_success(
        Command::new("tar")
            .arg("-xf")
            .arg(released_file_path(&format!("{release}/store.tar.xz")))
            .arg("-C")
            .arg(&data_dir),
    );
    let cluster = TestCluster::start(&temp_dir, 1, &["--sse-c-without-tls"]);
    run_expecting_success(
        Command::new(python)
            .args([&released_file_path(&format!("{release}/data.py")), "check"])
            .arg(&data_dir)
            .env("TENFOUR", tenfour_binary())
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("AWS_ENDPOINT_URL", &cluster.endpoints[0])
            .env("AWS_ACCESS_KEY_ID", &cluster.credentials.access_key)
            .env("AWS_SECRET_ACCESS_KEY", &cluster.credentials.secret_key),
    );
}

/// Asserts that every option in `released_value` has the same value in `current_value`. Additional
/// options in `current_value` are allowed.
fn assert_options_unchanged(
    option_path: &str,
    released_value: &toml::Value,
    current_value: Option<&toml::Value>,
) {
    let current_value = current_value.unwrap_or_else(|| panic!("{option_path} is missing"));
    match (released_value, current_value) {
        (toml::Value::Table(released_options), _) => {
            for (name, value) in released_options {
                assert_options_unchanged(
                    &format!("{option_path}.{name}"),
                    value,
                    current_value.get(name),
                );
            }
        }
        (toml::Value::Array(released_items), toml::Value::Array(current_items))
            if released_items.len() == current_items.len() =>
        {
            for (index, item) in released_items.iter().enumerate() {
                assert_options_unchanged(
                    &format!("{option_path}[{index}]"),
                    item,
                    current_items.get(index),
                );
            }
        }
        _ => assert_eq!(released_value, current_value, "{option_path}"),
    }
}

/// `resolved.toml` records what `tenfour config show` printed in release be64bb09, for every
/// process of every cluster configuration file. The current release must print the same ids,
/// addresses and disks.
#[test]
fn cluster_files_from_release_be64bb09_configure_the_same_processes() {
    let resolved_text = std::fs::read_to_string(released_file_path("be64bb09/resolved.toml"))
        .expect("failed to read the expected options");
    let resolved_options: toml::Table = resolved_text.parse().expect("TOML");
    let process_entries = resolved_options["process"]
        .as_array()
        .expect("a list of processes");
    assert!(!process_entries.is_empty());
    for process_entry in process_entries {
        let [config_name, host_name, role] =
            ["file", "host", "role"].map(|key| process_entry[key].as_str().expect("a string"));
        let config_path = released_file_path(&format!("be64bb09/{config_name}"));
        run_expecting_success(Command::new(tenfour_binary()).args([
            "config",
            "check",
            &config_path,
        ]));
        let actual_text = run_expecting_success(Command::new(tenfour_binary()).args([
            "config",
            "show",
            role,
            "--config",
            &config_path,
            "--host",
            host_name,
        ]));
        let expected_text = process_entry["options"].as_str().expect("a string");
        let [expected_options, actual_options] = [expected_text, &actual_text]
            .map(|text| toml::Value::Table(text.parse().expect("TOML")));
        assert_options_unchanged(
            &format!("{config_path}: {host_name}: {role}"),
            &expected_options,
            Some(&actual_options),
        );
    }
}
