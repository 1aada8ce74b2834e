//! Describes the machine, as context for the benchmark results.

use std::fs;

/// Returns a one-line summary: CPU model, cores, caches, load average and huge page support.
#[must_use]
pub fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpuinfo = read("/proc/cpuinfo");
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or(std::env::consts::ARCH, |(_, name)| name);
    let cache_size = |index: usize| {
        let size = read(&format!(
            "/sys/devices/system/cpu/cpu0/cache/index{index}/size"
        ));
        if size.is_empty() {
            "?".to_owned()
        } else {
            size.trim().to_owned()
        }
    };
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().unwrap_or("?");
    let huge_pages = read("/sys/kernel/mm/transparent_hugepage/enabled");
    let huge_pages = if huge_pages.is_empty() || huge_pages.contains("[never]") {
        "without"
    } else {
        "with"
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!(
        "{model}, {cores} cores, L1 {} L2 {} L3 {}, load {load}, {huge_pages} huge pages",
        cache_size(0),
        cache_size(2),
        cache_size(3)
    )
}
