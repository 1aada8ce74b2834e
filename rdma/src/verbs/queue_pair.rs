//! A libibverbs queue pair and its work requests. Work requests are plain Rust values, which are
//! converted to libibverbs structs when posted.
//!
//! Invariant: the queue pair is destroyed exactly once, before its connection manager id and
//! completion queues. An `RwLock` ensures that no thread is posting to it at that time.

use super::binding::WindowBinding;
use super::cm::CmId;
use super::completion::CqReservation;
use super::device::{Device, RECEIVE_SLOT_COUNT};
use super::return_code::check_return_code;
use crate::verbs::sys::{
    bind_mw_t, ibv_modify_qp, ibv_mw_bind_info, ibv_post_recv, ibv_post_send, ibv_qp, ibv_qp_attr,
    ibv_qp_attr_mask, ibv_qp_init_attr, ibv_qp_state, ibv_qp_type, ibv_query_qp, ibv_recv_wr,
    ibv_send_flags, ibv_send_wr, ibv_sge, ibv_wr_opcode, rdma_create_qp, rdma_destroy_qp, rdma_t,
};
use parking_lot::RwLock;
use std::io;
use std::mem::zeroed;
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

/// Maximum number of outstanding data work requests (READs, WRITEs and message fragments).
pub(super) const DATA_REQUESTS_MAX: usize = 160;
/// Maximum number of outstanding control requests. These bind or invalidate a memory window, return
/// flow-control credits, probe the peer, or send the connection's final message (`Bye`).
pub(super) const CONTROL_REQUESTS_MAX: usize = 64;
/// Maximum number of outstanding completions per connection.
pub(super) const COMPLETIONS_MAX: u32 =
    (DATA_REQUESTS_MAX + CONTROL_REQUESTS_MAX + RECEIVE_SLOT_COUNT) as u32;
/// SENDs up to this length, including the header, are sent inline. Their bytes are copied into the
/// work request, so they need no registered buffer.
pub(super) const INLINE_SEND_BYTES_MAX: usize = 64;

pub(super) struct WorkRequest {
    pub(super) id: u64,
    pub(super) signalled: bool,
    pub(super) kind: WorkRequestKind,
}

pub(super) enum WorkRequestKind {
    Write {
        local: LocalBuffer,
        address: u64,
        key: u32,
        immediate: Option<u32>,
    },
    Read {
        local: LocalBuffer,
        address: u64,
        key: u32,
    },
    Send {
        local: LocalBuffer,
    },
    SendInline {
        bytes: [u8; INLINE_SEND_BYTES_MAX],
        length: usize,
    },
    BindWindow(Arc<WindowBinding>),
    /// Invalidates the memory window with this key.
    Invalidate {
        key: u32,
    },
}

/// A range of local registered memory.
#[derive(Clone, Copy)]
pub(super) struct LocalBuffer {
    pub(super) address: u64,
    pub(super) bytes: u32,
    pub(super) key: u32,
}

impl WorkRequest {
    /// Returns the number of bytes that posting this request copies on a software device, such as
    /// Soft-RoCE. Such a device does the copy on the posting thread.
    pub(super) fn bytes(&self) -> usize {
        match &self.kind {
            WorkRequestKind::Write { local, .. } | WorkRequestKind::Send { local } => {
                local.bytes as usize
            }
            WorkRequestKind::Read { .. }
            | WorkRequestKind::SendInline { .. }
            | WorkRequestKind::BindWindow(_)
            | WorkRequestKind::Invalidate { .. } => 0,
        }
    }
}

struct QueuePairPointers {
    cm_id: NonNull<super::sys::rdma_cm_id>,
    qp: NonNull<ibv_qp>,
}

// SAFETY: libibverbs and librdmacm are thread-safe.
unsafe impl Send for QueuePairPointers {}
// SAFETY: as above.
unsafe impl Sync for QueuePairPointers {}

pub(super) struct DeviceQueuePair(RwLock<Option<QueuePairPointers>>);

impl DeviceQueuePair {
    /// Creates the queue pair for `cm_id`, which must outlive it.
    pub(super) fn create(
        device: &Device,
        cm_id: &CmId,
        cq_reservation: &CqReservation,
    ) -> io::Result<Self> {
        // SAFETY: a plain struct of integers and pointers, for which all zeros is valid.
        let mut attributes = unsafe { zeroed::<ibv_qp_init_attr>() };
        attributes.send_cq = cq_reservation.shared_queue.queue.as_ptr();
        attributes.recv_cq = attributes.send_cq;
        attributes.cap.max_send_wr = (DATA_REQUESTS_MAX + CONTROL_REQUESTS_MAX) as u32;
        attributes.cap.max_recv_wr = RECEIVE_SLOT_COUNT as u32;
        attributes.cap.max_send_sge = 1;
        attributes.cap.max_recv_sge = 1;
        attributes.cap.max_inline_data = INLINE_SEND_BYTES_MAX as u32;
        attributes.qp_type = ibv_qp_type::IBV_QPT_RC;
        // SAFETY: `cm_id` is live, and the protection domain and the completion queue belong to its
        // device.
        check_return_code(unsafe {
            rdma_create_qp(
                cm_id.as_ptr(),
                device.protection_domain.as_ptr(),
                &raw mut attributes,
            )
        })?;
        // SAFETY: the call has set the id's queue pair.
        let qp = NonNull::new(unsafe { (*cm_id.as_ptr()).qp }).ok_or(io::ErrorKind::OutOfMemory)?;
        let cm_id = NonNull::new(cm_id.as_ptr()).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(Self(RwLock::new(Some(QueuePairPointers { cm_id, qp }))))
    }

    /// Posts requests in order. On failure, returns the number that were posted.
    pub(super) fn post_requests(&self, requests: &[WorkRequest]) -> Result<(), usize> {
        let pointers = self.0.read();
        let Some(pointers) = pointers.as_ref() else {
            return Err(0);
        };
        // SAFETY: the queue pair is live. A request's memory belongs to a pending operation or to
        // the connection's message buffers, which keep it alive until the request completes.
        unsafe { post_work_requests(pointers.qp, requests) }
    }

    pub(super) fn post_receive(&self, request_id: u64, buffer: LocalBuffer) -> io::Result<()> {
        let pointers = self.0.read();
        let pointers = pointers.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let mut sge = ibv_sge {
            addr: buffer.address,
            length: buffer.bytes,
            lkey: buffer.key,
        };
        let mut request = ibv_recv_wr {
            wr_id: request_id,
            next: null_mut(),
            sg_list: &raw mut sge,
            num_sge: 1,
        };
        let mut bad_request = null_mut();
        // SAFETY: a live queue pair. The device owns the buffer until the receive completes.
        check_return_code(unsafe {
            ibv_post_recv(pointers.qp.as_ptr(), &raw mut request, &raw mut bad_request)
        })
    }

    /// Returns the queue pair's number, or `None` if it is destroyed.
    pub(super) fn number(&self) -> Option<u32> {
        // SAFETY: a live queue pair, whose number never changes.
        self.0
            .read()
            .as_ref()
            .map(|pointers| unsafe { (*pointers.qp.as_ptr()).qp_num })
    }

    /// Returns whether the queue pair is in the error state or destroyed.
    pub(super) fn is_in_error_state(&self) -> bool {
        let pointers = self.0.read();
        let Some(pointers) = pointers.as_ref() else {
            return true;
        };
        // SAFETY: plain structs, for which all zeros is valid; the library fills them in.
        let (mut attributes, mut init_attributes) =
            unsafe { (zeroed::<ibv_qp_attr>(), zeroed::<ibv_qp_init_attr>()) };
        let attribute_mask = ibv_qp_attr_mask::IBV_QP_STATE.0 as i32;
        // SAFETY: a live queue pair and structures of the right types.
        let return_code = unsafe {
            ibv_query_qp(
                pointers.qp.as_ptr(),
                &raw mut attributes,
                attribute_mask,
                &raw mut init_attributes,
            )
        };
        return_code != 0 || attributes.qp_state == ibv_qp_state::IBV_QPS_ERR
    }

    /// Moves the queue pair to the error state. The device then starts no new work, and flushes the
    /// outstanding requests.
    pub(super) fn move_to_error_state(&self) {
        let pointers = self.0.read();
        let Some(pointers) = pointers.as_ref() else {
            return;
        };
        // SAFETY: a live queue pair.
        unsafe { enter_error_state(pointers.qp) }
    }

    /// Returns the traffic class of outgoing packets.
    #[cfg(test)]
    pub(super) fn traffic_class(&self) -> u8 {
        let pointers = self.0.read();
        let qp = pointers.as_ref().unwrap().qp;
        // SAFETY: plain structs, for which all zeros is valid; the library fills them in.
        let (mut attributes, mut init_attributes) =
            unsafe { (zeroed::<ibv_qp_attr>(), zeroed::<ibv_qp_init_attr>()) };
        let attribute_mask = ibv_qp_attr_mask::IBV_QP_AV.0 as i32;
        // SAFETY: a live queue pair and structures of the right types.
        check_return_code(unsafe {
            ibv_query_qp(
                qp.as_ptr(),
                &raw mut attributes,
                attribute_mask,
                &raw mut init_attributes,
            )
        })
        .unwrap();
        attributes.ah_attr.grh.traffic_class
    }

    /// Destroys the queue pair, unless that was already done. After this returns, the device
    /// accesses no more memory for this queue pair.
    pub(super) fn destroy(&self) {
        if let Some(pointers) = self.0.write().take() {
            // SAFETY: the id is live, and its queue pair is destroyed only here.
            unsafe { rdma_destroy_qp(pointers.cm_id.as_ptr()) }
        }
    }
}

/// Posts requests in order. On failure, returns the number that were posted.
///
/// # Safety
/// The queue pair must be live. The memory that the requests refer to must stay valid until they
/// complete or the queue pair is destroyed.
pub(super) unsafe fn post_work_requests(
    qp: NonNull<ibv_qp>,
    requests: &[WorkRequest],
) -> Result<(), usize> {
    let mut sges: Vec<ibv_sge> = requests.iter().map(to_sge).collect();
    let mut chain: Vec<ibv_send_wr> = Vec::with_capacity(requests.len());
    for (request, sge) in requests.iter().zip(&mut sges) {
        // SAFETY: a bind request's memory window and region stay alive until the request is
        // executed, flushed or cancelled. See `link::window`.
        chain.push(unsafe { to_send_wr(request, sge) });
    }
    let chain_head = chain.as_mut_ptr();
    for i in 1..chain.len() {
        // SAFETY: both elements are within the vector, which no longer grows.
        unsafe { (*chain_head.add(i - 1)).next = chain_head.add(i) };
    }
    let mut bad_request = null_mut();
    // SAFETY: a live queue pair and a well-formed chain; the caller guarantees that the memory is
    // valid.
    let return_code = unsafe { ibv_post_send(qp.as_ptr(), chain_head, &raw mut bad_request) };
    if return_code == 0 {
        return Ok(());
    }
    tracing::warn!(
        error = %io::Error::from_raw_os_error(return_code),
        "failed to post a work request to the RDMA device"
    );
    Err(if bad_request.is_null() {
        0
    } else {
        // SAFETY: `bad_request` points into the chain when a post has failed.
        unsafe { bad_request.offset_from(chain_head) }.max(0) as usize
    })
}

/// Moves the queue pair to the error state: no new work starts, and outstanding requests are
/// flushed.
///
/// # Safety
/// The queue pair must be live.
pub(super) unsafe fn enter_error_state(qp: NonNull<ibv_qp>) {
    // SAFETY: a plain struct of integers.
    let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
    attributes.qp_state = ibv_qp_state::IBV_QPS_ERR;
    let attribute_mask = ibv_qp_attr_mask::IBV_QP_STATE.0 as i32;
    // SAFETY: a live queue pair and a structure of the right type.
    let return_code = unsafe { ibv_modify_qp(qp.as_ptr(), &raw mut attributes, attribute_mask) };
    if let Err(error) = check_return_code(return_code) {
        tracing::debug!(%error, "failed to move a queue pair to the error state");
    }
}

fn to_sge(request: &WorkRequest) -> ibv_sge {
    match &request.kind {
        WorkRequestKind::Write { local, .. }
        | WorkRequestKind::Read { local, .. }
        | WorkRequestKind::Send { local } => ibv_sge {
            addr: local.address,
            length: local.bytes,
            lkey: local.key,
        },
        WorkRequestKind::SendInline { bytes, length } => ibv_sge {
            addr: bytes.as_ptr() as u64,
            length: *length as u32,
            lkey: 0,
        },
        WorkRequestKind::BindWindow(_) | WorkRequestKind::Invalidate { .. } => ibv_sge {
            addr: 0,
            length: 0,
            lkey: 0,
        },
    }
}

/// # Safety
/// For a bind request, the window and region must be live.
unsafe fn to_send_wr(request: &WorkRequest, sge: &mut ibv_sge) -> ibv_send_wr {
    // SAFETY: a plain struct of integers, pointers and unions of them, for which all zeros is
    // valid.
    let mut send_wr = unsafe { zeroed::<ibv_send_wr>() };
    send_wr.wr_id = request.id;
    let mut flags = ibv_send_flags(0);
    if request.signalled {
        flags |= ibv_send_flags::IBV_SEND_SIGNALED;
    }
    if sge.length > 0 {
        send_wr.sg_list = sge;
        send_wr.num_sge = 1;
    }
    match &request.kind {
        WorkRequestKind::Write {
            address,
            key,
            immediate,
            ..
        } => {
            send_wr.opcode = ibv_wr_opcode::IBV_WR_RDMA_WRITE;
            if let Some(value) = immediate {
                send_wr.opcode = ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM;
                send_wr.imm_data_invalidated_rkey_union.imm_data = value.to_be();
            }
            send_wr.wr.rdma = rdma_t {
                remote_addr: *address,
                rkey: *key,
            };
        }
        WorkRequestKind::Read { address, key, .. } => {
            send_wr.opcode = ibv_wr_opcode::IBV_WR_RDMA_READ;
            send_wr.wr.rdma = rdma_t {
                remote_addr: *address,
                rkey: *key,
            };
        }
        WorkRequestKind::Send { .. } => send_wr.opcode = ibv_wr_opcode::IBV_WR_SEND,
        WorkRequestKind::SendInline { .. } => {
            send_wr.opcode = ibv_wr_opcode::IBV_WR_SEND;
            flags |= ibv_send_flags::IBV_SEND_INLINE;
        }
        WorkRequestKind::Invalidate { key } => {
            send_wr.opcode = ibv_wr_opcode::IBV_WR_LOCAL_INV;
            send_wr.imm_data_invalidated_rkey_union.invalidated_rkey = *key;
        }
        WorkRequestKind::BindWindow(binding) => {
            send_wr.opcode = ibv_wr_opcode::IBV_WR_BIND_MW;
            send_wr.bind_mw_tso_union.bind_mw = bind_mw_t {
                mw: binding.window_pointer(),
                rkey: binding.key,
                bind_info: ibv_mw_bind_info {
                    mr: binding.region_pointer(),
                    addr: binding.address,
                    length: u64::from(binding.bytes),
                    mw_access_flags: binding.access_flags(),
                },
            };
        }
    }
    send_wr.send_flags = flags.0;
    send_wr
}
