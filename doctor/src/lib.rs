//! `tenfour doctor`: checks a host, or the network path between two hosts, for problems that would
//! affect a cluster, especially one that uses RDMA.
//!
//! Start reading at [`run`], which runs the checks and prints their findings. Host checks have a
//! module for each subject, such as `devices`, `disks` and `limits`. The `pair` module checks the
//! network path between two hosts.
//!
//! Checks read system files through a `HostRoot`, which stands for `/` or, in tests, for a mock
//! directory. They change nothing, and return their results as `Finding`s. A check that cannot be
//! run is reported as a finding too.

mod block_device;
mod dcb;
mod devices;
mod disks;
mod finding;
mod limits;
mod link;
mod lossless;
mod pair;
mod pci;
mod ports;
mod processes;
mod roles;
mod root;
mod system;

use anyhow::Result;
use dcb::DcbSettings;
use finding::{Finding, Severity};
use roles::HostConfig;
use root::HostRoot;
use serde_json::json;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tenfour_daemon::exit::CheckFailed;
use tenfour_daemon::hosts::parse_listen_address;

/// Options of `tenfour doctor`.
#[derive(clap::Args, Clone, Debug)]
pub struct DoctorArguments {
    /// A single process's configuration file, or the file shared by all hosts. Defaults to the
    /// files in /etc/tenfour.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Which host's section of a shared configuration file to check. Defaults to this machine's
    /// host name.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// Check the network path to another host instead of checking this host. `tenfour doctor
    /// --serve` must be running on the other host.
    #[arg(long, value_name = "ADDRESS")]
    peer: Option<String>,
    /// Respond to `tenfour doctor --peer` from other hosts, until interrupted with Ctrl-C. Listens
    /// on port 9301 if no address is given.
    #[arg(long, value_name = "ADDRESS:PORT", num_args = 0..=1, default_missing_value = pair::DEFAULT_LISTEN_ADDRESS, conflicts_with = "peer",
          value_parser = parse_listen_address)]
    serve: Option<SocketAddr>,
    /// Print only the commands that fix the problems found, without running them.
    #[arg(long, conflicts_with = "serve")]
    fix: bool,
    /// Print JSON.
    #[arg(long, conflicts_with_all = ["fix", "serve"])]
    json: bool,
    /// Fail on warnings too.
    #[arg(long)]
    strict: bool,
    /// Directory to use in place of `/` when reading system files.
    #[arg(long, value_name = "DIR", default_value = "/", hide = true)]
    root: PathBuf,
}

/// Runs the checks and prints the findings. Fails if any finding is fatal. With `--strict`,
/// warnings cause a failure too.
pub async fn run(arguments: DoctorArguments) -> Result<()> {
    let host_root = HostRoot::new(&arguments.root);
    let config_result = HostConfig::read(arguments.config.as_deref(), arguments.host.as_deref());
    let requires_valid_config =
        arguments.config.is_some() || arguments.peer.is_some() || arguments.serve.is_some();
    let (host_config, mut findings) = match config_result {
        Err(error) if !requires_valid_config => {
            (HostConfig::default(), vec![config_error_finding(&error)])
        }
        config_result => (config_result?, Vec::new()),
    };
    if let Some(cluster_section) = &host_config.cluster_section {
        cluster_section.apply_to_process();
    }
    if let Some(address) = arguments.serve {
        return pair::serve(&host_root, &host_config, address).await;
    }
    findings.extend(match &arguments.peer {
        Some(peer) => pair::check_network_path(&host_root, &host_config, peer).await?,
        None => run_host_checks(&host_root, &host_config, dcb::read_dcb_settings),
    });
    findings.sort_by_key(|finding| finding.severity);
    let text = match () {
        () if arguments.json => format_json(&findings),
        () if arguments.fix => format_fix_script(&findings),
        () => format_text(&findings),
    };
    println!("{text}");
    let failure_threshold = if arguments.strict {
        Severity::Warning
    } else {
        Severity::Fatal
    };
    if findings
        .iter()
        .any(|finding| finding.severity <= failure_threshold)
    {
        Err(CheckFailed.into())
    } else {
        Ok(())
    }
}

/// Checks this host without reading any configuration, and returns the findings as text.
pub fn describe_host() -> String {
    let host_root = HostRoot::new(std::path::Path::new("/"));
    let mut findings = run_host_checks(&host_root, &HostConfig::default(), dcb::read_dcb_settings);
    findings.retain(|finding| finding.topic != "configuration");
    findings.sort_by_key(|finding| finding.severity);
    format_text(&findings)
}

/// Turns a failure to load the configuration files in /etc/tenfour into a finding. A permission
/// error is reported as `Unchecked`, because it is expected unless `doctor` runs as the same user
/// as the servers. Any other error is fatal, since it would also keep the servers from starting.
fn config_error_finding(error: &anyhow::Error) -> Finding {
    let mut io_errors = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>());
    let text = format!("{error:#}");
    match io_errors.any(|cause| cause.kind() == io::ErrorKind::PermissionDenied) {
        true => Finding::unchecked("configuration", text),
        false => Finding::fatal("configuration", text),
    }
}

/// Runs all checks of one host. `query_dcb_settings` returns a network interface's Data Center
/// Bridging (DCB) settings.
fn run_host_checks(
    host_root: &HostRoot,
    host_config: &HostConfig,
    query_dcb_settings: impl Fn(&str) -> io::Result<DcbSettings>,
) -> Vec<Finding> {
    let rdma_ports = devices::list_rdma_ports(host_root);
    let processes = processes::list_processes(host_root);
    let mut all_findings = Vec::new();
    if host_config.roles.is_empty() {
        let text = "no process is configured for this host, so ports, disks and limits were not checked \
             (pass a file with --config)";
        all_findings.push(Finding::unchecked("configuration", text));
    }
    for error in &host_config.option_errors {
        all_findings.push(Finding::fatal("configuration", error.as_str()));
    }
    all_findings.extend(link::check_links(host_root, &rdma_ports, host_config));
    all_findings.extend(lossless::check_lossless_roce(
        host_root,
        &rdma_ports,
        host_config.traffic_class(),
        query_dcb_settings,
    ));
    all_findings.extend(pci::check_pci(host_root, &rdma_ports));
    all_findings.extend(limits::check_limits(
        host_root,
        host_config,
        &processes,
        !rdma_ports.is_empty(),
    ));
    all_findings.extend(ports::check_listen_ports(
        host_root,
        host_config,
        &processes,
    ));
    all_findings.extend(disks::check(host_root, host_config));
    all_findings.extend(system::check_kernel_and_clock(host_root, &processes));
    // Remove duplicate findings, which arise when two partitions are on the same disk.
    let mut unique_findings: Vec<Finding> = Vec::new();
    for finding in all_findings {
        if !unique_findings.contains(&finding) {
            unique_findings.push(finding);
        }
    }
    unique_findings
}

fn count_with_severity(findings: &[Finding], severity: Severity) -> usize {
    findings
        .iter()
        .filter(|finding| finding.severity == severity)
        .count()
}

fn format_text(findings: &[Finding]) -> String {
    let mut text = String::new();
    for Finding {
        severity,
        topic,
        text: description,
        commands,
    } in findings
    {
        let symbol = match severity {
            Severity::Fatal => '✘',
            Severity::Warning => '!',
            Severity::Unchecked => '?',
            Severity::Ok => '✔',
        };
        text += &format!("{symbol} {topic:<13} {description}\n");
        for command in commands {
            text += &format!("{:16}    {command}\n", "");
        }
    }
    let [fatal_count, warning_count, unchecked_count] =
        [Severity::Fatal, Severity::Warning, Severity::Unchecked]
            .map(|severity| count_with_severity(findings, severity));
    let summary = match (fatal_count, warning_count) {
        (0, 0) => "no problems found".to_owned(),
        (0, _) => format!("no fatal problems; {warning_count} warnings"),
        _ => format!("{fatal_count} fatal problems; {warning_count} warnings"),
    };
    format!(
        "{text}\n{summary}; {unchecked_count} check{} could not be run",
        if unchecked_count == 1 { "" } else { "s" }
    )
}

/// Formats the fixes as a shell script, with the findings as comments.
fn format_fix_script(findings: &[Finding]) -> String {
    let problem_findings = findings
        .iter()
        .filter(|finding| finding.severity <= Severity::Warning);
    let script_sections = problem_findings.map(|finding| {
        let no_fix_note = if finding.commands.is_empty() {
            " (no command can fix this)"
        } else {
            ""
        };
        // Comment out every line of the description. It may quote several lines of a configuration
        // file, and the shell must not run them.
        let description = format!("{}: {}{no_fix_note}", finding.topic, finding.text);
        let comment_lines = description.lines().map(|line| format!("# {line}"));
        let lines: Vec<String> = comment_lines.chain(finding.commands.clone()).collect();
        lines.join("\n")
    });
    let script_sections: Vec<String> = script_sections.collect();
    if script_sections.is_empty() {
        "# nothing to fix".to_owned()
    } else {
        script_sections.join("\n")
    }
}

fn format_json(findings: &[Finding]) -> String {
    let [fatal_count, warning_count, unchecked_count] =
        [Severity::Fatal, Severity::Warning, Severity::Unchecked]
            .map(|severity| count_with_severity(findings, severity));
    json!({ "stops": fatal_count, "warnings": warning_count, "unseen": unchecked_count, "findings": findings })
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use finding::find_by_prefix;
    use root::fake_host;

    const NODE_CONFIG_TEXT: &str = "id = 1\nlisten = ['10.0.0.4:9201']\n[[target]]\nid = 1\nfolder = \
         '/mnt/disk-1/tenfour'\ncapacity = '1MiB'\n[cluster]\nid = '00'\nkey_file = 'k'\nmetadata \
         = []\n";

    #[test]
    fn fix_script_comments_out_every_line_of_a_finding() {
        let finding = Finding::fatal("config", "invalid TOML:\nreboot").with_fix("true");
        assert_eq!(
            format_fix_script(&[finding]),
            "# config: invalid TOML:\n# reboot\ntrue"
        );
    }

    /// Simulates a host that has an RDMA card and every kind of misconfiguration.
    #[test]
    fn misconfigured_host_is_detected() {
        let misconfigured_files = [
            ("node.toml", NODE_CONFIG_TEXT),
            ("sys/class/net/eth1/mtu", "1500"),
            ("sys/class/infiniband/mlx5_0/device/iommu_group/type", "DMA"),
            (
                "proc/self/limits",
                "Max open files 1024 1024 files\nMax locked memory 65536 65536 bytes\n",
            ),
            (
                "proc/self/mountinfo",
                "28 1 254:0 / / rw - ext4 /dev/vda rw\n",
            ),
            ("etc/fstab", "LABEL=disk-1 /mnt/disk-1 ext4 noatime 0 2\n"),
            ("proc/sys/kernel/osrelease", "5.4.0"),
            ("proc/2/comm", "kthreadd"),
            (
                "proc/net/tcp",
                "  sl\n 0: 0400000A:23F1 00000000:0000 0A 00000000:00000000 00:00000000 00000000  \
                 0  0 777 1 0 100\n",
            ),
        ];
        let (_dir, host_root) =
            fake_host(&[devices::HEALTHY_NIC_FILES, &misconfigured_files].concat());
        let host_config = HostConfig::read(Some(&host_root.path("node.toml")), None).unwrap();
        let mut findings = run_host_checks(&host_root, &host_config, |_| {
            Ok(DcbSettings {
                pfc_priorities: Some(0),
                ..DcbSettings::default()
            })
        });
        for prefix in [
            "eth1 has an MTU of 1500",
            "eth1 ignores the DSCP",
            "eth1 has PFC disabled for priority 3",
            "the IOMMU translates",
            "an RDMA device locks",
            "the node is limited to 1024 open files",
            "the disk for /mnt/disk-1/tenfour is not mounted",
            "Linux 5.4 does not support io_uring",
            "no time synchronisation service is running",
        ] {
            assert!(
                find_by_prefix(&findings, prefix).severity <= Severity::Warning,
                "{prefix}"
            );
        }
        assert_eq!(
            find_by_prefix(&findings, "10.0.0.4:9201, which the node needs, is in use").severity,
            Severity::Unchecked
        );

        findings.sort_by_key(|finding| finding.severity);
        let text = format_text(&findings);
        assert!(
            text.starts_with('✘') && text.contains("    mount /mnt/disk-1\n"),
            "{text}"
        );
        assert!(
            text.contains(" fatal problems") && !text.contains("no fatal problems"),
            "{text}"
        );
        let script = format_fix_script(&findings);
        assert!(
            script
                .lines()
                .any(|line| line == "ip link set dev eth1 mtu 9000"),
            "{script}"
        );
        assert!(
            !script.contains("ss -ltnp"),
            "unchecked findings need no fix: {script}"
        );
        let json: serde_json::Value = serde_json::from_str(&format_json(&findings)).unwrap();
        assert_eq!(
            json["stops"],
            count_with_severity(&findings, Severity::Fatal)
        );
        assert_eq!(json["findings"][0]["verdict"], "stops");
    }

    #[test]
    fn invalid_config_is_fatal_and_unreadable_config_is_unchecked() {
        let (_dir, host_root) = fake_host(&[("node.toml", "id = ")]);
        let parse_error = HostConfig::read(Some(&host_root.path("node.toml")), None)
            .err()
            .unwrap();
        assert_eq!(config_error_finding(&parse_error).severity, Severity::Fatal);
        let permission_error =
            anyhow::Error::from(io::Error::from(io::ErrorKind::PermissionDenied));
        assert_eq!(
            config_error_finding(&permission_error.context("cannot read /etc/tenfour/node.toml"))
                .severity,
            Severity::Unchecked
        );
    }

    /// An empty root directory simulates a host on which nothing can be read.
    #[test]
    fn checks_that_cannot_run_are_reported() {
        let (_dir, host_root) = fake_host(&[]);
        let findings = run_host_checks(&host_root, &HostConfig::default(), |_| {
            Err(io::ErrorKind::NotFound.into())
        });
        assert!(
            count_with_severity(&findings, Severity::Unchecked) >= 3
                && count_with_severity(&findings, Severity::Fatal) == 0,
            "{findings:#?}"
        );
        assert_eq!(format_fix_script(&[]), "# nothing to fix");
        assert!(format_text(&[]).contains("no problems found"));
    }

    /// This test must pass on any machine, so it asserts only that the kernel version is reported.
    #[test]
    fn checks_run_on_this_machine() {
        let findings = run_host_checks(
            &HostRoot::new("/"),
            &HostConfig::default(),
            dcb::read_dcb_settings,
        );
        assert_eq!(find_by_prefix(&findings, "Linux ").topic, "kernel");
    }
}
