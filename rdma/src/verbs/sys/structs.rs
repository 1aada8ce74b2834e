//! Structures. A test compares the offset and size of every field with the headers.
#![allow(dead_code, reason = "unused fields keep the others at their offsets")]

use libc::{pthread_cond_t, pthread_mutex_t};
use std::ffi::{c_char, c_int, c_void};

/// Declares C types. The headers' types must have the same size (`==`), or may have further
/// fields (`<=`).
macro_rules! c_types {
    ($test:ident, $size_relation:tt, $($kind:tt $name:ident { $($field:ident: $type:ty,)+ })+) => {
        $(
            #[repr(C)]
            #[derive(Clone, Copy)]
            pub(in crate::verbs) $kind $name {
                $(pub $field: $type,)+
            }
        )+

        #[cfg(all(test, feature = "abi-reference"))]
        #[test]
        fn $test() {
            use std::mem::{MaybeUninit, offset_of};
            fn size_of_pointee<T>(_: *const T) -> usize {
                size_of::<T>()
            }
            $(
                assert!(size_of::<$name>() $size_relation size_of::<rdma_sys::$name>(), stringify!($name));
                let reference = MaybeUninit::<rdma_sys::$name>::uninit();
                $(
                    // SAFETY: this computes the address of a field, and reads nothing.
                    let reference_field = unsafe { &raw const (*reference.as_ptr()).$field };
                    assert_eq!(
                        (offset_of!($name, $field), size_of::<$type>()),
                        (offset_of!(rdma_sys::$name, $field), size_of_pointee(reference_field)),
                        stringify!($name.$field)
                    );
                )+
            )+
        }
    };
}

/// Objects that are only passed by pointer.
pub(in crate::verbs) type ibv_ah = c_void;
pub(in crate::verbs) type ibv_device = c_void;
pub(in crate::verbs) type ibv_srq = c_void;

// Types that this crate allocates or embeds.
c_types! {
    layouts_match_the_headers, ==,
    struct ibv_device_attr {
        fw_ver: [c_char; 64],
        node_guid: u64,
        sys_image_guid: u64,
        max_mr_size: u64,
        page_size_cap: u64,
        vendor_id: u32,
        vendor_part_id: u32,
        hw_ver: u32,
        max_qp: c_int,
        max_qp_wr: c_int,
        device_cap_flags: u32,
        max_sge: c_int,
        max_sge_rd: c_int,
        max_cq: c_int,
        max_cqe: c_int,
        max_mr: c_int,
        max_pd: c_int,
        max_qp_rd_atom: c_int,
        max_ee_rd_atom: c_int,
        max_res_rd_atom: c_int,
        max_qp_init_rd_atom: c_int,
        max_ee_init_rd_atom: c_int,
        atomic_cap: u32,
        max_ee: c_int,
        max_rdd: c_int,
        max_mw: c_int,
        max_raw_ipv6_qp: c_int,
        max_raw_ethy_qp: c_int,
        max_mcast_grp: c_int,
        max_mcast_qp_attach: c_int,
        max_total_mcast_qp_attach: c_int,
        max_ah: c_int,
        max_fmr: c_int,
        max_map_per_fmr: c_int,
        max_srq: c_int,
        max_srq_wr: c_int,
        max_srq_sge: c_int,
        max_pkeys: u16,
        local_ca_ack_delay: u8,
        phys_port_cnt: u8,
    }
    struct ibv_port_attr {
        state: u32,
        max_mtu: u32,
        active_mtu: u32,
        gid_tbl_len: c_int,
        port_cap_flags: u32,
        max_msg_sz: u32,
        bad_pkey_cntr: u32,
        qkey_viol_cntr: u32,
        pkey_tbl_len: u16,
        lid: u16,
        sm_lid: u16,
        lmc: u8,
        max_vl_num: u8,
        sm_sl: u8,
        subnet_timeout: u8,
        init_type_reply: u8,
        active_width: u8,
        active_speed: u8,
        phys_state: u8,
        link_layer: u8,
        flags: u8,
        port_cap_flags2: u16,
    }
    struct ibv_global_route {
        dgid: ibv_gid,
        flow_label: u32,
        sgid_index: u8,
        hop_limit: u8,
        traffic_class: u8,
    }
    struct ibv_ah_attr {
        grh: ibv_global_route,
        dlid: u16,
        sl: u8,
        src_path_bits: u8,
        static_rate: u8,
        is_global: u8,
        port_num: u8,
    }
    struct ibv_qp_cap {
        max_send_wr: u32,
        max_recv_wr: u32,
        max_send_sge: u32,
        max_recv_sge: u32,
        max_inline_data: u32,
    }
    struct ibv_qp_init_attr {
        qp_context: *mut c_void,
        send_cq: *mut ibv_cq,
        recv_cq: *mut ibv_cq,
        srq: *mut ibv_srq,
        cap: ibv_qp_cap,
        qp_type: u32,
        sq_sig_all: c_int,
    }
    struct ibv_rx_hash_conf {
        rx_hash_function: u8,
        rx_hash_key_len: u8,
        rx_hash_key: *mut u8,
        rx_hash_fields_mask: u64,
    }
    struct ibv_qp_init_attr_ex {
        qp_context: *mut c_void,
        send_cq: *mut ibv_cq,
        recv_cq: *mut ibv_cq,
        srq: *mut ibv_srq,
        cap: ibv_qp_cap,
        qp_type: u32,
        sq_sig_all: c_int,
        comp_mask: u32,
        pd: *mut ibv_pd,
        xrcd: *mut c_void,
        create_flags: u32,
        max_tso_header: u16,
        rwq_ind_tbl: *mut c_void,
        rx_hash_conf: ibv_rx_hash_conf,
        source_qpn: u32,
        send_ops_flags: u64,
    }
    struct ibv_qp_attr {
        qp_state: u32,
        cur_qp_state: u32,
        path_mtu: u32,
        path_mig_state: u32,
        qkey: u32,
        rq_psn: u32,
        sq_psn: u32,
        dest_qp_num: u32,
        qp_access_flags: u32,
        cap: ibv_qp_cap,
        ah_attr: ibv_ah_attr,
        alt_ah_attr: ibv_ah_attr,
        pkey_index: u16,
        alt_pkey_index: u16,
        en_sqd_async_notify: u8,
        sq_draining: u8,
        max_rd_atomic: u8,
        max_dest_rd_atomic: u8,
        min_rnr_timer: u8,
        port_num: u8,
        timeout: u8,
        retry_cnt: u8,
        rnr_retry: u8,
        alt_port_num: u8,
        alt_timeout: u8,
        rate_limit: u32,
    }
    struct ibv_qp {
        context: *mut ibv_context,
        qp_context: *mut c_void,
        pd: *mut ibv_pd,
        send_cq: *mut ibv_cq,
        recv_cq: *mut ibv_cq,
        srq: *mut ibv_srq,
        handle: u32,
        qp_num: u32,
        state: u32,
        qp_type: u32,
        mutex: pthread_mutex_t,
        cond: pthread_cond_t,
        events_completed: u32,
    }
    struct ibv_srq_attr {
        max_wr: u32,
        max_sge: u32,
        srq_limit: u32,
    }
    struct ibv_srq_init_attr {
        srq_context: *mut c_void,
        attr: ibv_srq_attr,
    }
    struct ibv_context_ops {
        _compat_query_device: *const c_void,
        _compat_query_port: *const c_void,
        _compat_alloc_pd: *const c_void,
        _compat_dealloc_pd: *const c_void,
        _compat_reg_mr: *const c_void,
        _compat_rereg_mr: *const c_void,
        _compat_dereg_mr: *const c_void,
        alloc_mw: Option<unsafe extern "C" fn(*mut ibv_pd, u32) -> *mut ibv_mw>,
        bind_mw: *const c_void,
        dealloc_mw: Option<unsafe extern "C" fn(*mut ibv_mw) -> c_int>,
        _compat_create_cq: *const c_void,
        poll_cq: Option<unsafe extern "C" fn(*mut ibv_cq, c_int, *mut ibv_wc) -> c_int>,
        req_notify_cq: Option<unsafe extern "C" fn(*mut ibv_cq, c_int) -> c_int>,
        _compat_cq_event: *const c_void,
        _compat_resize_cq: *const c_void,
        _compat_destroy_cq: *const c_void,
        _compat_create_srq: *const c_void,
        _compat_modify_srq: *const c_void,
        _compat_query_srq: *const c_void,
        _compat_destroy_srq: *const c_void,
        post_srq_recv: *const c_void,
        _compat_create_qp: *const c_void,
        _compat_query_qp: *const c_void,
        _compat_modify_qp: *const c_void,
        _compat_destroy_qp: *const c_void,
        post_send: Option<unsafe extern "C" fn(*mut ibv_qp, *mut ibv_send_wr, *mut *mut ibv_send_wr) -> c_int>,
        post_recv: Option<unsafe extern "C" fn(*mut ibv_qp, *mut ibv_recv_wr, *mut *mut ibv_recv_wr) -> c_int>,
        _compat_create_ah: *const c_void,
        _compat_destroy_ah: *const c_void,
        _compat_attach_mcast: *const c_void,
        _compat_detach_mcast: *const c_void,
        _compat_async_event: *const c_void,
    }
    struct ibv_sge {
        addr: u64,
        length: u32,
        lkey: u32,
    }
    struct ibv_recv_wr {
        wr_id: u64,
        next: *mut ibv_recv_wr,
        sg_list: *mut ibv_sge,
        num_sge: c_int,
    }
    struct ibv_send_wr {
        wr_id: u64,
        next: *mut ibv_send_wr,
        sg_list: *mut ibv_sge,
        num_sge: c_int,
        opcode: u32,
        send_flags: u32,
        imm_data_invalidated_rkey_union: imm_data_invalidated_rkey_union_t,
        wr: wr_t,
        qp_type: u32,
        bind_mw_tso_union: bind_mw_tso_union_t,
    }
    union imm_data_invalidated_rkey_union_t {
        imm_data: u32,
        invalidated_rkey: u32,
    }
    struct rdma_t {
        remote_addr: u64,
        rkey: u32,
    }
    struct atomic_t {
        remote_addr: u64,
        compare_add: u64,
        swap: u64,
        rkey: u32,
    }
    struct ibv_mw_bind_info {
        mr: *mut ibv_mr,
        addr: u64,
        length: u64,
        mw_access_flags: u32,
    }
    struct bind_mw_t {
        mw: *mut ibv_mw,
        rkey: u32,
        bind_info: ibv_mw_bind_info,
    }
    struct ibv_wc {
        wr_id: u64,
        status: u32,
        opcode: u32,
        vendor_err: u32,
        byte_len: u32,
        imm_data_invalidated_rkey_union: imm_data_invalidated_rkey_union_t,
        qp_num: u32,
        src_qp: u32,
        wc_flags: u32,
        pkey_index: u16,
        slid: u16,
        sl: u8,
        dlid_path_bits: u8,
    }
    struct ibv_async_event {
        element: ibv_async_event_element_t,
        event_type: u32,
    }
    struct rdma_conn_param {
        private_data: *const c_void,
        private_data_len: u8,
        responder_resources: u8,
        initiator_depth: u8,
        flow_control: u8,
        retry_count: u8,
        rnr_retry_count: u8,
        srq: u8,
        qp_num: u32,
    }
    union wr_t {
        rdma: rdma_t,
        atomic: atomic_t,
    }
    union bind_mw_tso_union_t {
        bind_mw: bind_mw_t,
    }
    union ibv_async_event_element_t {
        qp: *mut ibv_qp,
        port_num: c_int,
    }
}

/// The header's union also has a view as two 64-bit words.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
pub(in crate::verbs) struct ibv_gid {
    pub raw: [u8; 16],
}

// The leading fields of types that the libraries allocate.
c_types! {
    leading_fields_match_the_headers, <=,
    struct ibv_context {
        device: *mut ibv_device,
        ops: ibv_context_ops,
        cmd_fd: c_int,
        async_fd: c_int,
        num_comp_vectors: c_int,
    }
    struct ibv_pd {
        context: *mut ibv_context,
    }
    struct ibv_cq {
        context: *mut ibv_context,
    }
    struct ibv_mr {
        context: *mut ibv_context,
        pd: *mut ibv_pd,
        addr: *mut c_void,
        length: usize,
        handle: u32,
        lkey: u32,
        rkey: u32,
    }
    struct ibv_mw {
        context: *mut ibv_context,
        pd: *mut ibv_pd,
        rkey: u32,
    }
    struct ibv_comp_channel {
        context: *mut ibv_context,
        fd: c_int,
    }
    struct ibv_qp_ex {
        qp_base: ibv_qp,
        comp_mask: u64,
        wr_id: u64,
        wr_flags: u32,
        wr_atomic_cmp_swp: *const c_void,
        wr_atomic_fetch_add: *const c_void,
        wr_bind_mw: *const c_void,
        wr_local_inv: *const c_void,
        wr_rdma_read: Option<unsafe extern "C" fn(*mut ibv_qp_ex, u32, u64)>,
        wr_rdma_write: Option<unsafe extern "C" fn(*mut ibv_qp_ex, u32, u64)>,
        wr_rdma_write_imm: *const c_void,
        wr_send: *const c_void,
        wr_send_imm: *const c_void,
        wr_send_inv: *const c_void,
        wr_send_tso: *const c_void,
        wr_set_ud_addr: *const c_void,
        wr_set_xrc_srqn: *const c_void,
        wr_set_inline_data: *const c_void,
        wr_set_inline_data_list: *const c_void,
        wr_set_sge: Option<unsafe extern "C" fn(*mut ibv_qp_ex, u32, u64, u32)>,
        wr_set_sge_list: *const c_void,
        wr_start: Option<unsafe extern "C" fn(*mut ibv_qp_ex)>,
        wr_complete: Option<unsafe extern "C" fn(*mut ibv_qp_ex) -> c_int>,
    }
    struct rdma_event_channel {
        fd: c_int,
    }
    struct rdma_cm_id {
        verbs: *mut ibv_context,
        channel: *mut rdma_event_channel,
        context: *mut c_void,
        qp: *mut ibv_qp,
        route: [u64; 39],
        ps: u32,
        port_num: u8,
    }
    struct rdma_cm_event {
        id: *mut rdma_cm_id,
        listen_id: *mut rdma_cm_id,
        event: u32,
        status: c_int,
        param: param_t,
    }
    union param_t {
        conn: rdma_conn_param,
        ud: [u64; 7],
    }
}
