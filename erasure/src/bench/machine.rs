//! Describes the machine, as context for the benchmark results.

use std::fs;

/// Returns a one-line summary: CPU model, cores, caches, load average and huge page support.
#[must_use]
pub fn describe_machine() -> String {
    let read_file = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpuinfo = read_file("/proc/cpuinfo");
    let cpu_model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cpu_model = cpu_model.map_or(std::env::consts::ARCH, |(_, name)| name);
    let cache_size = |cache_index: usize| {
        let size = read_file(&format!(
            "/sys/devices/system/cpu/cpu0/cache/index{cache_index}/size"
        ));
        if size.is_empty() {
            "?".to_owned()
        } else {
            size.trim().to_owned()
        }
    };
    let loadavg_text = read_file("/proc/loadavg");
    let load_average = loadavg_text.split(' ').next().unwrap_or("?");
    let transparent_huge_page_setting = read_file("/sys/kernel/mm/transparent_hugepage/enabled");
    let with_or_without = if transparent_huge_page_setting.is_empty()
        || transparent_huge_page_setting.contains("[never]")
    {
        "without"
    } else {
        "with"
    };
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        "{cpu_model}, {core_count} cores, L1 {} L2 {} L3 {}, load {load_average}, {with_or_without} huge pages",
        cache_size(0),
        cache_size(2),
        cache_size(3)
    )
}
