//! Files and folders of all machines: each machine's are below `/NAME`.
//!
//! A folder remembers, as a file does, what changed since it was last flushed; a power cut takes back the newest of these changes, as
//! many as the seed says. What was renamed within a folder is at its old or at its new name.

use super::content::FileContent;
use super::random::Random;
use super::world::Machine;
use std::collections::BTreeMap;

/// The folder of everything.
pub const ROOT: u64 = 1;
/// What a disk holds unless said otherwise, bytes.
pub const CAPACITY_BYTES: u64 = 8 << 30;

/// What a name stands for.
pub enum InodeKind {
    /// Bytes.
    File(FileContent),
    /// Names.
    Directory(Directory),
}

/// What is wrong with a machine's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// Files grow no more (`ENOSPC`).
    Full,
    /// Some calls fail (`EIO`).
    Failing,
}

/// Of a failing disk, one call in so many fails.
const FAILURE_ONE_IN: u64 = 16;

/// A file or folder.
pub struct Inode {
    /// What it is.
    pub kind: InodeKind,
    /// Names that it has.
    pub links: u64,
    /// The world's time when it was written last.
    pub modified: u64,
    parent: u64,
    open_count: usize,
    locked_by: Option<usize>,
}

type Change = Vec<(String, Option<u64>)>;

/// Names.
#[derive(Default)]
pub struct Directory {
    /// What each stands for.
    pub names: BTreeMap<String, u64>,
    /// What names stood for before each change since the last flush.
    undo: Vec<Change>,
}

/// All of them.
pub struct Disks {
    inodes: BTreeMap<u64, Inode>,
    next: u64,
    /// By machine.
    pub faults: BTreeMap<Machine, DiskFault>,
}

/// A folder and a name in it, which may not be there.
pub struct Entry<'a> {
    /// The folder.
    pub dir: u64,
    /// The name.
    pub name: &'a str,
    /// What it stands for.
    pub inode: Option<u64>,
}

impl Default for Disks {
    fn default() -> Self {
        let mut disks = Self { inodes: BTreeMap::new(), next: ROOT, faults: BTreeMap::new() };
        disks.create_inode(InodeKind::Directory(Directory::default()), ROOT);
        disks
    }
}

impl Disks {
    /// Something without a name.
    pub fn create_inode(&mut self, kind: InodeKind, parent: u64) -> u64 {
        let inode = self.next;
        self.next += 1;
        self.inodes
            .insert(inode, Inode { kind, links: 1, modified: 0, parent, open_count: 0, locked_by: None });
        inode
    }

    /// It.
    pub fn get(&mut self, inode: u64) -> Result<&mut Inode, i32> {
        self.inodes.get_mut(&inode).ok_or(libc::ENOENT)
    }

    /// The error with which a machine's disk answers a call that makes a file longer, or not.
    pub fn inject_fault(&self, machine: Machine, is_growing: bool, random: &mut Random) -> Result<(), i32> {
        match self.faults.get(&machine) {
            Some(DiskFault::Full) if is_growing => Err(libc::ENOSPC),
            Some(DiskFault::Failing) if random.once_in(FAILURE_ONE_IN) => Err(libc::EIO),
            _ => Ok(()),
        }
    }

    /// A file's bytes.
    pub fn content(&mut self, inode: u64) -> Result<&mut FileContent, i32> {
        match &mut self.get(inode)?.kind {
            InodeKind::File(content) => Ok(content),
            InodeKind::Directory(_) => Err(libc::EISDIR),
        }
    }

    /// A folder's names.
    pub fn dir(&mut self, inode: u64) -> Result<&mut Directory, i32> {
        match &mut self.get(inode)?.kind {
            InodeKind::Directory(dir) => Ok(dir),
            InodeKind::File(_) => Err(libc::ENOTDIR),
        }
    }

    /// Where a path leads, from a folder.
    pub fn resolve<'a>(&mut self, from: u64, path: &'a str) -> Result<Entry<'a>, i32> {
        let mut dir = if path.starts_with('/') { ROOT } else { from };
        let mut names = path.split('/').filter(|name| !name.is_empty() && *name != ".").peekable();
        let mut last = Entry { dir, name: "", inode: Some(dir) };
        while let Some(name) = names.next() {
            let inode = match name {
                ".." => Some(self.get(dir)?.parent),
                name => self.dir(dir)?.names.get(name).copied(),
            };
            last = Entry { dir, name, inode };
            match inode {
                Some(inode) => dir = inode,
                None if names.peek().is_some() => return Err(libc::ENOENT),
                None => {}
            }
        }
        Ok(last)
    }

    /// Changes names of one folder, all or none; `None` takes a name away.
    pub fn update_entries(&mut self, dir: u64, changes: &[(&str, Option<u64>)]) -> Result<(), i32> {
        let found = self.dir(dir)?;
        let mut before = Vec::new();
        for (name, inode) in changes {
            let old = match inode {
                Some(inode) => found.names.insert((*name).to_owned(), *inode),
                None => found.names.remove(*name),
            };
            before.push(((*name).to_owned(), old));
        }
        found.undo.push(before);
        for (_, inode) in changes {
            if let Some(inode) = inode {
                self.get(*inode)?.parent = dir;
            }
        }
        Ok(())
    }

    /// What has no name and no holder is gone once no power cut can give it its name back.
    pub fn dir_flushed(&mut self, dir: u64) -> Result<(), i32> {
        let undo = std::mem::take(&mut self.dir(dir)?.undo);
        for inode in undo.into_iter().flatten().filter_map(|(_, inode)| inode) {
            self.free_if_unused(inode);
        }
        Ok(())
    }

    fn free_if_unused(&mut self, inode: u64) {
        let is_unused =
            self.inodes.get(&inode).is_some_and(|inode| inode.links == 0 && inode.open_count == 0);
        if is_unused {
            self.inodes.remove(&inode);
        }
    }

    /// One more number stands for it.
    pub fn opened(&mut self, inode: u64) {
        if let Some(inode) = self.inodes.get_mut(&inode) {
            inode.open_count += 1;
        }
    }

    /// One less.
    pub fn closed(&mut self, inode: u64, open: usize) {
        if let Some(inode) = self.inodes.get_mut(&inode) {
            inode.open_count -= 1;
            if inode.locked_by == Some(open) {
                inode.locked_by = None;
            }
        }
    }

    /// `flock`, which never waits here.
    pub fn lock(&mut self, inode: u64, open: usize, acquire: bool) -> i32 {
        let Ok(inode) = self.get(inode) else { return -libc::EBADF };
        match inode.locked_by {
            Some(other) if other != open => -libc::EWOULDBLOCK,
            _ => {
                inode.locked_by = acquire.then_some(open);
                0
            }
        }
    }

    /// The power of a machine fails: what was not flushed is there or not.
    pub fn power_cut(&mut self, dir: u64, random: &mut Random) {
        let Ok(found) = self.dir(dir) else { return };
        let kept = random.below(found.undo.len() as u64 + 1) as usize;
        let mut touched = Vec::new();
        for change in found.undo.drain(..).skip(kept).rev() {
            for (name, old) in change.into_iter().rev() {
                let new = match old {
                    Some(old) => found.names.insert(name, old),
                    None => found.names.remove(&name),
                };
                touched.extend(old.into_iter().chain(new));
            }
        }
        let names: Vec<u64> = found.names.values().copied().collect();
        for inode in touched {
            let links = names.iter().filter(|name| **name == inode).count() as u64;
            if let Some(inode) = self.inodes.get_mut(&inode) {
                inode.links = links;
            }
        }
        for inode in names {
            match self.inodes.get_mut(&inode).map(|inode| &mut inode.kind) {
                Some(InodeKind::File(content)) => content.power_cut(random),
                Some(InodeKind::Directory(_)) => self.power_cut(inode, random),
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
        let mut seen = [false; 2];
        for seed in 0..32 {
            let mut disks = Disks::default();
            let file = disks.create_inode(InodeKind::File(FileContent::default()), ROOT);
            disks.update_entries(ROOT, &[("old", Some(file))]).unwrap();
            disks.dir_flushed(ROOT).unwrap();
            disks.update_entries(ROOT, &[("old", None), ("new", Some(file))]).unwrap();
            disks.power_cut(ROOT, &mut Random::new(seed));
            let names: Vec<_> = disks.dir(ROOT).unwrap().names.keys().cloned().collect();
            assert_eq!(names.len(), 1);
            seen[usize::from(names == ["new"])] = true;
        }
        assert_eq!(seen, [true, true]);
    }
}
