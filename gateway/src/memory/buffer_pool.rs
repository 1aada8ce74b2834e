//! A pool of heap buffers, for plaintext, cached pages and reconstructed shards. Buffers are reused
//! because new memory must be faulted in and zeroed. That can cost half as much as the encryption
//! itself.
//!
//! Large buffers that are reused are shared with the connections of RDMA clients. A device registers
//! such a buffer when it first sends from it.
//!
//! Invariant: a buffer exposes only the bytes that its current owner has marked as filled, because
//! the rest may be another request's data.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use tenfour_rdma::SharedBox;

/// A dropped buffer is freed if the pool's idle buffers would exceed this size.
const IDLE_BYTES_MAX: usize = 16 << 20;
/// Smaller buffers are not worth a memory registration.
const SHARED_BYTES_MIN: usize = 256 << 10;

enum Storage {
    Private(Box<[u8]>),
    Shared(SharedBox),
}

impl Default for Storage {
    fn default() -> Self {
        Self::Private(Box::default())
    }
}

impl Storage {
    fn share_if_large(self) -> Self {
        match self {
            Self::Private(bytes) if bytes.len() >= SHARED_BYTES_MIN => {
                Self::Shared(SharedBox::new(bytes))
            }
            storage => storage,
        }
    }
}

impl Deref for Storage {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Private(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

impl DerefMut for Storage {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Private(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// A pool of equally sized buffers. Clones share the pool.
#[derive(Clone)]
pub(crate) struct BufferPool {
    buffer_bytes: usize,
    /// Buffers are reused in LIFO order, since the most recently freed one is the most likely to be
    /// in the CPU cache.
    idle_buffers: Arc<Mutex<VecDeque<Storage>>>,
}

/// A buffer that returns to its pool when dropped.
pub(crate) struct PooledBuffer {
    storage: Storage,
    filled_bytes: usize,
    pool: Option<BufferPool>,
    is_read_by_other_thread: bool,
}

impl BufferPool {
    pub(crate) fn new(buffer_bytes: usize) -> Self {
        Self {
            buffer_bytes,
            idle_buffers: Arc::default(),
        }
    }

    /// Returns the capacity of the buffer that a pool of `buffer_bytes` gives for `bytes`.
    pub(crate) fn capacity_for(buffer_bytes: usize, bytes: usize) -> usize {
        if (buffer_bytes * 3 / 4..=buffer_bytes).contains(&bytes) {
            buffer_bytes
        } else {
            bytes
        }
    }

    pub(crate) fn idle_bytes(&self) -> usize {
        self.idle_buffers.lock().len() * self.buffer_bytes
    }

    /// Adds an idle buffer whose memory is resident.
    pub(crate) fn add_prefaulted(&self) {
        // Zeros would be allocated without touching the memory.
        let storage = Storage::Private(vec![1; self.buffer_bytes].into());
        self.idle_buffers.lock().push_front(storage);
    }

    /// Frees the idle buffers beyond `bytes_max`.
    pub(crate) fn trim(&self, bytes_max: usize) {
        let mut idle_buffers = self.idle_buffers.lock();
        let kept_count = idle_buffers.len().min(bytes_max / self.buffer_bytes);
        let surplus_buffers = idle_buffers.split_off(kept_count);
        // Deregistering is slow, so unlock first.
        drop(idle_buffers);
        drop(surplus_buffers);
    }

    /// Returns an empty buffer with a capacity of at least `bytes`.
    ///
    /// The pool is used only if `bytes` is between 75% and 100% of `buffer_bytes`. Any other size
    /// is allocated exactly, so that a small, long-lived result does not occupy a whole pooled
    /// buffer.
    pub(crate) fn take(&self, bytes: usize) -> PooledBuffer {
        let capacity = Self::capacity_for(self.buffer_bytes, bytes);
        let is_poolable = capacity == self.buffer_bytes;
        let idle_buffer = is_poolable
            .then(|| self.idle_buffers.lock().pop_back())
            .flatten();
        let storage = match idle_buffer {
            Some(storage) => storage.share_if_large(),
            None => Storage::Private(vec![0; capacity].into()),
        };
        PooledBuffer {
            storage,
            filled_bytes: 0,
            pool: is_poolable.then(|| self.clone()),
            is_read_by_other_thread: false,
        }
    }
}

impl PooledBuffer {
    /// Returns up to `max_bytes` of unfilled space, whose contents are arbitrary.
    pub(crate) fn unfilled_space(&mut self, max_bytes: usize) -> &mut [u8] {
        let end = self.storage.len().min(self.filled_bytes + max_bytes);
        self.storage
            .get_mut(self.filled_bytes..end)
            .unwrap_or_default()
    }

    /// Extends the filled part of the buffer by `bytes`.
    pub(crate) fn mark_filled(&mut self, bytes: usize) {
        self.filled_bytes = self.storage.len().min(self.filled_bytes + bytes);
    }

    /// Records that the buffer will be sent many times, which justifies a registration even if the
    /// buffer is never reused.
    pub(crate) fn mark_for_repeated_sends(mut self) -> Self {
        self.storage = std::mem::take(&mut self.storage).share_if_large();
        self
    }

    /// Records that another thread will read the buffer. The pool then reuses the buffer as late as
    /// possible, because writing to memory that is in another core's cache is slow.
    pub(crate) fn mark_for_other_thread(mut self) -> Self {
        self.is_read_by_other_thread = true;
        self
    }

    pub(crate) fn filled(&self) -> &[u8] {
        self.storage.get(..self.filled_bytes).unwrap_or_default()
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        self.filled()
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let Some(pool) = &self.pool else { return };
        let mut idle_buffers = pool.idle_buffers.lock();
        if (idle_buffers.len() + 1) * pool.buffer_bytes <= IDLE_BYTES_MAX {
            let storage = std::mem::take(&mut self.storage);
            if self.is_read_by_other_thread {
                idle_buffers.push_front(storage);
            } else {
                idle_buffers.push_back(storage);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffer_exposes_no_old_data() {
        let pool = BufferPool::new(100);
        let mut first_buffer = pool.take(100);
        first_buffer.unfilled_space(60).fill(7);
        first_buffer.mark_filled(60);
        assert_eq!(
            (first_buffer.unfilled_space(60).len(), first_buffer.filled()),
            (40, &[7; 60][..])
        );
        let address = first_buffer.filled().as_ptr();
        drop(first_buffer);
        let mut second_buffer = pool.take(90);
        assert!(second_buffer.filled().is_empty());
        second_buffer.unfilled_space(2).fill(1);
        second_buffer.mark_filled(2);
        assert_eq!(
            (second_buffer.filled(), second_buffer.filled().as_ptr()),
            (&[1, 1][..], address)
        );
    }

    #[test]
    fn other_sizes_bypass_the_pool() {
        let pool = BufferPool::new(100);
        for bytes in [0, 74, 101] {
            assert_eq!(pool.take(bytes).unfilled_space(1000).len(), bytes);
        }
        assert!(pool.idle_buffers.lock().is_empty());
    }

    #[test]
    fn idle_memory_is_bounded() {
        let pool = BufferPool::new(IDLE_BYTES_MAX / 4);
        drop([(); 9].map(|()| pool.take(IDLE_BYTES_MAX / 4)));
        assert_eq!(pool.idle_buffers.lock().len(), 4);
    }
}
