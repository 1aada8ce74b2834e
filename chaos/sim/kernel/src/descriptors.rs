//! The simulated file descriptor table, and `epoll` readiness notification.
//!
//! A descriptor refers to an open file ([`OpenFile`]), which is identified internally by a file id.
//!
//! Simulated descriptors start at [`FIRST_FD`]. Lower descriptors belong to the real kernel, and
//! are used only for file-backed memory. As in POSIX, a new descriptor gets the lowest free number.
//! The exception is that the descriptors of a killed machine are never reused.
//!
//! Invariant: the last close of a file removes the file from every epoll set.

use super::killed::DEAD_MACHINE;
use super::sockets::{Listener, Stream};
use super::world::{MachineId, World};
use std::collections::{BTreeMap, VecDeque};

/// Lowest simulated file descriptor.
pub const FIRST_FD: i32 = 1000;

/// An open file description. Several descriptors may refer to the same one.
pub struct OpenFile {
    /// Number of descriptors and other references to this file.
    pub ref_count: usize,
    pub is_blocking: bool,
    /// The epoll sets that watch this file, as (file id of the epoll set, watched descriptor).
    pub epoll_watchers: Vec<(usize, i32)>,
    pub kind: FileKind,
}

pub enum FileKind {
    /// A regular file or directory.
    File {
        inode_number: u64,
        /// File offset or, for a directory, the index of the next entry.
        position: u64,
        /// Opened with `O_APPEND`.
        is_appending: bool,
    },
    /// An `eventfd`, with its counter.
    EventFd(u64),
    /// An `epoll` instance.
    Epoll(EpollSet),
    /// A listening socket.
    Listener(Listener),
    /// A stream socket, connected or not yet connected.
    Stream(Stream),
}

/// An epoll instance: its interest list, ready list and waiting threads.
#[derive(Default)]
pub struct EpollSet {
    interests: BTreeMap<i32, EpollInterest>,
    ready_fds: VecDeque<i32>,
    waiting_thread_ids: Vec<usize>,
}

struct EpollInterest {
    file_id: usize,
    event_mask: u32,
    user_data: u64,
    is_in_ready_list: bool,
}

/// The descriptor table, shared by all machines.
#[derive(Default)]
pub struct DescriptorTable {
    file_and_owner_by_fd: Vec<Option<(usize, MachineId)>>,
    files: BTreeMap<usize, OpenFile>,
    last_file_id: usize,
}

impl DescriptorTable {
    /// Creates an open file without a descriptor, and returns its id.
    pub fn create_open_file(&mut self, kind: FileKind) -> usize {
        self.last_file_id += 1;
        let file = OpenFile {
            ref_count: 0,
            is_blocking: true,
            epoll_watchers: Vec::new(),
            kind,
        };
        self.files.insert(self.last_file_id, file);
        self.last_file_id
    }

    /// Allocates a descriptor for an open file.
    pub fn assign_fd(&mut self, file_id: usize, machine: MachineId, is_blocking: bool) -> i32 {
        if let Some(file) = self.files.get_mut(&file_id) {
            file.ref_count += 1;
            file.is_blocking = is_blocking;
        }
        let free_index = self
            .file_and_owner_by_fd
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.file_and_owner_by_fd.len());
        if free_index == self.file_and_owner_by_fd.len() {
            self.file_and_owner_by_fd.push(None);
        }
        self.file_and_owner_by_fd[free_index] = Some((file_id, machine));
        FIRST_FD + free_index as i32
    }

    /// Prevents reuse of a killed machine's descriptor. The machine's threads may keep running
    /// briefly, and must not reach another machine's file through that descriptor.
    pub fn retire_fd(&mut self, fd: i32) {
        self.file_and_owner_by_fd[(fd - FIRST_FD) as usize] = Some((0, DEAD_MACHINE));
    }

    /// Returns the id of the open file that a descriptor refers to.
    pub fn file_id_of(&self, fd: i32) -> Option<usize> {
        let index = usize::try_from(fd - FIRST_FD).ok()?;
        let entry = self
            .file_and_owner_by_fd
            .get(index)
            .copied()
            .flatten()
            .filter(|(_, machine)| *machine != DEAD_MACHINE);
        entry.map(|(file_id, _)| file_id)
    }

    /// Looks up an open file by its id (not by descriptor).
    pub fn open_file_mut(&mut self, file_id: usize) -> Option<&mut OpenFile> {
        self.files.get_mut(&file_id)
    }

    /// Returns the stream socket with this file id, if it is still open.
    pub fn stream_mut(&mut self, file_id: usize) -> Option<&mut Stream> {
        match &mut self.files.get_mut(&file_id)?.kind {
            FileKind::Stream(stream) => Some(stream),
            _ => None,
        }
    }

    /// Returns the file ids of all open stream sockets.
    pub fn stream_ids(&self) -> Vec<usize> {
        let stream_files = self
            .files
            .iter()
            .filter(|(_, file)| matches!(file.kind, FileKind::Stream(_)));
        stream_files.map(|(id, _)| *id).collect()
    }

    /// Returns the descriptors held by a machine's processes.
    pub fn machine_fds(&self, machine: MachineId) -> Vec<i32> {
        let owned_fds = (FIRST_FD..)
            .zip(&self.file_and_owner_by_fd)
            .filter(|(_, entry)| entry.is_some_and(|file_and_owner| file_and_owner.1 == machine));
        owned_fds.map(|(fd, _)| fd).collect()
    }
}

impl World {
    pub fn close(&mut self, fd: i32) -> Option<()> {
        let file_id = self.descriptors.file_id_of(fd)?;
        self.descriptors.file_and_owner_by_fd[(fd - FIRST_FD) as usize] = None;
        self.release_open_file(file_id);
        Some(())
    }

    /// Drops one reference to an open file, and closes the file if no reference remains.
    pub fn release_open_file(&mut self, file_id: usize) {
        let Some(file) = self.descriptors.files.get_mut(&file_id) else {
            return;
        };
        file.ref_count = file.ref_count.saturating_sub(1);
        if file.ref_count > 0 {
            return;
        }
        let Some(closed_file) = self.descriptors.files.remove(&file_id) else {
            return;
        };
        for (epoll_file_id, fd) in closed_file.epoll_watchers {
            if let Some(epoll) = self.epoll_set_mut(epoll_file_id) {
                epoll.interests.remove(&fd);
            }
        }
        match closed_file.kind {
            FileKind::File { inode_number, .. } => self.disks.on_close(inode_number, file_id),
            FileKind::Stream(stream) => self.on_stream_closed(&stream),
            FileKind::Listener(listener) => self.on_listener_closed(&listener),
            FileKind::EventFd(_) | FileKind::Epoll(_) => {}
        }
    }

    fn epoll_set_mut(&mut self, file_id: usize) -> Option<&mut EpollSet> {
        match &mut self.descriptors.files.get_mut(&file_id)?.kind {
            FileKind::Epoll(epoll) => Some(epoll),
            _ => None,
        }
    }

    /// Adds the file to the ready list of every epoll set that watches it, and wakes the threads
    /// waiting on those sets.
    pub fn notify_watchers(&mut self, file_id: usize) {
        let Some(file) = self.descriptors.files.get(&file_id) else {
            return;
        };
        for (epoll_file_id, fd) in file.epoll_watchers.clone() {
            let Some(epoll) = self.epoll_set_mut(epoll_file_id) else {
                continue;
            };
            let Some(interest) = epoll.interests.get_mut(&fd) else {
                continue;
            };
            if !interest.is_in_ready_list {
                interest.is_in_ready_list = true;
                epoll.ready_fds.push_back(fd);
            }
            for thread_id in std::mem::take(&mut epoll.waiting_thread_ids) {
                self.scheduler.wake(thread_id);
            }
        }
    }

    /// Implements `epoll_ctl`. Returns 0 or `-errno`.
    pub fn epoll_ctl(
        &mut self,
        epoll_file_id: usize,
        op: i32,
        fd: i32,
        event: Option<libc::epoll_event>,
    ) -> i32 {
        let Some(file_id) = self.descriptors.file_id_of(fd) else {
            return -libc::EBADF;
        };
        let Some(epoll) = self.epoll_set_mut(epoll_file_id) else {
            return -libc::EINVAL;
        };
        let is_registered = epoll.interests.contains_key(&fd);
        match (op, event) {
            (libc::EPOLL_CTL_ADD, _) if is_registered => return -libc::EEXIST,
            (libc::EPOLL_CTL_MOD | libc::EPOLL_CTL_DEL, _) if !is_registered => {
                return -libc::ENOENT;
            }
            (libc::EPOLL_CTL_DEL, _) => {
                epoll.interests.remove(&fd);
                if let Some(file) = self.descriptors.files.get_mut(&file_id) {
                    file.epoll_watchers
                        .retain(|watcher| *watcher != (epoll_file_id, fd));
                }
                return 0;
            }
            (libc::EPOLL_CTL_ADD | libc::EPOLL_CTL_MOD, Some(event)) => {
                let interest = EpollInterest {
                    file_id,
                    event_mask: event.events,
                    user_data: event.u64,
                    is_in_ready_list: false,
                };
                epoll.interests.insert(fd, interest);
            }
            _ => return -libc::EINVAL,
        }
        if let (libc::EPOLL_CTL_ADD, Some(file)) = (op, self.descriptors.files.get_mut(&file_id)) {
            file.epoll_watchers.push((epoll_file_id, fd));
        }
        if self.ready_event_mask(file_id) != 0 {
            self.notify_watchers(file_id);
        }
        0
    }

    /// Returns up to `max_events` ready events, or `None` if `epoll_file_id` is not an epoll
    /// instance.
    pub fn collect_epoll_events(
        &mut self,
        epoll_file_id: usize,
        max_events: usize,
    ) -> Option<Vec<libc::epoll_event>> {
        let mut ready_events = Vec::new();
        let mut fds_to_requeue = Vec::new();
        while ready_events.len() < max_events {
            let epoll = self.epoll_set_mut(epoll_file_id)?;
            let Some(fd) = epoll.ready_fds.pop_front() else {
                break;
            };
            let Some(interest) = epoll.interests.get_mut(&fd) else {
                continue;
            };
            interest.is_in_ready_list = false;
            let file_id = interest.file_id;
            let event_mask = interest.event_mask;
            let user_data = interest.user_data;
            let requested_event_mask = event_mask | (libc::EPOLLERR | libc::EPOLLHUP) as u32;
            let active_event_mask = self.ready_event_mask(file_id) & requested_event_mask;
            if active_event_mask != 0 {
                ready_events.push(libc::epoll_event {
                    events: active_event_mask,
                    u64: user_data,
                });
                if event_mask & libc::EPOLLET as u32 == 0 {
                    fds_to_requeue.push(fd);
                }
            }
        }
        let epoll = self.epoll_set_mut(epoll_file_id)?;
        for fd in fds_to_requeue {
            if let Some(interest) = epoll.interests.get_mut(&fd) {
                interest.is_in_ready_list = true;
                epoll.ready_fds.push_back(fd);
            }
        }
        Some(ready_events)
    }

    /// Registers the current thread as waiting on an epoll set.
    pub fn add_epoll_waiter(&mut self, epoll_file_id: usize) {
        let current_thread_id = self.scheduler.current_thread_id();
        if let Some(epoll) = self.epoll_set_mut(epoll_file_id)
            && !epoll.waiting_thread_ids.contains(&current_thread_id)
        {
            epoll.waiting_thread_ids.push(current_thread_id);
        }
    }

    pub fn remove_epoll_waiter(&mut self, epoll_file_id: usize) {
        let current_thread_id = self.scheduler.current_thread_id();
        if let Some(epoll) = self.epoll_set_mut(epoll_file_id) {
            epoll
                .waiting_thread_ids
                .retain(|thread_id| *thread_id != current_thread_id);
        }
    }

    /// Returns the file's current readiness as an `epoll` event mask.
    pub fn ready_event_mask(&mut self, file_id: usize) -> u32 {
        let Some(file) = self.descriptors.files.get(&file_id) else {
            return 0;
        };
        let event_mask = match &file.kind {
            FileKind::EventFd(0) => libc::EPOLLOUT,
            FileKind::File { .. } | FileKind::EventFd(_) => libc::EPOLLIN | libc::EPOLLOUT,
            FileKind::Epoll(_) => 0,
            FileKind::Listener(listener) => {
                if listener.backlog.is_empty() {
                    0
                } else {
                    libc::EPOLLIN
                }
            }
            FileKind::Stream(stream) => {
                let peer_file = stream
                    .peer_id
                    .and_then(|peer_id| self.descriptors.files.get(&peer_id));
                let peer_unread_bytes = match peer_file.map(|peer_file| &peer_file.kind) {
                    Some(FileKind::Stream(peer_stream)) => peer_stream.unread_bytes(),
                    _ => 0,
                };
                stream.ready_event_mask(peer_unread_bytes)
            }
        };
        event_mask as u32
    }
}
