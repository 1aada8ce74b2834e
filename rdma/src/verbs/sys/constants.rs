//! Enumerations and flags. Each lists only the values that this crate uses.

use std::ops::{BitOr, BitOrAssign};

macro_rules! enumerations {
    ($($name:ident { $($constant:ident = $value:expr,)+ })+) => {
        $(pub(in crate::verbs) mod $name {
            pub(in crate::verbs) type Type = u32;
            $(pub(in crate::verbs) const $constant: Type = $value;)+
        })+

        #[cfg(all(test, feature = "abi-reference"))]
        #[test]
        #[allow(clippy::unnecessary_cast, reason = "one of the reference's types is a Rust enum")]
        fn enumerations_match_the_headers() {
            $($(assert_eq!($name::$constant, rdma_sys::$name::$constant as u32, stringify!($constant));)+)+
        }
    };
}

macro_rules! flags {
    ($($name:ident { $($constant:ident = $value:expr,)+ })+) => {
        $(
            #[derive(Clone, Copy)]
            pub(in crate::verbs) struct $name(pub u32);

            impl $name {
                $(pub const $constant: Self = Self($value);)+
            }

            impl BitOr for $name {
                type Output = Self;

                fn bitor(self, other: Self) -> Self {
                    Self(self.0 | other.0)
                }
            }

            impl BitOrAssign for $name {
                fn bitor_assign(&mut self, other: Self) {
                    self.0 |= other.0;
                }
            }
        )+

        #[cfg(all(test, feature = "abi-reference"))]
        #[test]
        fn flags_match_the_headers() {
            $($(assert_eq!($name::$constant.0, rdma_sys::$name::$constant.0, stringify!($constant));)+)+
        }
    };
}

enumerations! {
    ibv_mtu {
        IBV_MTU_256 = 1,
    }
    ibv_mw_type {
        IBV_MW_TYPE_2 = 2,
    }
    ibv_port_state {
        IBV_PORT_ACTIVE = 4,
    }
    ibv_qp_state {
        IBV_QPS_RESET = 0,
        IBV_QPS_INIT = 1,
        IBV_QPS_RTR = 2,
        IBV_QPS_RTS = 3,
        IBV_QPS_ERR = 6,
    }
    ibv_qp_type {
        IBV_QPT_RC = 2,
        IBV_QPT_DRIVER = 255,
    }
    ibv_wc_opcode {
        IBV_WC_RECV_RDMA_WITH_IMM = 129,
    }
    ibv_wc_status {
        IBV_WC_SUCCESS = 0,
        IBV_WC_LOC_LEN_ERR = 1,
        IBV_WC_LOC_QP_OP_ERR = 2,
        IBV_WC_LOC_PROT_ERR = 4,
        IBV_WC_WR_FLUSH_ERR = 5,
        IBV_WC_MW_BIND_ERR = 6,
        IBV_WC_LOC_ACCESS_ERR = 8,
        IBV_WC_REM_ACCESS_ERR = 10,
        IBV_WC_RETRY_EXC_ERR = 12,
        IBV_WC_RNR_RETRY_EXC_ERR = 13,
    }
    ibv_wr_opcode {
        IBV_WR_RDMA_WRITE = 0,
        IBV_WR_RDMA_WRITE_WITH_IMM = 1,
        IBV_WR_SEND = 2,
        IBV_WR_RDMA_READ = 4,
        IBV_WR_LOCAL_INV = 7,
        IBV_WR_BIND_MW = 8,
    }
    ibv_event_type {
        IBV_EVENT_CQ_ERR = 0,
        IBV_EVENT_QP_FATAL = 1,
        IBV_EVENT_QP_REQ_ERR = 2,
        IBV_EVENT_QP_ACCESS_ERR = 3,
        IBV_EVENT_DEVICE_FATAL = 8,
        IBV_EVENT_PORT_ACTIVE = 9,
        IBV_EVENT_PORT_ERR = 10,
    }
    rdma_cm_event_type {
        RDMA_CM_EVENT_ADDR_RESOLVED = 0,
        RDMA_CM_EVENT_ADDR_ERROR = 1,
        RDMA_CM_EVENT_ROUTE_RESOLVED = 2,
        RDMA_CM_EVENT_ROUTE_ERROR = 3,
        RDMA_CM_EVENT_CONNECT_REQUEST = 4,
        RDMA_CM_EVENT_CONNECT_ERROR = 6,
        RDMA_CM_EVENT_UNREACHABLE = 7,
        RDMA_CM_EVENT_REJECTED = 8,
        RDMA_CM_EVENT_ESTABLISHED = 9,
        RDMA_CM_EVENT_DISCONNECTED = 10,
        RDMA_CM_EVENT_DEVICE_REMOVAL = 11,
    }
    rdma_port_space {
        RDMA_PS_TCP = 262,
    }
}

flags! {
    ibv_access_flags {
        IBV_ACCESS_LOCAL_WRITE = 1 << 0,
        IBV_ACCESS_REMOTE_WRITE = 1 << 1,
        IBV_ACCESS_REMOTE_READ = 1 << 2,
        IBV_ACCESS_MW_BIND = 1 << 4,
        IBV_ACCESS_RELAXED_ORDERING = 1 << 20,
    }
    ibv_device_cap_flags {
        IBV_DEVICE_MEM_WINDOW_TYPE_2A = 1 << 23,
        IBV_DEVICE_MEM_WINDOW_TYPE_2B = 1 << 24,
    }
    ibv_qp_attr_mask {
        IBV_QP_STATE = 1 << 0,
        IBV_QP_ACCESS_FLAGS = 1 << 3,
        IBV_QP_PKEY_INDEX = 1 << 4,
        IBV_QP_PORT = 1 << 5,
        IBV_QP_AV = 1 << 7,
        IBV_QP_PATH_MTU = 1 << 8,
        IBV_QP_TIMEOUT = 1 << 9,
        IBV_QP_RETRY_CNT = 1 << 10,
        IBV_QP_RNR_RETRY = 1 << 11,
        IBV_QP_RQ_PSN = 1 << 12,
        IBV_QP_MAX_QP_RD_ATOMIC = 1 << 13,
        IBV_QP_MIN_RNR_TIMER = 1 << 15,
        IBV_QP_SQ_PSN = 1 << 16,
        IBV_QP_MAX_DEST_RD_ATOMIC = 1 << 17,
        IBV_QP_DEST_QPN = 1 << 20,
    }
    ibv_qp_create_send_ops_flags {
        IBV_QP_EX_WITH_RDMA_WRITE = 1 << 0,
        IBV_QP_EX_WITH_RDMA_READ = 1 << 4,
    }
    ibv_qp_init_attr_mask {
        IBV_QP_INIT_ATTR_PD = 1 << 0,
        IBV_QP_INIT_ATTR_SEND_OPS_FLAGS = 1 << 6,
    }
    ibv_send_flags {
        IBV_SEND_SIGNALED = 1 << 1,
        IBV_SEND_INLINE = 1 << 3,
    }
}
