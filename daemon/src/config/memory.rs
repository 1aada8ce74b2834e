//! Derives a gateway's cache size from the memory that the process may use.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use std::path::Path;
use tenfour_report::units::ByteSize;

/// If the cache size is `auto`, it is the usable memory divided by this number.
const AUTO_CACHE_DIVISOR: u64 = 8;

/// Parses a cache size, which may be `auto`.
pub fn parse_cache_size(text: &str) -> Result<ByteSize, String> {
    match text {
        "auto" => Ok(ByteSize::from_mib(
            (usable_memory_bytes() / AUTO_CACHE_DIVISOR) >> 20,
        )),
        _ => text.parse().map_err(|error| format!("{error}, or `auto`")),
    }
}

pub(super) fn deserialize_cache_size<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ByteSize, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => parse_cache_size(&text).map_err(D::Error::custom),
        value => ByteSize::deserialize(value).map_err(D::Error::custom),
    }
}

/// Returns the machine's total RAM, capped by the lowest memory limit of this process's cgroups.
pub(super) fn usable_memory_bytes() -> u64 {
    let system_info = rustix::system::sysinfo();
    let machine_bytes = system_info
        .totalram
        .saturating_mul(system_info.mem_unit.into());
    let proc_cgroup_text = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_memory_limit(Path::new("/sys/fs/cgroup"), &proc_cgroup_text)
        .map_or(machine_bytes, |limit| limit.min(machine_bytes))
}

/// Returns the lowest memory limit of this process's cgroups and their ancestors. Supports cgroup
/// v1 and v2. `proc_cgroup_text` is the text of `/proc/self/cgroup`. Missing limit files are
/// skipped, because a container may see only the root of the hierarchy.
fn cgroup_memory_limit(cgroup_mount_dir: &Path, proc_cgroup_text: &str) -> Option<u64> {
    let mut limit_files = Vec::new();
    for line in proc_cgroup_text.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (hierarchy_root, limit_file_names) = match fields.next() {
            Some("") => (
                cgroup_mount_dir.to_owned(),
                &["memory.max", "memory.high"][..],
            ),
            Some("memory") => (
                cgroup_mount_dir.join("memory"),
                &["memory.limit_in_bytes"][..],
            ),
            _ => continue,
        };
        let cgroup_path = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
        for cgroup in cgroup_path.ancestors() {
            limit_files.extend(
                limit_file_names
                    .iter()
                    .map(|name| hierarchy_root.join(cgroup).join(name)),
            );
        }
    }
    let read_limit = |file| std::fs::read_to_string(file).ok()?.trim().parse().ok();
    limit_files.into_iter().filter_map(read_limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_size_is_auto_or_a_size() {
        let parse_size = |value: toml::Value| deserialize_cache_size(value).ok();
        assert_eq!(parse_size("4GiB".into()), Some(ByteSize::from_mib(4096)));
        assert_eq!(parse_size("lots".into()), None);
        let auto_bytes = parse_size("auto".into()).unwrap().0;
        assert!((1..usable_memory_bytes() / 4).contains(&auto_bytes));
    }

    #[test]
    fn lowest_limit_of_any_ancestor_applies() {
        let cgroup_mount_dir = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pod/memory.max", "3000\n"),
            ("pod/gateway/memory.max", "max\n"),
            ("pod/gateway/memory.high", "4000\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = cgroup_mount_dir.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let limit_for =
            |proc_cgroup_text| cgroup_memory_limit(cgroup_mount_dir.path(), proc_cgroup_text);
        assert_eq!(limit_for("0::/pod/gateway\n"), Some(3000));
        assert_eq!(limit_for("3:cpu:/\n4:memory:/hidden\n"), Some(2000));
        assert_eq!(limit_for("0::/\n"), None);
    }
}
