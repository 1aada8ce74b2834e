//! Checks resource limits: locked memory, open files, huge pages and total memory. A role is one of
//! the tenfour processes that the host runs: metadata replica, node or gateway.
//!
//! Registered memory is memory that a process has registered for RDMA. An RDMA device pins it, so
//! it counts against the memlock limit.

use super::finding::Finding;
use super::processes::Process;
use super::roles::{HostConfig, Role};
use super::root::HostRoot;
use tenfour_report::units::ByteSize;

const TOPIC: &str = "limits";
/// Bit number of `CAP_IPC_LOCK`, which exempts a process from the memlock limit.
const CAP_IPC_LOCK: u32 = 14;
/// systemd's default limits for a service (systemd.exec(5), systemd-system.conf(5)).
const SYSTEMD_DEFAULT_MEMLOCK_BYTES: u64 = 8 << 20;
const SYSTEMD_DEFAULT_NOFILE: u64 = 524_288;
/// Directories that are searched for tenfour's systemd unit file.
const UNIT_DIRS: [&str; 3] = [
    "etc/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
];

#[derive(Clone, Copy, Debug)]
struct ResourceLimits {
    memlock_bytes: u64,
    max_open_files: u64,
    source: LimitSource,
}

/// Where the limits come from, which determines how to raise them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LimitSource {
    /// A running process that belongs to tenfour's systemd service.
    RunningService,
    /// The systemd unit file. It is consulted only if the process is not running.
    UnitFile,
    /// The login shell's limits, which a manually started process inherits.
    Shell,
}

/// Runs all limit checks. The memlock limit is checked only if the host has an RDMA device.
pub fn check_limits(
    host_root: &HostRoot,
    host_config: &HostConfig,
    processes: &[Process],
    has_rdma_device: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for role in &host_config.roles {
        match read_role_limits(host_root, role, processes) {
            Some(limits) => {
                findings.extend(
                    check_memlock(role, limits, host_config.needs_rdma).filter(|_| has_rdma_device),
                );
                findings.push(check_open_file_limit(role, limits));
            }
            None => findings.push(Finding::unchecked(
                TOPIC,
                format!("cannot read the resource limits of the {}", role.name),
            )),
        }
    }
    findings.extend(check_huge_pages(host_root, host_config, has_rdma_device));
    findings.extend(check_memory(host_root, host_config));
    findings
}

fn read_role_limits(
    host_root: &HostRoot,
    role: &Role,
    processes: &[Process],
) -> Option<ResourceLimits> {
    let running_process = processes
        .iter()
        .find(|process| process.role.as_deref() == Some(role.name));
    if let Some(process) = running_process {
        let pid = process.pid.to_string();
        let is_tenfour_unit = process
            .systemd_service(host_root)
            .is_some_and(|service| service.starts_with("tenfour@"));
        let limits = read_process_limits(
            host_root,
            &pid,
            if is_tenfour_unit {
                LimitSource::RunningService
            } else {
                LimitSource::Shell
            },
        )?;
        let memlock_bytes = if has_cap_ipc_lock(host_root, &pid) {
            u64::MAX
        } else {
            limits.memlock_bytes
        };
        return Some(ResourceLimits {
            memlock_bytes,
            ..limits
        });
    }
    read_unit_file_limits(host_root, role.name)
        .or_else(|| read_process_limits(host_root, "self", LimitSource::Shell))
}

fn read_process_limits(
    host_root: &HostRoot,
    pid_or_self: &str,
    source: LimitSource,
) -> Option<ResourceLimits> {
    let text = host_root.read_text(format!("proc/{pid_or_self}/limits"))?;
    // The columns after the name are soft limit, hard limit and unit.
    let read_limit = |name: &str, column_index: usize| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        parse_limit(line.split_whitespace().nth(column_index)?)
    };
    // Use the hard limit for open files, because each tenfour process raises its soft limit to the
    // hard limit.
    Some(ResourceLimits {
        memlock_bytes: read_limit("Max locked memory", 0)?,
        max_open_files: read_limit("Max open files", 1)?,
        source,
    })
}

fn has_cap_ipc_lock(host_root: &HostRoot, pid: &str) -> bool {
    let status = host_root
        .read_text(format!("proc/{pid}/status"))
        .unwrap_or_default();
    let capability_hex = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capability_mask =
        capability_hex.and_then(|hex_mask| u64::from_str_radix(hex_mask.trim(), 16).ok());
    capability_mask.is_some_and(|capability_mask| capability_mask >> CAP_IPC_LOCK & 1 == 1)
}

/// Reads the limits from the systemd unit and its drop-in files.
fn read_unit_file_limits(host_root: &HostRoot, role_name: &str) -> Option<ResourceLimits> {
    let unit_names = [
        "tenfour@.service".to_owned(),
        format!("tenfour@{role_name}.service"),
    ];
    let unit_text = UNIT_DIRS
        .iter()
        .find_map(|dir| host_root.read_text(format!("{dir}/{}", unit_names[0])))?;
    let mut unit_and_drop_ins = unit_text;
    for unit_name in &unit_names {
        let drop_in_dir = format!("etc/systemd/system/{unit_name}.d");
        for file_name in host_root.list_dir(&drop_in_dir) {
            unit_and_drop_ins = format!(
                "{unit_and_drop_ins}\n{}",
                host_root
                    .read_text(format!("{drop_in_dir}/{file_name}"))
                    .unwrap_or_default()
            );
        }
    }
    let read_limit = |option_name: &str| {
        let last_value = unit_and_drop_ins
            .lines()
            .filter_map(|line| line.trim().strip_prefix(option_name)?.strip_prefix('='))
            .next_back()?;
        parse_limit(last_value.rsplit(':').next()?)
    };
    Some(ResourceLimits {
        memlock_bytes: read_limit("LimitMEMLOCK").unwrap_or(SYSTEMD_DEFAULT_MEMLOCK_BYTES),
        max_open_files: read_limit("LimitNOFILE").unwrap_or(SYSTEMD_DEFAULT_NOFILE),
        source: LimitSource::UnitFile,
    })
}

/// Parses a limit such as `unlimited`, `infinity`, `65536` or `8M`.
fn parse_limit(text: &str) -> Option<u64> {
    if ["unlimited", "infinity"].contains(&text) {
        return Some(u64::MAX);
    }
    let digits = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let unit_shift = match text.get(digits.len()..)? {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << unit_shift)
}

/// Checks the locked memory limit. A limit that is too low is fatal if RDMA is required. Otherwise
/// it is only a warning, because the process falls back to another transport. Returns `None` if the
/// process registers no memory for RDMA.
fn check_memlock(role: &Role, limits: ResourceLimits, needs_rdma: bool) -> Option<Finding> {
    let Role {
        name: role_name,
        rdma_registered_bytes,
        ..
    } = *role;
    let message_prefix = format!(
        "an RDMA device locks {} of the {role_name}'s memory, and the {role_name}'s memlock limit \
         allows",
        ByteSize(rdma_registered_bytes)
    );
    let finding = if limits.memlock_bytes >= rdma_registered_bytes {
        Finding::ok(TOPIC, format!("{message_prefix} this amount"))
    } else {
        let finding = Finding::fatal(
            TOPIC,
            format!("{message_prefix} {}", ByteSize(limits.memlock_bytes)),
        );
        let finding = if needs_rdma {
            finding
        } else {
            finding.downgrade_to_warning()
        };
        with_limit_fix(finding, limits.source, "LimitMEMLOCK", "memlock", role_name)
    };
    (rdma_registered_bytes > 0).then_some(finding)
}

fn check_open_file_limit(role: &Role, limits: ResourceLimits) -> Finding {
    let Role {
        name: role_name,
        file_descriptor_count: required_descriptor_count,
        ..
    } = *role;
    if limits.max_open_files >= required_descriptor_count {
        return Finding::ok(
            TOPIC,
            format!(
                "the {role_name}'s open file limit is high enough for the {required_descriptor_count} \
                 files that it may need"
            ),
        );
    }
    let text = format!(
        "the {role_name} is limited to {} open files, but may need {required_descriptor_count}",
        limits.max_open_files
    );
    with_limit_fix(
        Finding::warning(TOPIC, text),
        limits.source,
        "LimitNOFILE",
        "nofile",
        role_name,
    )
}

/// Adds to `finding` the commands that raise a limit. `systemd_option` is the limit's name in
/// systemd units, and `limit_name` is its name in limits.conf(5).
fn with_limit_fix(
    finding: Finding,
    source: LimitSource,
    systemd_option: &str,
    limit_name: &str,
    role_name: &str,
) -> Finding {
    let shell_fix = format!(
        "echo 'tenfour - {limit_name} {}' >> /etc/security/limits.d/tenfour.conf",
        match limit_name {
            // The kernel rejects an open file limit above `fs.nr_open`, so "unlimited" would break
            // every login of this user.
            "nofile" => "524288",
            _ => "unlimited",
        }
    );
    if source == LimitSource::Shell {
        return finding.with_fix(shell_fix);
    }
    let drop_in_dir = "/etc/systemd/system/tenfour@.service.d";
    let finding = finding
        .with_fix(format!(
            "mkdir -p {drop_in_dir} && printf '[Service]\\n{systemd_option}=infinity\\n' > {drop_in_dir}/{limit_name}.conf"
        ))
        .with_fix("systemctl daemon-reload");
    if source == LimitSource::RunningService {
        finding.with_fix(format!("systemctl restart tenfour@{role_name}"))
    } else {
        finding
    }
}

fn check_huge_pages(
    host_root: &HostRoot,
    host_config: &HostConfig,
    has_rdma_device: bool,
) -> Option<Finding> {
    let registered_bytes: u64 = host_config
        .roles
        .iter()
        .map(|role| role.rdma_registered_bytes)
        .sum();
    let free_huge_page_bytes = host_root
        .read_meminfo("HugePages_Free")?
        .saturating_mul(host_root.read_meminfo("Hugepagesize")?);
    if registered_bytes > 0 && free_huge_page_bytes >= registered_bytes {
        let text = format!(
            "{} of huge pages are available for RDMA buffers",
            ByteSize(free_huge_page_bytes)
        );
        return Some(Finding::ok(TOPIC, text));
    }
    // RDMA buffers are in shared memory, and request transparent huge pages (THP) with `madvise`.
    // It is therefore enough to set `shmem_enabled` to `advise`. See
    // Documentation/admin-guide/mm/transhuge.rst in the kernel.
    let thp_path = "sys/kernel/mm/transparent_hugepage/shmem_enabled";
    let Some(thp_modes) = host_root.read_text(thp_path) else {
        return Some(Finding::unchecked(
            TOPIC,
            "this kernel does not report whether shared memory uses huge pages",
        ));
    };
    if !["[never]", "[deny]"]
        .iter()
        .any(|disabled_mode| thp_modes.contains(disabled_mode))
    {
        return Some(Finding::ok(
            TOPIC,
            "transparent huge pages are enabled for registered memory",
        ));
    }
    let affected_hardware = if has_rdma_device {
        "RDMA cards"
    } else {
        "processors"
    };
    let text = format!(
        "registered memory does not use huge pages, so {affected_hardware} spend more time on address translation"
    );
    let persist_command =
        format!("echo 'w /{thp_path} - - - - advise' > /etc/tmpfiles.d/tenfour.conf");
    Some(
        Finding::warning(TOPIC, text)
            .with_fix(format!("echo advise > /{thp_path}"))
            .with_fix(persist_command),
    )
}

fn check_memory(host_root: &HostRoot, host_config: &HostConfig) -> Option<Finding> {
    let configured_bytes: u64 = host_config.roles.iter().map(|role| role.memory_bytes).sum();
    let total_bytes = host_root.read_meminfo("MemTotal")?;
    if configured_bytes == 0 {
        return None;
    }
    let text = format!(
        "this host's processes are configured to use {} of its {} of memory",
        ByteSize(configured_bytes),
        ByteSize(total_bytes)
    );
    Some(match configured_bytes {
        _ if configured_bytes >= total_bytes => Finding::fatal(
            TOPIC,
            format!(
                "{text}: reduce a gateway's `pool`, `cache` or `rdma_memory`, or a node's `staging`, \
                 `repair_memory`, `client_memory` or `client_token_memory`"
            ),
        ),
        _ if configured_bytes > total_bytes / 4 * 3 => Finding::warning(
            TOPIC,
            format!(
                "{text}, which leaves little for the rest of the system: reduce the `cache` option"
            ),
        ),
        _ => Finding::ok(TOPIC, text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Severity, find_by_prefix};
    use crate::processes::list_processes;
    use crate::root::fake_host;

    const SAMPLE_PROC_LIMITS: &str = "Limit                     Soft Limit           Hard Limit           Units\nMax open \
         files            1024                 1024                 files\nMax locked \
         memory         8388608              8388608              bytes\n";
    const SAMPLE_MEMINFO: &str = "MemTotal: 4194304 kB\nHugePages_Free: 0\nHugepagesize: 2048 kB\n";
    const SHMEM_THP_FILE: &str = "sys/kernel/mm/transparent_hugepage/shmem_enabled";

    fn run_checks(extra_files: &[(&str, &str)], memory_bytes: u64) -> Vec<Finding> {
        let all_files = [
            &[
                ("proc/self/limits", SAMPLE_PROC_LIMITS),
                ("proc/meminfo", SAMPLE_MEMINFO),
            ][..],
            extra_files,
        ]
        .concat();
        let (_dir, host_root) = fake_host(&all_files);
        let role = Role {
            name: "node",
            memory_bytes,
            rdma_registered_bytes: memory_bytes,
            file_descriptor_count: 2000,
            ..Role::default()
        };
        let host_config = HostConfig {
            roles: vec![role],
            needs_rdma: true,
            ..HostConfig::default()
        };
        check_limits(&host_root, &host_config, &list_processes(&host_root), true)
    }

    #[test]
    fn low_shell_limits_are_reported() {
        let findings = run_checks(
            &[(
                SHMEM_THP_FILE,
                "always within_size advise [never] deny force",
            )],
            1 << 30,
        );
        let memlock_finding = find_by_prefix(&findings, "an RDMA device locks");
        assert_eq!(memlock_finding.severity, Severity::Fatal);
        assert!(
            memlock_finding.text.ends_with(
                "locks 1GiB of the node's memory, and the node's memlock limit allows 8MiB"
            ),
            "{}",
            memlock_finding.text
        );
        assert!(memlock_finding.commands[0].contains("memlock unlimited"));
        assert_eq!(
            find_by_prefix(&findings, "the node is limited to 1024 open files").severity,
            Severity::Warning
        );
        assert!(
            find_by_prefix(&findings, "registered memory does not use huge pages").commands[0]
                .starts_with("echo advise > /sys")
        );
        assert_eq!(
            find_by_prefix(&findings, "this host's processes are configured").severity,
            Severity::Ok
        );
    }

    #[test]
    fn process_limits_override_service_and_shell() {
        let unit_file = (
            "etc/systemd/system/tenfour@.service",
            "[Service]\nLimitNOFILE=infinity\nLimitMEMLOCK=infinity\n",
        );
        let findings = run_checks(&[unit_file, (SHMEM_THP_FILE, "[advise] never")], 1 << 30);
        assert!(
            findings
                .iter()
                .all(|finding| finding.severity == Severity::Ok),
            "{findings:#?}"
        );
        let low_memlock_drop_in = (
            "etc/systemd/system/tenfour@node.service.d/less.conf",
            "[Service]\nLimitMEMLOCK=64M\n",
        );
        let findings = run_checks(&[unit_file, low_memlock_drop_in], 1 << 30);
        assert!(
            find_by_prefix(&findings, "an RDMA device locks")
                .text
                .ends_with("allows 64MiB")
        );

        let process_files = [
            ("proc/7/comm", "tenfour"),
            ("proc/7/cmdline", "tenfour\0node"),
            (
                "proc/7/cgroup",
                "0::/system.slice/system-tenfour.slice/tenfour@node.service",
            ),
            ("proc/7/limits", SAMPLE_PROC_LIMITS),
            ("proc/7/status", "CapEff:\t0000000000000000\n"),
        ];
        let findings = run_checks(&[&[unit_file][..], &process_files].concat(), 1 << 30);
        assert_eq!(
            find_by_prefix(&findings, "an RDMA device locks").commands[2],
            "systemctl restart tenfour@node"
        );
        let user_session_cgroup = (
            "proc/7/cgroup",
            "0::/user.slice/user-1000.slice/session-1.scope",
        );
        let findings = run_checks(
            &[&process_files[..], &[user_session_cgroup]].concat(),
            1 << 30,
        );
        assert!(find_by_prefix(&findings, "an RDMA device locks").commands[0].contains("limits.d"));
        let ipc_lock_status = ("proc/7/status", "CapEff:\t0000000000004000\n");
        let findings = run_checks(&[&process_files[..], &[ipc_lock_status]].concat(), 1 << 30);
        assert_eq!(
            find_by_prefix(&findings, "an RDMA device locks").severity,
            Severity::Ok
        );
    }

    #[test]
    fn memory_overcommit_is_reported_and_limit_units_are_parsed() {
        assert_eq!(
            find_by_prefix(
                &run_checks(&[], 5 << 30),
                "this host's processes are configured"
            )
            .severity,
            Severity::Fatal
        );
        assert_eq!(
            find_by_prefix(
                &run_checks(&[], 7 << 29),
                "this host's processes are configured"
            )
            .severity,
            Severity::Warning
        );
        assert_eq!(
            (
                parse_limit("8M"),
                parse_limit("infinity"),
                parse_limit("8X")
            ),
            (Some(8 << 20), Some(u64::MAX), None)
        );
    }
}
