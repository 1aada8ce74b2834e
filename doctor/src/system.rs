//! Checks the kernel version, io_uring, the clock source and time synchronisation.

use super::finding::Finding;
use super::processes::Process;
use super::root::HostRoot;

const KERNEL_TOPIC: &str = "kernel";
const CLOCK_TOPIC: &str = "clock";
/// Process names of time synchronisation daemons, truncated to 15 characters as the kernel reports
/// them.
const TIME_DAEMON_NAMES: [&str; 6] = [
    "chronyd",
    "ntpd",
    "openntpd",
    "ptp4l",
    "phc2sys",
    "systemd-timesyn",
];
const CLOCKSOURCE_DIR: &str = "sys/devices/system/clocksource/clocksource0";

pub fn check_kernel_and_clock(host_root: &HostRoot, processes: &[Process]) -> Vec<Finding> {
    let mut findings = vec![check_kernel_version(host_root)];
    findings.extend(check_io_uring(host_root));
    findings.extend(check_clock_source(host_root));
    findings.push(check_time_daemon(host_root, processes));
    findings
}

fn check_kernel_version(host_root: &HostRoot) -> Finding {
    match host_root.kernel_version() {
        // `IORING_OP_READ` requires Linux 5.6 (io_uring_enter(2)).
        Some((major, minor)) if (major, minor) < (5, 6) => {
            let text = format!(
                "Linux {major}.{minor} does not support io_uring reads, so nodes read \
                 sequentially: upgrade to 5.6 or later"
            );
            Finding::warning(KERNEL_TOPIC, text)
        }
        // client/python/README.md explains why programs that fork need Linux 5.12.
        Some((major, minor)) if (major, minor) < (5, 12) => {
            let text = format!(
                "Linux {major}.{minor} is supported, but RDMA clients in programs that fork need \
                 Linux 5.12 or later"
            );
            Finding::warning(KERNEL_TOPIC, text)
        }
        Some((major, minor)) => Finding::ok(KERNEL_TOPIC, format!("Linux {major}.{minor}")),
        None => Finding::unchecked(KERNEL_TOPIC, "cannot read the kernel version"),
    }
}

/// Checks that nodes may use io_uring. If the sysctl `kernel.io_uring_disabled` is 1, only members
/// of `kernel.io_uring_group` may use it. If it is 2, nobody may. See
/// Documentation/admin-guide/sysctl/kernel.rst.
fn check_io_uring(host_root: &HostRoot) -> Option<Finding> {
    if host_root.kernel_version()? < (5, 6) {
        return None;
    }
    let text = "nodes read sequentially, one disk read at a time, because io_uring is disabled";
    let with_sysctl_fix = |finding: Finding, command: &str| {
        finding.with_fix(command).with_fix(format!(
            "echo \"{}\" > /etc/sysctl.d/90-tenfour.conf",
            command.trim_start_matches("sysctl -w ")
        ))
    };
    Some(
        match host_root.read_number("proc/sys/kernel/io_uring_disabled") {
            None | Some(0) => Finding::ok(KERNEL_TOPIC, "io_uring is available to nodes"),
            Some(1) => {
                let io_uring_gid = host_root.read_number("proc/sys/kernel/io_uring_group");
                let tenfour_gid = host_root.read_text("etc/group").and_then(|groups| {
                    groups.lines().find_map(|line| {
                        line.strip_prefix("tenfour:")?
                            .split(':')
                            .nth(1)?
                            .parse()
                            .ok()
                    })
                });
                if tenfour_gid.is_some() && tenfour_gid == io_uring_gid {
                    return Some(Finding::ok(KERNEL_TOPIC, "io_uring is available to nodes"));
                }
                let text = format!(
                    "{text} for users outside `kernel.io_uring_group`, which is not set to the `tenfour` group"
                );
                with_sysctl_fix(
                    Finding::warning(KERNEL_TOPIC, text),
                    "sysctl -w kernel.io_uring_group=$(id -g tenfour)",
                )
            }
            Some(_) => with_sysctl_fix(
                Finding::warning(KERNEL_TOPIC, text),
                "sysctl -w kernel.io_uring_disabled=0",
            ),
        },
    )
}

/// Warns about a slow clock source. With such a source, each clock read needs a system call or a
/// bus access, and takes about a microsecond.
fn check_clock_source(host_root: &HostRoot) -> Option<Finding> {
    let current_source = host_root.read_text(format!("{CLOCKSOURCE_DIR}/current_clocksource"))?;
    if !["hpet", "acpi_pm", "jiffies"].contains(&current_source.as_str()) {
        return Some(Finding::ok(
            CLOCK_TOPIC,
            format!("the clock source is fast ({current_source})"),
        ));
    }
    let text = format!(
        "the clock source is slow ({current_source}), and every request reads the clock many times"
    );
    let available_sources = host_root
        .read_text(format!("{CLOCKSOURCE_DIR}/available_clocksource"))
        .unwrap_or_default();
    Some(
        match available_sources.split(' ').find(|source| *source == "tsc") {
            Some(_) => Finding::warning(CLOCK_TOPIC, text)
                .with_fix(format!("echo tsc > /{CLOCKSOURCE_DIR}/current_clocksource")),
            None => Finding::warning(
                CLOCK_TOPIC,
                format!("{text}: the kernel marked the TSC as unreliable (dmesg | grep -i tsc)"),
            ),
        },
    )
}

fn check_time_daemon(host_root: &HostRoot, processes: &[Process]) -> Finding {
    let time_daemon = processes
        .iter()
        .find(|process| TIME_DAEMON_NAMES.contains(&process.name.as_str()));
    match time_daemon {
        // systemd-timesyncd creates its `synchronized` file once it has synchronised the clock
        // (systemd-timesyncd.service(8)).
        Some(process)
            if process.name == "systemd-timesyn"
                && !host_root.exists("run/systemd/timesync/synchronized") =>
        {
            let text = "systemd-timesyncd is running, but has not reached a time server yet";
            Finding::warning(CLOCK_TOPIC, text).with_fix("timedatectl timesync-status")
        }
        Some(process) => Finding::ok(
            CLOCK_TOPIC,
            format!("{} is synchronising the clock", process.name),
        ),
        // If kthreadd (PID 2) is not visible, the process list is incomplete and may omit a time
        // daemon. That happens in a container, or if other users' processes are hidden.
        None if host_root.read_text("proc/2/comm").as_deref() != Some("kthreadd") => {
            Finding::unchecked(
                CLOCK_TOPIC,
                "cannot check whether the clock is synchronised: the host's processes are not visible \
             from here",
            )
        }
        None => {
            let text = "no time synchronisation service is running: requests are rejected once the clock \
                 is 15 minutes off";
            Finding::warning(CLOCK_TOPIC, text).with_fix("apt-get install -y chrony")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Severity, find_by_prefix};
    use crate::processes::list_processes;
    use crate::root::fake_host;

    fn run_checks(files: &[(&str, &str)]) -> Vec<Finding> {
        let (_dir, host_root) = fake_host(files);
        check_kernel_and_clock(&host_root, &list_processes(&host_root))
    }

    #[test]
    fn typical_host_passes() {
        let findings = run_checks(&[
            ("proc/sys/kernel/osrelease", "6.12.3"),
            ("proc/sys/kernel/io_uring_disabled", "0"),
            (
                "sys/devices/system/clocksource/clocksource0/current_clocksource",
                "tsc",
            ),
            ("proc/9/comm", "chronyd"),
        ]);
        assert!(
            findings.len() == 4
                && findings
                    .iter()
                    .all(|finding| finding.severity == Severity::Ok),
            "{findings:#?}"
        );
    }

    #[test]
    fn each_misconfiguration_has_message_and_fix() {
        let findings = run_checks(&[
            ("proc/sys/kernel/osrelease", "5.10.0-8"),
            ("proc/sys/kernel/io_uring_disabled", "2"),
            (
                "sys/devices/system/clocksource/clocksource0/current_clocksource",
                "hpet",
            ),
            (
                "sys/devices/system/clocksource/clocksource0/available_clocksource",
                "tsc hpet acpi_pm",
            ),
            ("proc/9/comm", "systemd-timesyn"),
        ]);
        assert!(
            find_by_prefix(&findings, "Linux 5.10 is supported")
                .text
                .contains("5.12")
        );
        assert_eq!(
            find_by_prefix(&findings, "nodes read sequentially").commands[0],
            "sysctl -w kernel.io_uring_disabled=0"
        );
        assert!(
            find_by_prefix(&findings, "the clock source is slow").commands[0]
                .starts_with("echo tsc > /sys")
        );
        assert_eq!(
            find_by_prefix(&findings, "systemd-timesyncd is running").severity,
            Severity::Warning
        );
        let old_kernel_findings = run_checks(&[
            ("proc/sys/kernel/osrelease", "4.19.0"),
            ("proc/2/comm", "kthreadd"),
        ]);
        assert_eq!(
            find_by_prefix(&old_kernel_findings, "Linux 4.19 does not support").severity,
            Severity::Warning
        );
        assert_eq!(
            find_by_prefix(&old_kernel_findings, "no time synchronisation service").commands,
            ["apt-get install -y chrony"]
        );
        assert_eq!(
            find_by_prefix(&run_checks(&[]), "cannot check whether").severity,
            Severity::Unchecked
        );
    }

    #[test]
    fn io_uring_group_must_be_tenfour() {
        let check_with_group = |gid: &str| {
            run_checks(&[
                ("proc/sys/kernel/osrelease", "6.12.3"),
                ("proc/sys/kernel/io_uring_disabled", "1"),
                ("proc/sys/kernel/io_uring_group", gid),
                ("etc/group", "root:x:0:\ntenfour:x:998:\n"),
            ])
        };
        assert_eq!(
            find_by_prefix(&check_with_group("998"), "io_uring is available").severity,
            Severity::Ok
        );
        assert!(
            find_by_prefix(&check_with_group("-1"), "nodes read sequentially").commands[0]
                .contains("io_uring_group=$(id -g tenfour)")
        );
    }
}
