//! Lists this host's processes from `/proc`.

use super::root::HostRoot;
use std::fs;
use std::path::Path;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Process {
    pub pid: u32,
    /// The executable's name from `/proc/PID/comm`, which the kernel truncates to 15 characters.
    pub name: String,
    /// For a tenfour process, its subcommand, such as `node` or `meta`.
    pub role: Option<String>,
}

impl Process {
    /// Returns the systemd service that the process belongs to, if any. User services are ignored.
    pub fn systemd_service(&self, host_root: &HostRoot) -> Option<String> {
        let cgroup_text = host_root.read_text(format!("proc/{}/cgroup", self.pid))?;
        let system_cgroup_lines = cgroup_text
            .lines()
            .filter(|line| line.contains("/system.slice/"));
        let unit_names = system_cgroup_lines.filter_map(|line| line.rsplit('/').next());
        unit_names
            .map(str::to_owned)
            .find(|name| name.ends_with(".service"))
    }
}

/// Returns all visible processes.
pub fn list_processes(host_root: &HostRoot) -> Vec<Process> {
    let pids = host_root
        .list_dir("proc")
        .into_iter()
        .filter_map(|name| name.parse::<u32>().ok());
    let read_process = |pid: u32| {
        let name = host_root.read_text(format!("proc/{pid}/comm"))?;
        let cmdline = host_root
            .read_text(format!("proc/{pid}/cmdline"))
            .unwrap_or_default();
        let mut arguments = cmdline.split('\0');
        let program_name = arguments
            .next()
            .and_then(|path| Path::new(path).file_name())
            .unwrap_or_default();
        let role = arguments
            .next()
            .filter(|_| program_name == "tenfour")
            .map(str::to_owned);
        Some(Process { pid, name, role })
    };
    pids.filter_map(read_process).collect()
}

/// Returns the process that owns the socket with this inode number.
pub fn find_socket_owner(
    host_root: &HostRoot,
    processes: &[Process],
    socket_inode: &str,
) -> Option<Process> {
    let socket_link_target = format!("socket:[{socket_inode}]");
    let owns_socket = |process: &&Process| {
        let fd_entries = fs::read_dir(host_root.path(format!("proc/{}/fd", process.pid)))
            .into_iter()
            .flatten()
            .flatten();
        fd_entries
            .filter_map(|fd_entry| fs::read_link(fd_entry.path()).ok())
            .any(|link_target| link_target.as_os_str() == &*socket_link_target)
    };
    processes.iter().find(owns_socket).cloned()
}
