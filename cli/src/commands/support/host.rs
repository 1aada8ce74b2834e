//! Collects host diagnostics: memory, load, disks, and CPU usage per thread of tenfour's processes.

use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// Interval over which CPU usage is measured.
const SAMPLE_DURATION: Duration = Duration::from_secs(5);
/// Maximum number of threads listed, busiest first.
const LISTED_THREADS_MAX: usize = 200;
/// Kernel files that describe the whole host.
const KERNEL_STATE_FILES: [&str; 8] = [
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/diskstats",
];

/// Process id, thread id, process role and thread name.
type ThreadIdentity = (u32, u32, String, String);

pub(super) fn read_kernel_state() -> String {
    let mut output = String::new();
    for path in KERNEL_STATE_FILES {
        let text = fs::read_to_string(path).unwrap_or_else(|error| format!("{error}\n"));
        // Writing to a `String` cannot fail.
        let _ = writeln!(output, "== {path}\n{text}");
    }
    output
}

/// Measures the CPU usage of each thread of tenfour's processes.
pub(super) async fn measure_thread_cpu_usage() -> Result<String> {
    let ticks_before = read_thread_ticks();
    sleep(SAMPLE_DURATION).await;
    let ticks_after = read_thread_ticks();
    if ticks_after.is_empty() {
        bail!(
            "no tenfour process is running on this host, or the processes belong to another user"
        );
    }
    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
    let to_cpu_percent = |(thread, current_ticks): (ThreadIdentity, u64)| {
        let elapsed_ticks = current_ticks
            .saturating_sub(ticks_before.get(&thread).copied().unwrap_or(current_ticks));
        (
            elapsed_ticks as f64 / ticks_per_second / SAMPLE_DURATION.as_secs_f64() * 100.0,
            thread,
        )
    };
    let mut usage_by_thread: Vec<_> = ticks_after.into_iter().map(to_cpu_percent).collect();
    usage_by_thread.sort_by(|a, b| b.0.total_cmp(&a.0));
    let format_line = |(percent, (pid, _, role, thread_name)): &(f64, ThreadIdentity)| {
        format!("{percent:5.1} %  {role:<8} {pid:>8}  {thread_name}\n")
    };
    Ok(usage_by_thread
        .iter()
        .take(LISTED_THREADS_MAX)
        .map(format_line)
        .collect())
}

/// Returns the CPU time of each thread, in clock ticks.
fn read_thread_ticks() -> BTreeMap<ThreadIdentity, u64> {
    let mut ticks_by_thread = BTreeMap::new();
    for pid in list_numeric_entry_names(Path::new("/proc")) {
        let process_dir = Path::new("/proc").join(pid.to_string());
        let Some(role) = process_role(&process_dir) else {
            continue;
        };
        for thread_id in list_numeric_entry_names(&process_dir.join("task")) {
            let stat_text = fs::read_to_string(
                process_dir
                    .join("task")
                    .join(thread_id.to_string())
                    .join("stat"),
            );
            if let Some((thread_name, ticks)) = stat_text.ok().as_deref().and_then(parse_proc_stat)
            {
                ticks_by_thread.insert((pid, thread_id, role.clone(), thread_name), ticks);
            }
        }
    }
    ticks_by_thread
}

fn list_numeric_entry_names(dir: &Path) -> Vec<u32> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Returns the role of a tenfour process: `meta`, `node` or `gateway`. Returns `None` for any other
/// process.
fn process_role(process_dir: &Path) -> Option<String> {
    let cmdline_bytes = fs::read(process_dir.join("cmdline")).ok()?;
    let cmdline = String::from_utf8_lossy(&cmdline_bytes).into_owned();
    let mut args = cmdline.split('\0');
    let is_tenfour = Path::new(args.next()?)
        .file_name()
        .is_some_and(|name| name == "tenfour");
    args.next()
        .filter(|role| is_tenfour && ["meta", "node", "gateway"].contains(role))
        .map(str::to_owned)
}

/// Parses a thread's `stat` file from `/proc`. Returns the thread's name, and the sum of its user
/// and system ticks. The file encloses the name in parentheses, and the name may itself contain
/// parentheses.
fn parse_proc_stat(text: &str) -> Option<(String, u64)> {
    let (pid_and_name, other_fields) = text.rsplit_once(") ")?;
    let (_, thread_name) = pid_and_name.split_once('(')?;
    let mut tick_fields = other_fields
        .split(' ')
        .skip(11)
        .map_while(|field| field.parse::<u64>().ok());
    Some((
        thread_name.to_owned(),
        tick_fields.next()? + tick_fields.next()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_name_may_contain_parentheses() {
        let text = "42 (read-t1) (x)) S 1 42 42 0 -1 4194560 10 0 0 0 7 5 0 0 20 0 1 0 99 1 2 3";
        assert_eq!(parse_proc_stat(text), Some(("read-t1) (x)".to_owned(), 12)));
        assert_eq!(parse_proc_stat("42 (x"), None);
        let own_stat = fs::read_to_string("/proc/self/stat").unwrap();
        assert!(parse_proc_stat(&own_stat).is_some(), "{own_stat}");
        assert!(read_kernel_state().contains("MemTotal"));
    }
}
