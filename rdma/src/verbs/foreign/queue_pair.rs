//! A reliable connected (RC) queue pair that is connected without the RDMA connection manager. This
//! module performs the state transitions itself. The states are INIT, ready to receive (RTR), ready
//! to send (RTS) and error.
//!
//! The connection parameters match those of the publicly available S3-over-RDMA clients. Only one
//! READ can be outstanding in each direction (`max_rd_atomic`). Each end uses its port's active MTU
//! as the path MTU. Retry counts stay below 7, because Soft-RoCE treats 7 as infinite.
//!
//! Invariant: the queue pair is destroyed exactly once, before its completion queue and protection
//! domain. An `RwLock` ensures that no thread is posting to it at that time.

use super::super::cm::{RNR_RETRY_COUNT, TRANSPORT_RETRY_COUNT, ack_timeout_exponent};
use super::super::ffi::{CompletionQueue, ProtectionDomain};
use super::super::queue_pair::{WorkRequest, enter_error_state, post_work_requests};
use super::super::return_code::check_return_code;
use super::port::{Gid, Port};
use crate::foreign::{PeerAccess, QueuePairAddress};
use crate::verbs::sys::{
    ibv_access_flags as access, ibv_create_qp, ibv_destroy_qp, ibv_gid, ibv_modify_qp,
    ibv_post_recv, ibv_qp, ibv_qp_attr, ibv_qp_attr_mask as mask, ibv_qp_init_attr,
    ibv_qp_state as state, ibv_qp_type, ibv_recv_wr,
};
use parking_lot::RwLock;
use std::io;
use std::mem::zeroed;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of outstanding requests (READs and WRITEs) on the send queue.
pub(super) const OUTSTANDING_SENDS_MAX: u32 = 16;
pub(super) const OUTSTANDING_RECEIVES_MAX: u32 = 4;
/// How long the peer waits before it retries after a receiver-not-ready (RNR) NAK. The value is a
/// `min_rnr_timer` code, in which 12 means 0.64 ms.
pub(super) const RNR_TIMER_CODE: u8 = 12;
pub(super) const HOP_LIMIT: u8 = 64;

struct QueuePairPointer(NonNull<ibv_qp>);

// SAFETY: libibverbs is thread-safe.
unsafe impl Send for QueuePairPointer {}
// SAFETY: as above.
unsafe impl Sync for QueuePairPointer {}

pub(super) struct ManualQueuePair {
    handle: RwLock<Option<QueuePairPointer>>,
    /// Set if the device failed to destroy the queue pair. Accessed under the write lock of
    /// `handle`.
    is_leaked: AtomicBool,
    qp_number: u32,
}

impl ManualQueuePair {
    /// Creates a queue pair in the INIT state, in which receives can be posted.
    pub(super) fn create(
        protection_domain: &ProtectionDomain,
        completion_queue: &CompletionQueue,
        port: &Port,
        peer_access: PeerAccess,
    ) -> io::Result<Self> {
        // SAFETY: a plain struct of integers and pointers, for which all zeros is valid.
        let mut attributes = unsafe { zeroed::<ibv_qp_init_attr>() };
        attributes.send_cq = completion_queue.as_ptr();
        attributes.recv_cq = completion_queue.as_ptr();
        attributes.cap.max_send_wr = OUTSTANDING_SENDS_MAX;
        attributes.cap.max_recv_wr = OUTSTANDING_RECEIVES_MAX;
        attributes.cap.max_send_sge = 1;
        attributes.cap.max_recv_sge = 1;
        attributes.qp_type = ibv_qp_type::IBV_QPT_RC;
        // SAFETY: the domain and the completion queue are live, and belong to the same device.
        let qp = unsafe { ibv_create_qp(protection_domain.as_ptr(), &raw mut attributes) };
        let qp = NonNull::new(qp).ok_or_else(io::Error::last_os_error)?;
        // SAFETY: a live queue pair, whose number never changes.
        let qp_number = unsafe { (*qp.as_ptr()).qp_num };
        let queue_pair = Self {
            handle: RwLock::new(Some(QueuePairPointer(qp))),
            is_leaked: AtomicBool::new(false),
            qp_number,
        };
        // SAFETY: a plain struct of integers, for which all zeros is valid.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_INIT;
        attributes.port_num = port.number;
        attributes.qp_access_flags = match peer_access {
            PeerAccess::None => 0,
            PeerAccess::WriteOnly => access::IBV_ACCESS_REMOTE_WRITE.0,
            PeerAccess::ReadWrite => {
                access::IBV_ACCESS_REMOTE_WRITE.0 | access::IBV_ACCESS_REMOTE_READ.0
            }
        };
        let attribute_mask = mask::IBV_QP_STATE
            | mask::IBV_QP_PKEY_INDEX
            | mask::IBV_QP_PORT
            | mask::IBV_QP_ACCESS_FLAGS;
        queue_pair.modify_attributes(&mut attributes, attribute_mask)?;
        Ok(queue_pair)
    }

    pub(super) fn number(&self) -> u32 {
        self.qp_number
    }

    /// Connects to `peer` by moving to RTR and then RTS. May block on address resolution.
    pub(super) fn connect(
        &self,
        port: &Port,
        local_gid: Gid,
        initial_psn: u32,
        peer: &QueuePairAddress,
    ) -> io::Result<()> {
        // SAFETY: a plain struct of integers, for which all zeros is valid.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_RTR;
        attributes.path_mtu = port.mtu;
        attributes.dest_qp_num = peer.number;
        attributes.rq_psn = peer.psn;
        attributes.max_dest_rd_atomic = 1;
        attributes.min_rnr_timer = RNR_TIMER_CODE;
        attributes.ah_attr.is_global = 1;
        attributes.ah_attr.port_num = port.number;
        attributes.ah_attr.dlid = peer.lid;
        (attributes.ah_attr.grh.traffic_class, attributes.ah_attr.sl) = port.traffic_class_and_sl;
        attributes.ah_attr.grh.dgid = ibv_gid {
            raw: if peer.gid == [0; 16] {
                local_gid.bytes
            } else {
                peer.gid
            },
        };
        attributes.ah_attr.grh.sgid_index = local_gid.index;
        attributes.ah_attr.grh.hop_limit = HOP_LIMIT;
        let attribute_mask = mask::IBV_QP_STATE
            | mask::IBV_QP_AV
            | mask::IBV_QP_PATH_MTU
            | mask::IBV_QP_DEST_QPN
            | mask::IBV_QP_RQ_PSN
            | mask::IBV_QP_MAX_DEST_RD_ATOMIC
            | mask::IBV_QP_MIN_RNR_TIMER;
        self.modify_attributes(&mut attributes, attribute_mask)?;
        // SAFETY: as above.
        let mut attributes = unsafe { zeroed::<ibv_qp_attr>() };
        attributes.qp_state = state::IBV_QPS_RTS;
        attributes.sq_psn = initial_psn;
        attributes.timeout = ack_timeout_exponent();
        attributes.retry_cnt = TRANSPORT_RETRY_COUNT;
        attributes.rnr_retry = RNR_RETRY_COUNT;
        attributes.max_rd_atomic = 1;
        let attribute_mask = mask::IBV_QP_STATE
            | mask::IBV_QP_SQ_PSN
            | mask::IBV_QP_TIMEOUT
            | mask::IBV_QP_RETRY_CNT
            | mask::IBV_QP_RNR_RETRY
            | mask::IBV_QP_MAX_QP_RD_ATOMIC;
        self.modify_attributes(&mut attributes, attribute_mask)
    }

    fn modify_attributes(
        &self,
        attributes: &mut ibv_qp_attr,
        attribute_mask: mask,
    ) -> io::Result<()> {
        let handle = self.handle.read();
        let handle = handle.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        // SAFETY: a live queue pair and a structure of the right type.
        check_return_code(unsafe {
            ibv_modify_qp(handle.0.as_ptr(), attributes, attribute_mask.0 as i32)
        })
    }

    /// Posts one work request. The caller must keep the request's memory alive until the request
    /// completes.
    pub(super) fn post(&self, request: WorkRequest) -> io::Result<()> {
        let handle = self.handle.read();
        let handle = handle.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        // SAFETY: the queue pair is live. The caller keeps the memory alive until the request
        // completes or the queue pair is destroyed.
        let result = unsafe { post_work_requests(handle.0, &[request]) };
        result.map_err(|_| io::ErrorKind::ConnectionReset.into())
    }

    /// Posts a receive without a buffer, to accept immediate data.
    pub(super) fn post_receive(&self, request_id: u64) -> io::Result<()> {
        let handle = self.handle.read();
        let handle = handle.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let mut request = ibv_recv_wr {
            wr_id: request_id,
            next: null_mut(),
            sg_list: null_mut(),
            num_sge: 0,
        };
        let mut bad_request = null_mut();
        // SAFETY: a live queue pair and a well-formed request.
        check_return_code(unsafe {
            ibv_post_recv(handle.0.as_ptr(), &raw mut request, &raw mut bad_request)
        })
    }

    /// Destroys the queue pair, unless that has already been done. Returns true if the device is
    /// guaranteed to transfer no more data in either direction.
    pub(super) fn destroy(&self) -> bool {
        if let Some(handle) = self.handle.read().as_ref() {
            // SAFETY: a live queue pair. Entering the error state first lets concurrent calls to
            // `post` return sooner.
            unsafe { enter_error_state(handle.0) };
        }
        // Hold the write lock throughout, so that a concurrent call to `destroy` cannot return
        // before the queue pair is destroyed.
        let mut handle_guard = self.handle.write();
        let Some(handle) = handle_guard.take() else {
            return !self.is_leaked.load(Ordering::Relaxed);
        };
        // SAFETY: a live queue pair, destroyed only here.
        let result = check_return_code(unsafe { ibv_destroy_qp(handle.0.as_ptr()) });
        self.is_leaked.store(result.is_err(), Ordering::Relaxed);
        result
            .inspect_err(|error| tracing::error!(%error, "failed to destroy the RDMA queue pair of a client connection"))
            .is_ok()
    }
}

impl Drop for ManualQueuePair {
    fn drop(&mut self) {
        self.destroy();
    }
}
