//! Reads the asynchronous events of RDMA devices: ports that go down, failed queues, and failures of
//! the whole device.
//!
//! A work request fails in the same way whether the peer or the local device is at fault. Only
//! these events tell the two apart. They are read when a connection fails, and whenever the process
//! reports its [notices](crate::notices), so they need no thread of their own.

use super::context::{Context, OpenDevice};
use super::ffi::set_non_blocking;
use super::sys::{
    ibv_ack_async_event, ibv_async_event, ibv_event_type as event_type, ibv_get_async_event,
};
use crate::notices;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::mem::zeroed;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use tenfour_types::Notice;

/// Number of failed queue pairs that are remembered until their connections notice.
const FAILED_QUEUE_PAIRS_MAX: usize = 4096;

/// A device has one stream of events per process, which all domains share.
static EVENTS_OF_OPEN_DEVICES: Mutex<Vec<Weak<DeviceEvents>>> = Mutex::new(Vec::new());

/// What this module needs of an `ibv_async_event`.
#[derive(Clone, Copy, Debug)]
pub(super) enum DeviceEvent {
    DeviceFailed,
    CompletionQueueOverrun,
    QueuePairFailed {
        number: u32,
    },
    /// The device denied a request of the peer. This is not a fault of the device.
    PeerRequestDenied {
        number: u32,
    },
    PortDown {
        port: u8,
    },
    PortUp {
        port: u8,
    },
}

#[derive(Default)]
struct Faults {
    has_device_failed: bool,
    down_ports: BTreeSet<u8>,
    failed_queue_pairs: VecDeque<u32>,
}

pub(super) struct DeviceEvents {
    device: OpenDevice,
    /// False if the events cannot be read without blocking.
    is_readable: bool,
    faults: Mutex<Faults>,
}

impl DeviceEvents {
    pub(super) fn of(device: &OpenDevice) -> Arc<Self> {
        let mut all_events = EVENTS_OF_OPEN_DEVICES.lock();
        all_events.retain(|events| events.strong_count() > 0);
        let mut open_events = all_events.iter().filter_map(Weak::upgrade);
        if let Some(events) = open_events.find(|events| *events.device == **device) {
            return events;
        }
        // SAFETY: the context is open, and owns the descriptor.
        let is_readable = unsafe {
            let fd = (*device.0.as_ptr()).async_fd;
            fd >= 0 && set_non_blocking(BorrowedFd::borrow_raw(fd)).is_ok()
        };
        let events = Arc::new(Self {
            device: device.clone(),
            is_readable,
            faults: Mutex::default(),
        });
        all_events.push(Arc::downgrade(&events));
        events
    }

    /// Whether the device has reported a fault that explains the failure of this queue pair.
    pub(super) fn has_fault(&self, port: u8, queue_pair_number: u32) -> bool {
        self.read_pending();
        let mut faults = self.faults.lock();
        // Forget the number, since the device reuses it.
        let position = faults
            .failed_queue_pairs
            .iter()
            .position(|number| *number == queue_pair_number);
        position
            .and_then(|index| faults.failed_queue_pairs.remove(index))
            .is_some()
            || faults.has_device_failed
            || faults.down_ports.contains(&port)
    }

    fn read_pending(&self) {
        // Hold the lock while reading, so that no thread misses an event that another has just read.
        let mut faults = self.faults.lock();
        while self.is_readable
            && let Some(event) = read_event(*self.device)
        {
            faults.apply(&self.device.name(), event);
        }
    }

    #[cfg(test)]
    pub(super) fn inject(&self, event: DeviceEvent) {
        self.faults.lock().apply(&self.device.name(), event);
    }
}

impl Faults {
    /// Warnings expire, so these are renewed for as long as their cause lasts.
    fn warn_of_lasting_faults(&self, device: &str) {
        if self.has_device_failed {
            notices::warn(format!(
                "the RDMA device {device} failed: see the kernel's log"
            ));
        }
        for port in &self.down_ports {
            notices::warn(format!(
                "port {port} of the RDMA device {device} went down: check its cable and switch"
            ));
        }
    }

    fn apply(&mut self, device: &str, event: DeviceEvent) {
        let problem = match event {
            DeviceEvent::PeerRequestDenied { number } => {
                return tracing::debug!(
                    device,
                    queue_pair = number,
                    "the RDMA device denied a peer's request"
                );
            }
            DeviceEvent::PortUp { port } => {
                if self.down_ports.remove(&port) {
                    tracing::info!(device, port, "the RDMA port is up again");
                }
                return;
            }
            DeviceEvent::PortDown { port } => {
                self.down_ports.insert(port);
                return self.warn_of_lasting_faults(device);
            }
            DeviceEvent::DeviceFailed => {
                self.has_device_failed = true;
                return self.warn_of_lasting_faults(device);
            }
            DeviceEvent::CompletionQueueOverrun => {
                format!(
                    "a completion queue of the RDMA device {device} failed: see the kernel's log"
                )
            }
            DeviceEvent::QueuePairFailed { number } => {
                if self.failed_queue_pairs.len() == FAILED_QUEUE_PAIRS_MAX {
                    self.failed_queue_pairs.pop_front();
                }
                self.failed_queue_pairs.push_back(number);
                format!("a queue pair of the RDMA device {device} failed: see the kernel's log")
            }
        };
        notices::warn(problem);
    }
}

/// Returns the next event of interest, or `None` if none is pending.
fn read_event(context: Context) -> Option<DeviceEvent> {
    loop {
        // SAFETY: the context is open. An event's type says which member of its union is valid, and
        // its queue pair cannot be destroyed until the event is acknowledged.
        let event = unsafe {
            let mut raw_event = zeroed::<ibv_async_event>();
            if ibv_get_async_event(context.0.as_ptr(), &raw mut raw_event) != 0 {
                return None;
            }
            let element = raw_event.element;
            let event = match raw_event.event_type {
                event_type::IBV_EVENT_DEVICE_FATAL => Some(DeviceEvent::DeviceFailed),
                event_type::IBV_EVENT_CQ_ERR => Some(DeviceEvent::CompletionQueueOverrun),
                event_type::IBV_EVENT_QP_FATAL => Some(DeviceEvent::QueuePairFailed {
                    number: (*element.qp).qp_num,
                }),
                event_type::IBV_EVENT_QP_REQ_ERR | event_type::IBV_EVENT_QP_ACCESS_ERR => {
                    Some(DeviceEvent::PeerRequestDenied {
                        number: (*element.qp).qp_num,
                    })
                }
                event_type::IBV_EVENT_PORT_ERR => Some(DeviceEvent::PortDown {
                    port: element.port_num as u8,
                }),
                event_type::IBV_EVENT_PORT_ACTIVE => Some(DeviceEvent::PortUp {
                    port: element.port_num as u8,
                }),
                _ => None,
            };
            ibv_ack_async_event(&raw mut raw_event);
            event
        };
        if event.is_some() {
            return event;
        }
    }
}

/// Returns this process's notices, including those for its devices' pending events.
pub fn current_notices() -> Vec<Notice> {
    let all_events = EVENTS_OF_OPEN_DEVICES.lock().clone();
    for events in all_events.iter().filter_map(Weak::upgrade) {
        events.read_pending();
        events
            .faults
            .lock()
            .warn_of_lasting_faults(&events.device.name());
    }
    notices::unexpired()
}
