//! What the kernel lets the processes have: locked memory, open files, huge pages, and memory at all.

use super::finding::Finding;
use super::processes::Process;
use super::roles::{Configured, Role};
use super::root::Root;
use tenfour_report::units::ByteSize;

const ABOUT: &str = "limits";
/// The bit of `CAP_IPC_LOCK`: who has it may lock all memory.
const MAY_LOCK: u32 = 14;
/// What systemd gives a service that does not ask for more (systemd.exec(5), systemd-system.conf(5)).
const LOCKED_BY_SYSTEMD: u64 = 8 << 20;
const FILES_BY_SYSTEMD: u64 = 524_288;
/// Where the service's file may be.
const UNITS: [&str; 3] = ["etc/systemd/system", "usr/local/lib/systemd/system", "usr/lib/systemd/system"];

/// The limits of a process.
#[derive(Clone, Copy, Debug)]
struct Limits {
    locked: u64,
    files: u64,
    by: By,
}

/// Who sets them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum By {
    /// The process runs, and systemd has started it.
    Process,
    /// It does not run yet, and systemd is to start it.
    Service,
    /// Whoever starts it by hand, as this program was.
    Shell,
}

/// All of that. Memory is locked where there is an RDMA device.
pub fn check(root: &Root, configured: &Configured, processes: &[Process], has_device: bool) -> Vec<Finding> {
    let mut found = Vec::new();
    for role in &configured.roles {
        match limits_of(root, role, processes) {
            Some(limits) => {
                found.extend(locked(role, limits, configured.needs_rdma).filter(|_| has_device));
                found.push(files(role, limits));
            }
            None => found.push(Finding::unseen(ABOUT, format!("the limits of the {}", role.name))),
        }
    }
    found.extend(huge_pages(root, configured, has_device));
    found.extend(memory(root, configured));
    found
}

fn limits_of(root: &Root, role: &Role, processes: &[Process]) -> Option<Limits> {
    let running = processes.iter().find(|process| process.role.as_deref() == Some(role.name));
    if let Some(process) = running {
        let id = process.id.to_string();
        let is_ours = process.service(root).is_some_and(|service| service.starts_with("tenfour@"));
        let limits = of_process(root, &id, if is_ours { By::Process } else { By::Shell })?;
        let locked = if may_lock(root, &id) { u64::MAX } else { limits.locked };
        return Some(Limits { locked, ..limits });
    }
    of_service(root, role.name).or_else(|| of_process(root, "self", By::Shell))
}

fn of_process(root: &Root, id: &str, by: By) -> Option<Limits> {
    let text = root.text(format!("proc/{id}/limits"))?;
    // Soft limit, hard limit and unit follow the name.
    let limit = |name: &str, column: usize| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        number(line.split_whitespace().nth(column)?)
    };
    // A process raises the number of its files by itself.
    Some(Limits { locked: limit("Max locked memory", 0)?, files: limit("Max open files", 1)?, by })
}

fn may_lock(root: &Root, id: &str) -> bool {
    let status = root.text(format!("proc/{id}/status")).unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    capabilities.is_some_and(|capabilities| capabilities >> MAY_LOCK & 1 == 1)
}

/// As the unit says, and the files that add to it.
fn of_service(root: &Root, role: &str) -> Option<Limits> {
    let own = ["tenfour@.service".to_owned(), format!("tenfour@{role}.service")];
    let unit = UNITS.iter().find_map(|folder| root.text(format!("{folder}/{}", own[0])))?;
    let mut text = unit;
    for name in &own {
        let folder = format!("etc/systemd/system/{name}.d");
        for file in root.names(&folder) {
            text = format!("{text}\n{}", root.text(format!("{folder}/{file}")).unwrap_or_default());
        }
    }
    let limit = |name: &str| {
        let said =
            text.lines().filter_map(|line| line.trim().strip_prefix(name)?.strip_prefix('=')).next_back()?;
        number(said.rsplit(':').next()?)
    };
    Some(Limits {
        locked: limit("LimitMEMLOCK").unwrap_or(LOCKED_BY_SYSTEMD),
        files: limit("LimitNOFILE").unwrap_or(FILES_BY_SYSTEMD),
        by: By::Service,
    })
}

/// `unlimited`, `infinity`, `65536` or `8M`.
fn number(text: &str) -> Option<u64> {
    if ["unlimited", "infinity"].contains(&text) {
        return Some(u64::MAX);
    }
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let shift = match text.get(digits.len()..)? {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// A process that is not told to use an RDMA device goes on without it.
fn locked(role: &Role, limits: Limits, needs_rdma: bool) -> Option<Finding> {
    let Role { name, registered, .. } = *role;
    let text =
        format!("of the {name}'s memory an RDMA device locks {}, and it may lock", ByteSize(registered));
    let finding = if limits.locked >= registered {
        Finding::well(ABOUT, format!("{text} that"))
    } else {
        let finding = Finding::stops(ABOUT, format!("{text} {}", ByteSize(limits.locked)));
        let finding = if needs_rdma { finding } else { finding.bearable() };
        raised(finding, limits.by, "LimitMEMLOCK", "memlock", name)
    };
    (registered > 0).then_some(finding)
}

fn files(role: &Role, limits: Limits) -> Finding {
    let Role { name, descriptors, .. } = *role;
    if limits.files >= descriptors {
        return Finding::well(ABOUT, format!("the {name} may open the {descriptors} files that it can need"));
    }
    let text = format!("the {name} may open {} files, and can need {descriptors}", limits.files);
    raised(Finding::warning(ABOUT, text), limits.by, "LimitNOFILE", "nofile", name)
}

/// With the commands that lift a limit.
fn raised(finding: Finding, by: By, option: &str, kind: &str, role: &str) -> Finding {
    let shell = format!(
        "echo 'tenfour - {kind} {}' >> /etc/security/limits.d/tenfour.conf",
        match kind {
            // More than `fs.nr_open` is refused, and with it every login.
            "nofile" => "524288",
            _ => "unlimited",
        }
    );
    if by == By::Shell {
        return finding.mend(shell);
    }
    let folder = "/etc/systemd/system/tenfour@.service.d";
    let finding = finding
        .mend(format!(
            "mkdir -p {folder} && printf '[Service]\\n{option}=infinity\\n' > {folder}/{kind}.conf"
        ))
        .mend("systemctl daemon-reload");
    if by == By::Process { finding.mend(format!("systemctl restart tenfour@{role}")) } else { finding }
}

fn huge_pages(root: &Root, configured: &Configured, has_device: bool) -> Option<Finding> {
    let registered: u64 = configured.roles.iter().map(|role| role.registered).sum();
    let free = root.memory("HugePages_Free")?.saturating_mul(root.memory("Hugepagesize")?);
    if registered > 0 && free >= registered {
        let text = format!("{} in huge pages are set aside for registered memory", ByteSize(free));
        return Some(Finding::well(ABOUT, text));
    }
    // Documentation/admin-guide/mm/transhuge.rst of the kernel: `advise` is what registered memory asks for.
    let file = "sys/kernel/mm/transparent_hugepage/shmem_enabled";
    let Some(mode) = root.text(file) else {
        return Some(Finding::unseen(ABOUT, "this kernel does not say whether shared memory has huge pages"));
    };
    if !["[never]", "[deny]"].iter().any(|off| mode.contains(off)) {
        return Some(Finding::well(ABOUT, "the kernel makes huge pages for registered memory"));
    }
    let who = if has_device { "RDMA cards" } else { "processors" };
    let text = format!("registered memory has no huge pages, so {who} look up more of its addresses");
    let at_boot = format!("echo 'w /{file} - - - - advise' > /etc/tmpfiles.d/tenfour.conf");
    Some(Finding::warning(ABOUT, text).mend(format!("echo advise > /{file}")).mend(at_boot))
}

fn memory(root: &Root, configured: &Configured) -> Option<Finding> {
    let wanted: u64 = configured.roles.iter().map(|role| role.memory).sum();
    let total = root.memory("MemTotal")?;
    if wanted == 0 {
        return None;
    }
    let text = format!(
        "the options of this host's processes take {} of its {} of memory",
        ByteSize(wanted),
        ByteSize(total)
    );
    Some(match wanted {
        _ if wanted >= total => Finding::stops(ABOUT, format!("{text}: lower `pool`, `cache` or `staging`")),
        _ if wanted > total / 4 * 3 => {
            Finding::warning(ABOUT, format!("{text}, which leaves little for the rest: lower `cache`"))
        }
        _ => Finding::well(ABOUT, text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Verdict, found};
    use crate::processes::running;
    use crate::root::planted;

    const LIMITS: &str = "Limit                     Soft Limit           Hard Limit           Units\n\
        Max open files            1024                 1024                 files\n\
        Max locked memory         8388608              8388608              bytes\n";
    const MEMORY: &str = "MemTotal: 4194304 kB\nHugePages_Free: 0\nHugepagesize: 2048 kB\n";
    const SHMEM: &str = "sys/kernel/mm/transparent_hugepage/shmem_enabled";

    fn checked(files: &[(&str, &str)], memory: u64) -> Vec<Finding> {
        let all = [&[("proc/self/limits", LIMITS), ("proc/meminfo", MEMORY)][..], files].concat();
        let (_folder, root) = planted(&all);
        let role = Role { name: "node", memory, registered: memory, descriptors: 2000, ..Role::default() };
        let configured = Configured { roles: vec![role], needs_rdma: true, ..Configured::default() };
        check(&root, &configured, &running(&root), true)
    }

    #[test]
    fn what_a_shell_gives_is_too_little() {
        let findings = checked(&[(SHMEM, "always within_size advise [never] deny force")], 1 << 30);
        let locked = found(&findings, "of the node's memory");
        assert_eq!(locked.verdict, Verdict::Stops);
        assert!(locked.text.ends_with("locks 1GiB, and it may lock 8MiB"), "{}", locked.text);
        assert!(locked.commands[0].contains("memlock unlimited"));
        assert_eq!(found(&findings, "the node may open 1024 files").verdict, Verdict::Warning);
        assert!(
            found(&findings, "registered memory has no huge pages").commands[0]
                .starts_with("echo advise > /sys")
        );
        assert_eq!(found(&findings, "the options of this host's").verdict, Verdict::Well);
    }

    #[test]
    fn the_service_counts_for_more_and_the_process_for_most() {
        let unit = (
            "etc/systemd/system/tenfour@.service",
            "[Service]\nLimitNOFILE=infinity\nLimitMEMLOCK=infinity\n",
        );
        let findings = checked(&[unit, (SHMEM, "[advise] never")], 1 << 30);
        assert!(findings.iter().all(|finding| finding.verdict == Verdict::Well), "{findings:#?}");
        let less = ("etc/systemd/system/tenfour@node.service.d/less.conf", "[Service]\nLimitMEMLOCK=64M\n");
        let findings = checked(&[unit, less], 1 << 30);
        assert!(found(&findings, "of the node's memory").text.ends_with("may lock 64MiB"));

        let process = [
            ("proc/7/comm", "tenfour"),
            ("proc/7/cmdline", "tenfour\0node"),
            ("proc/7/cgroup", "0::/system.slice/system-tenfour.slice/tenfour@node.service"),
            ("proc/7/limits", LIMITS),
            ("proc/7/status", "CapEff:\t0000000000000000\n"),
        ];
        let findings = checked(&[&[unit][..], &process].concat(), 1 << 30);
        assert_eq!(found(&findings, "of the node's memory").commands[2], "systemctl restart tenfour@node");
        let by_hand = ("proc/7/cgroup", "0::/user.slice/user-1000.slice/session-1.scope");
        let findings = checked(&[&process[..], &[by_hand]].concat(), 1 << 30);
        assert!(found(&findings, "of the node's memory").commands[0].contains("limits.d"));
        let capable = ("proc/7/status", "CapEff:\t0000000000004000\n");
        let findings = checked(&[&process[..], &[capable]].concat(), 1 << 30);
        assert_eq!(found(&findings, "of the node's memory").verdict, Verdict::Well);
    }

    #[test]
    fn options_for_more_memory_than_there_is_are_noticed() {
        assert_eq!(found(&checked(&[], 5 << 30), "the options of this host's").verdict, Verdict::Stops);
        assert_eq!(found(&checked(&[], 7 << 29), "the options of this host's").verdict, Verdict::Warning);
        assert_eq!((number("8M"), number("infinity"), number("8X")), (Some(8 << 20), Some(u64::MAX), None));
    }
}
