//! The table of open files, sockets and events, and who is told when one of them can be read or written.
//!
//! Numbers begin at [`FIRST_FD`]: what lies below is the real kernel's (memory that is backed by a file, and nothing else). As everywhere,
//! the lowest free number is given, but none that a killed machine had. Invariant: what is closed for the last time leaves no trace in any set of interests.

use super::killed::DEAD_MACHINE;
use super::sockets::{Listener, Stream};
use super::world::{Machine, World};
use std::collections::{BTreeMap, VecDeque};

/// The first number that is simulated.
pub const FIRST_FD: i32 = 1000;

/// What a number stands for; several may stand for the same.
pub struct OpenFile {
    /// Numbers, and whatever else keeps it.
    pub ref_count: usize,
    /// Whether calls wait.
    pub is_blocking: bool,
    /// Who is told of changes: the sets, and the number that they know it by.
    pub watchers: Vec<(usize, i32)>,
    /// What it is.
    pub kind: FileKind,
}

/// What can be open.
pub enum FileKind {
    /// A file or folder.
    File {
        /// Which.
        inode: u64,
        /// Where the next plain read or write begins; of a folder, the next entry.
        position: u64,
        /// Writes go to its end.
        is_appending: bool,
    },
    /// `eventfd`.
    Event(u64),
    /// `epoll`.
    Epoll(EpollSet),
    /// A socket that listens.
    Listener(Listener),
    /// A socket that is, or is to be, connected.
    Stream(Stream),
}

/// Interests, and those of them that something happened to.
#[derive(Default)]
pub struct EpollSet {
    interests: BTreeMap<i32, Interest>,
    ready: VecDeque<i32>,
    waiting: Vec<usize>,
}

struct Interest {
    open: usize,
    events: u32,
    data: u64,
    is_queued: bool,
}

/// The table.
#[derive(Default)]
pub struct Descriptors {
    fds: Vec<Option<(usize, Machine)>>,
    open: BTreeMap<usize, OpenFile>,
    next: usize,
}

impl Descriptors {
    /// Something new that nobody has a number for yet.
    pub fn create(&mut self, kind: FileKind) -> usize {
        self.next += 1;
        let open = OpenFile { ref_count: 0, is_blocking: true, watchers: Vec::new(), kind };
        self.open.insert(self.next, open);
        self.next
    }

    /// Gives a number to it.
    pub fn assign_fd(&mut self, open: usize, machine: Machine, is_blocking: bool) -> i32 {
        if let Some(held) = self.open.get_mut(&open) {
            held.ref_count += 1;
            held.is_blocking = is_blocking;
        }
        let free = self.fds.iter().position(Option::is_none).unwrap_or(self.fds.len());
        if free == self.fds.len() {
            self.fds.push(None);
        }
        self.fds[free] = Some((open, machine));
        FIRST_FD + free as i32
    }

    /// Nobody gets this number again: what a killed machine left undone must not happen to another's file.
    pub fn retire(&mut self, fd: i32) {
        self.fds[(fd - FIRST_FD) as usize] = Some((0, DEAD_MACHINE));
    }

    /// What a number stands for.
    pub fn find(&self, fd: i32) -> Option<usize> {
        let index = usize::try_from(fd - FIRST_FD).ok()?;
        let held = self.fds.get(index).copied().flatten().filter(|(_, machine)| *machine != DEAD_MACHINE);
        held.map(|(open, _)| open)
    }

    /// It, by its own name.
    pub fn get(&mut self, open: usize) -> Option<&mut OpenFile> {
        self.open.get_mut(&open)
    }

    /// A stream, while it is open.
    pub fn stream(&mut self, open: usize) -> Option<&mut Stream> {
        match &mut self.open.get_mut(&open)?.kind {
            FileKind::Stream(stream) => Some(stream),
            _ => None,
        }
    }

    /// Every stream.
    pub fn streams(&self) -> Vec<usize> {
        let streams = self.open.iter().filter(|(_, open)| matches!(open.kind, FileKind::Stream(_)));
        streams.map(|(name, _)| *name).collect()
    }

    /// Numbers that a machine's processes hold.
    pub fn fds_of(&self, machine: Machine) -> Vec<i32> {
        let held = (FIRST_FD..).zip(&self.fds).filter(|(_, slot)| slot.is_some_and(|slot| slot.1 == machine));
        held.map(|(fd, _)| fd).collect()
    }
}

impl World {
    /// `close`.
    pub fn close(&mut self, fd: i32) -> Option<()> {
        let open = self.descriptors.find(fd)?;
        self.descriptors.fds[(fd - FIRST_FD) as usize] = None;
        self.release(open);
        Some(())
    }

    /// One holder less; the last one closes it.
    pub fn release(&mut self, open: usize) {
        let Some(held) = self.descriptors.open.get_mut(&open) else { return };
        held.ref_count = held.ref_count.saturating_sub(1);
        if held.ref_count > 0 {
            return;
        }
        let Some(closed) = self.descriptors.open.remove(&open) else { return };
        for (set, fd) in closed.watchers {
            if let Some(set) = self.epoll_set(set) {
                set.interests.remove(&fd);
            }
        }
        match closed.kind {
            FileKind::File { inode, .. } => self.disks.closed(inode, open),
            FileKind::Stream(stream) => self.stream_closed(&stream),
            FileKind::Listener(listener) => self.listener_closed(&listener),
            FileKind::Event(_) | FileKind::Epoll(_) => {}
        }
    }

    fn epoll_set(&mut self, open: usize) -> Option<&mut EpollSet> {
        match &mut self.descriptors.open.get_mut(&open)?.kind {
            FileKind::Epoll(set) => Some(set),
            _ => None,
        }
    }

    /// Something happened to it: whoever is interested is told.
    pub fn notify_watchers(&mut self, open: usize) {
        let Some(watched) = self.descriptors.open.get(&open) else { return };
        for (set, fd) in watched.watchers.clone() {
            let Some(set) = self.epoll_set(set) else { continue };
            let Some(interest) = set.interests.get_mut(&fd) else { continue };
            if !interest.is_queued {
                interest.is_queued = true;
                set.ready.push_back(fd);
            }
            for waiting in std::mem::take(&mut set.waiting) {
                self.threads.wake(waiting);
            }
        }
    }

    /// `epoll_ctl`; the answer is 0 or an error.
    pub fn epoll_ctl(&mut self, set: usize, action: i32, fd: i32, event: Option<libc::epoll_event>) -> i32 {
        let Some(open) = self.descriptors.find(fd) else { return -libc::EBADF };
        let Some(found) = self.epoll_set(set) else { return -libc::EINVAL };
        let is_known = found.interests.contains_key(&fd);
        match (action, event) {
            (libc::EPOLL_CTL_ADD, _) if is_known => return -libc::EEXIST,
            (libc::EPOLL_CTL_MOD | libc::EPOLL_CTL_DEL, _) if !is_known => return -libc::ENOENT,
            (libc::EPOLL_CTL_DEL, _) => {
                found.interests.remove(&fd);
                if let Some(watched) = self.descriptors.open.get_mut(&open) {
                    watched.watchers.retain(|watcher| *watcher != (set, fd));
                }
                return 0;
            }
            (libc::EPOLL_CTL_ADD | libc::EPOLL_CTL_MOD, Some(event)) => {
                let interest = Interest { open, events: event.events, data: event.u64, is_queued: false };
                found.interests.insert(fd, interest);
            }
            _ => return -libc::EINVAL,
        }
        if let (libc::EPOLL_CTL_ADD, Some(watched)) = (action, self.descriptors.open.get_mut(&open)) {
            watched.watchers.push((set, fd));
        }
        if self.readiness(open) != 0 {
            self.notify_watchers(open);
        }
        0
    }

    /// What happened to those that a set is interested in; `None` when the set is none.
    pub fn collect_events(&mut self, set: usize, max_events: usize) -> Option<Vec<libc::epoll_event>> {
        let (mut found, mut requeue) = (Vec::new(), Vec::new());
        while found.len() < max_events {
            let queue = self.epoll_set(set)?;
            let Some(fd) = queue.ready.pop_front() else { break };
            let Some(interest) = queue.interests.get_mut(&fd) else { continue };
            interest.is_queued = false;
            let (open, events, data) = (interest.open, interest.events, interest.data);
            let requested = events | (libc::EPOLLERR | libc::EPOLLHUP) as u32;
            let events_now = self.readiness(open) & requested;
            if events_now != 0 {
                found.push(libc::epoll_event { events: events_now, u64: data });
                if events & libc::EPOLLET as u32 == 0 {
                    requeue.push(fd);
                }
            }
        }
        let queue = self.epoll_set(set)?;
        for fd in requeue {
            if let Some(interest) = queue.interests.get_mut(&fd) {
                interest.is_queued = true;
                queue.ready.push_back(fd);
            }
        }
        Some(found)
    }

    /// The running thread waits for something to happen to a set.
    pub fn add_epoll_waiter(&mut self, set: usize) {
        let current = self.threads.current();
        if let Some(set) = self.epoll_set(set)
            && !set.waiting.contains(&current)
        {
            set.waiting.push(current);
        }
    }

    /// It waits no more.
    pub fn remove_epoll_waiter(&mut self, set: usize) {
        let current = self.threads.current();
        if let Some(set) = self.epoll_set(set) {
            set.waiting.retain(|waiting| *waiting != current);
        }
    }

    /// What can be done with it now, as `epoll` says it.
    pub fn readiness(&mut self, open: usize) -> u32 {
        let Some(found) = self.descriptors.open.get(&open) else { return 0 };
        let ready = match &found.kind {
            FileKind::Event(0) => libc::EPOLLOUT,
            FileKind::File { .. } | FileKind::Event(_) => libc::EPOLLIN | libc::EPOLLOUT,
            FileKind::Epoll(_) => 0,
            FileKind::Listener(listener) => {
                if listener.backlog.is_empty() {
                    0
                } else {
                    libc::EPOLLIN
                }
            }
            FileKind::Stream(stream) => {
                let peer = stream.peer.and_then(|peer| self.descriptors.open.get(&peer));
                let peer_unread = match peer.map(|peer| &peer.kind) {
                    Some(FileKind::Stream(peer)) => peer.unread_bytes(),
                    _ => 0,
                };
                stream.readiness(peer_unread)
            }
        };
        ready as u32
    }
}
