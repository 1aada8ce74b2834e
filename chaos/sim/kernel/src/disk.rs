//! The simulated file system. All machines share one directory tree, in which each machine has its
//! own top-level directory.
//!
//! A directory keeps an undo record for each change to its entries since its last flush (`fsync`).
//! A power cut uses these records to revert a random number of the most recent changes. A rename
//! within one directory is a single change, so it is atomic.

use super::content::FileContent;
use super::random::Random;
use super::world::MachineId;
use std::collections::BTreeMap;

/// Inode number of the root directory.
pub const ROOT_INODE: u64 = 1;
/// Default disk capacity.
pub const CAPACITY_BYTES: u64 = 8 << 30;

pub enum InodeKind {
    File(FileContent),
    Directory(Directory),
}

/// A fault injected into a machine's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// Calls that grow a file fail with `ENOSPC`.
    Full,
    /// Some calls fail with `EIO`.
    Failing,
    /// Flushes and positional reads take this much longer.
    Slow { extra_latency_ns: u64 },
}

/// On a disk with `DiskFault::Failing`, one system call in this many fails, on average.
const CALLS_PER_FAILURE: u64 = 16;

/// A file or directory.
pub struct Inode {
    pub kind: InodeKind,
    pub link_count: u64,
    /// Simulated time of the last write, in nanoseconds.
    pub modified_at_ns: u64,
    parent_dir_inode: u64,
    open_count: usize,
    lock_holder_file_id: Option<usize>,
}

type DirectoryUndoRecord = Vec<(String, Option<u64>)>;

#[derive(Default)]
pub struct Directory {
    /// Maps entry names to inode numbers.
    pub entries: BTreeMap<String, u64>,
    /// One record per change since the last flush. A record lists the names that changed, each with
    /// its previous inode number, or `None` if the name did not exist.
    undo_records: Vec<DirectoryUndoRecord>,
}

/// The inodes and disk faults of all machines.
pub struct Disks {
    inodes: BTreeMap<u64, Inode>,
    next_inode_number: u64,
    pub faults: BTreeMap<MachineId, DiskFault>,
}

/// The result of path resolution: the parent directory and the last path component. That component
/// need not exist.
pub struct ResolvedPath<'a> {
    pub dir_inode: u64,
    pub name: &'a str,
    /// `None` if the name does not exist.
    pub inode_number: Option<u64>,
}

impl Default for Disks {
    fn default() -> Self {
        let mut disks = Self {
            inodes: BTreeMap::new(),
            next_inode_number: ROOT_INODE,
            faults: BTreeMap::new(),
        };
        disks.create_inode(InodeKind::Directory(Directory::default()), ROOT_INODE);
        disks
    }
}

impl Disks {
    /// Creates an inode without adding a directory entry for it.
    pub fn create_inode(&mut self, kind: InodeKind, parent_dir_inode: u64) -> u64 {
        let inode_number = self.next_inode_number;
        self.next_inode_number += 1;
        self.inodes.insert(
            inode_number,
            Inode {
                kind,
                link_count: 1,
                modified_at_ns: 0,
                parent_dir_inode,
                open_count: 0,
                lock_holder_file_id: None,
            },
        );
        inode_number
    }

    pub fn inode_mut(&mut self, inode_number: u64) -> Result<&mut Inode, i32> {
        self.inodes.get_mut(&inode_number).ok_or(libc::ENOENT)
    }

    /// Returns an errno if a disk fault injected into `machine` makes the current system call fail.
    /// `needs_space` says whether the call allocates disk space.
    pub fn check_disk_fault(
        &self,
        machine: MachineId,
        needs_space: bool,
        rng: &mut Random,
    ) -> Result<(), i32> {
        match self.faults.get(&machine) {
            Some(DiskFault::Full) if needs_space => Err(libc::ENOSPC),
            Some(DiskFault::Failing) if rng.once_in(CALLS_PER_FAILURE) => Err(libc::EIO),
            _ => Ok(()),
        }
    }

    pub fn file_content_mut(&mut self, inode_number: u64) -> Result<&mut FileContent, i32> {
        match &mut self.inode_mut(inode_number)?.kind {
            InodeKind::File(content) => Ok(content),
            InodeKind::Directory(_) => Err(libc::EISDIR),
        }
    }

    pub fn directory_mut(&mut self, inode_number: u64) -> Result<&mut Directory, i32> {
        match &mut self.inode_mut(inode_number)?.kind {
            InodeKind::Directory(dir) => Ok(dir),
            InodeKind::File(_) => Err(libc::ENOTDIR),
        }
    }

    /// Resolves `path` relative to a base directory.
    pub fn resolve_path<'a>(
        &mut self,
        base_dir_inode: u64,
        path: &'a str,
    ) -> Result<ResolvedPath<'a>, i32> {
        let mut dir_inode = if path.starts_with('/') {
            ROOT_INODE
        } else {
            base_dir_inode
        };
        let mut components = path
            .split('/')
            .filter(|name| !name.is_empty() && *name != ".")
            .peekable();
        let mut resolved_path = ResolvedPath {
            dir_inode,
            name: "",
            inode_number: Some(dir_inode),
        };
        while let Some(name) = components.next() {
            let inode_number = match name {
                ".." => Some(self.inode_mut(dir_inode)?.parent_dir_inode),
                name => self.directory_mut(dir_inode)?.entries.get(name).copied(),
            };
            resolved_path = ResolvedPath {
                dir_inode,
                name,
                inode_number,
            };
            match inode_number {
                Some(inode_number) => dir_inode = inode_number,
                None if components.peek().is_some() => return Err(libc::ENOENT),
                None => {}
            }
        }
        Ok(resolved_path)
    }

    /// Atomically updates entries of one directory. Each change maps a name to its new inode
    /// number, or to `None` to remove the name.
    pub fn update_entries(
        &mut self,
        dir_inode: u64,
        changes: &[(&str, Option<u64>)],
    ) -> Result<(), i32> {
        let directory = self.directory_mut(dir_inode)?;
        let mut undo_record = Vec::new();
        for (name, inode_number) in changes {
            let old_inode = match inode_number {
                Some(inode_number) => directory.entries.insert((*name).to_owned(), *inode_number),
                None => directory.entries.remove(*name),
            };
            undo_record.push(((*name).to_owned(), old_inode));
        }
        directory.undo_records.push(undo_record);
        for (_, inode_number) in changes {
            if let Some(inode_number) = inode_number {
                self.inode_mut(*inode_number)?.parent_dir_inode = dir_inode;
            }
        }
        Ok(())
    }

    /// Makes a directory's changes durable. Also frees the inodes that those changes unlinked,
    /// unless they are open. Until now, a power cut could have restored their entries.
    pub fn flush_dir(&mut self, dir_inode: u64) -> Result<(), i32> {
        let undo_records = std::mem::take(&mut self.directory_mut(dir_inode)?.undo_records);
        for inode_number in undo_records
            .into_iter()
            .flatten()
            .filter_map(|(_, inode_number)| inode_number)
        {
            self.free_if_unused(inode_number);
        }
        Ok(())
    }

    fn free_if_unused(&mut self, inode_number: u64) {
        let is_unused = self
            .inodes
            .get(&inode_number)
            .is_some_and(|inode| inode.link_count == 0 && inode.open_count == 0);
        if is_unused {
            self.inodes.remove(&inode_number);
        }
    }

    /// Increments the inode's open count.
    pub fn on_open(&mut self, inode_number: u64) {
        if let Some(inode) = self.inodes.get_mut(&inode_number) {
            inode.open_count += 1;
        }
    }

    /// Decrements the inode's open count. Also releases the inode's `flock` if it is held by
    /// `file_id`, the file being closed.
    pub fn on_close(&mut self, inode_number: u64, file_id: usize) {
        if let Some(inode) = self.inodes.get_mut(&inode_number) {
            inode.open_count -= 1;
            if inode.lock_holder_file_id == Some(file_id) {
                inode.lock_holder_file_id = None;
            }
        }
    }

    /// Implements `flock`, without ever blocking. Returns 0 or `-errno`.
    pub fn flock(&mut self, inode_number: u64, file_id: usize, is_acquiring: bool) -> i32 {
        let Ok(inode) = self.inode_mut(inode_number) else {
            return -libc::EBADF;
        };
        match inode.lock_holder_file_id {
            Some(holder_file_id) if holder_file_id != file_id => -libc::EWOULDBLOCK,
            _ => {
                inode.lock_holder_file_id = is_acquiring.then_some(file_id);
                0
            }
        }
    }

    /// Simulates a power cut on the tree under `dir_inode`. Any unflushed change in that tree may
    /// be lost.
    pub fn simulate_power_cut(&mut self, dir_inode: u64, rng: &mut Random) {
        let Ok(directory) = self.directory_mut(dir_inode) else {
            return;
        };
        let surviving_change_count = rng.below(directory.undo_records.len() as u64 + 1) as usize;
        let mut affected_inodes = Vec::new();
        for undo_record in directory
            .undo_records
            .drain(..)
            .skip(surviving_change_count)
            .rev()
        {
            for (name, old_inode) in undo_record.into_iter().rev() {
                let new_inode = match old_inode {
                    Some(old_inode) => directory.entries.insert(name, old_inode),
                    None => directory.entries.remove(&name),
                };
                affected_inodes.extend(old_inode.into_iter().chain(new_inode));
            }
        }
        let child_inodes: Vec<u64> = directory.entries.values().copied().collect();
        for inode_number in affected_inodes {
            let link_count = child_inodes
                .iter()
                .filter(|child| **child == inode_number)
                .count() as u64;
            if let Some(inode) = self.inodes.get_mut(&inode_number) {
                inode.link_count = link_count;
            }
        }
        for inode_number in child_inodes {
            match self
                .inodes
                .get_mut(&inode_number)
                .map(|inode| &mut inode.kind)
            {
                Some(InodeKind::File(content)) => content.simulate_power_cut(rng),
                Some(InodeKind::Directory(_)) => self.simulate_power_cut(inode_number, rng),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushed_names_survive_power_cut_and_rename_is_atomic() {
        let mut saw_old_and_new_name = [false; 2];
        for seed in 0..32 {
            let mut disks = Disks::default();
            let file_inode =
                disks.create_inode(InodeKind::File(FileContent::default()), ROOT_INODE);
            disks
                .update_entries(ROOT_INODE, &[("old", Some(file_inode))])
                .unwrap();
            disks.flush_dir(ROOT_INODE).unwrap();
            disks
                .update_entries(ROOT_INODE, &[("old", None), ("new", Some(file_inode))])
                .unwrap();
            disks.simulate_power_cut(ROOT_INODE, &mut Random::new(seed));
            let names: Vec<_> = disks
                .directory_mut(ROOT_INODE)
                .unwrap()
                .entries
                .keys()
                .cloned()
                .collect();
            assert_eq!(names.len(), 1);
            saw_old_and_new_name[usize::from(names == ["new"])] = true;
        }
        assert_eq!(saw_old_and_new_name, [true, true]);
    }
}
