//! Queries a NIC's Data Center Bridging (DCB) traffic class settings over netlink, like `dcb pfc
//! show` and `dcb app show`.
//!
//! Constants and structures are from the kernel's include/uapi/linux/dcbnl.h and rtnetlink.h.

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

const RTM_GETDCB: u16 = 78;
const NLM_F_REQUEST: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const DCB_CMD_IEEE_GET: u8 = 21;
const DCB_ATTR_IFNAME: u16 = 1;
const DCB_ATTR_IEEE: u16 = 13;
const DCB_ATTR_IEEE_PFC: u16 = 2;
const DCB_ATTR_IEEE_APP_TABLE: u16 = 3;
const DCB_ATTR_IEEE_APP: u16 = 1;
const IEEE_8021QAZ_APP_SEL_DSCP: u8 = 5;
/// Size of `struct nlmsghdr`. In a message, it is followed by a `struct dcbmsg` of
/// `DCB_HEADER_BYTES`.
const NETLINK_HEADER_BYTES: usize = 16;
const DCB_HEADER_BYTES: usize = 4;
/// Timeout for the netlink response. This is only a safeguard, since the kernel responds
/// immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The DCB settings and counters of an interface.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct DcbSettings {
    /// Bitmask of the priorities with Priority Flow Control (PFC) enabled; `None` if the driver
    /// does not report it.
    pub pfc_priorities: Option<u8>,
    /// For each priority, the number of pause frames sent and the number received.
    pub pause_frame_counts: [(u64, u64); 8],
    /// Maps DSCP values to priorities. If empty, the NIC uses only the VLAN priority.
    pub dscp_to_priority: BTreeMap<u8, u8>,
}

/// Queries the kernel for the DCB settings of `interface_name`.
pub fn read_dcb_settings(interface_name: &str) -> io::Result<DcbSettings> {
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    send(&socket, &encode_request(interface_name), SendFlags::empty())?;
    let mut response = vec![0; 32 << 10];
    let (received_len, _) = recv(&socket, &mut response[..], RecvFlags::empty())?;
    parse_response(response.get(..received_len).unwrap_or_default())
}

fn encode_request(interface_name: &str) -> Vec<u8> {
    let nul_terminated_name = [interface_name.as_bytes(), &[0]].concat();
    let mut message = vec![0; NETLINK_HEADER_BYTES];
    message.extend([0, DCB_CMD_IEEE_GET, 0, 0]);
    message.extend(encode_attribute(DCB_ATTR_IFNAME, &nul_terminated_name));
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message[4..6].copy_from_slice(&RTM_GETDCB.to_ne_bytes());
    message[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    message
}

/// Encodes a netlink attribute: length, type and value, padded to a multiple of 4 bytes.
fn encode_attribute(attribute_type: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len()) as u16;
    let mut bytes = [
        &length.to_ne_bytes()[..],
        &attribute_type.to_ne_bytes(),
        value,
    ]
    .concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn parse_response(response: &[u8]) -> io::Result<DcbSettings> {
    let malformed_error = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "failed to parse the kernel's netlink response",
        )
    };
    let message_type = read_u16_at(response, 4).ok_or_else(malformed_error)?;
    let message_body = response
        .get(NETLINK_HEADER_BYTES..)
        .ok_or_else(malformed_error)?;
    if message_type == NLMSG_ERROR {
        let negated_errno = message_body
            .first_chunk()
            .map(|code| i32::from_ne_bytes(*code))
            .ok_or_else(malformed_error)?;
        return Err(io::Error::from_raw_os_error(-negated_errno));
    }
    let payload = message_body
        .get(DCB_HEADER_BYTES..)
        .filter(|_| message_type == RTM_GETDCB)
        .ok_or_else(malformed_error)?;
    let mut settings = DcbSettings::default();
    for (_, ieee_attributes) in
        parse_attributes(payload).filter(|(attribute_type, _)| *attribute_type == DCB_ATTR_IEEE)
    {
        for (attribute_type, value) in parse_attributes(ieee_attributes) {
            match attribute_type {
                DCB_ATTR_IEEE_PFC => parse_pfc(value, &mut settings).ok_or_else(malformed_error)?,
                DCB_ATTR_IEEE_APP_TABLE => parse_app_table(value, &mut settings),
                _ => {}
            }
        }
    }
    Ok(settings)
}

/// Parses `struct ieee_pfc`, which has these fields:
///
/// - at offset 1, the bitmask of priorities;
/// - at offset 8, the counts of pause frames sent, one `u64` per priority;
/// - at offset 72, the counts of pause frames received, in the same form.
fn parse_pfc(value: &[u8], settings: &mut DcbSettings) -> Option<()> {
    settings.pfc_priorities = Some(*value.get(1)?);
    let counter_at = |offset: usize| Some(u64::from_ne_bytes(*value.get(offset..)?.first_chunk()?));
    for (priority, pause_counts) in settings.pause_frame_counts.iter_mut().enumerate() {
        *pause_counts = (
            counter_at(8 + 8 * priority)?,
            counter_at(72 + 8 * priority)?,
        );
    }
    Some(())
}

/// Parses `struct dcb_app` entries. Each has a selector, a priority and a `protocol` field. Keeps
/// only the entries with the DSCP selector, in which `protocol` holds the DSCP value.
fn parse_app_table(app_table: &[u8], settings: &mut DcbSettings) {
    for (_, entry) in parse_attributes(app_table)
        .filter(|(attribute_type, _)| *attribute_type == DCB_ATTR_IEEE_APP)
    {
        if let ([IEEE_8021QAZ_APP_SEL_DSCP, priority, ..], Some(dscp)) =
            (entry, read_u16_at(entry, 2))
        {
            settings.dscp_to_priority.insert(dscp as u8, *priority);
        }
    }
}

fn read_u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn parse_attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(read_u16_at(bytes, 0)?);
        let attribute_type = read_u16_at(bytes, 2)?;
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        // The top two bits of the type are encoding flags.
        Some((attribute_type & 0x3fff, value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_response(message_type: u16, payload: &[u8]) -> Vec<u8> {
        let mut message = vec![0; NETLINK_HEADER_BYTES];
        message[4..6].copy_from_slice(&message_type.to_ne_bytes());
        [message, payload.to_vec()].concat()
    }

    #[test]
    fn response_is_parsed() {
        let mut pfc_bytes = vec![0; 136];
        pfc_bytes[1] = 0b1000;
        pfc_bytes[8 + 24] = 7;
        pfc_bytes[72 + 24] = 9;
        let app_entries = [[5, 3, 26, 0], [1, 6, 0, 0]]
            .map(|entry| encode_attribute(DCB_ATTR_IEEE_APP, &entry))
            .concat();
        let ieee_attributes = [
            encode_attribute(DCB_ATTR_IEEE_PFC, &pfc_bytes),
            encode_attribute(DCB_ATTR_IEEE_APP_TABLE, &app_entries),
        ]
        .concat();
        let payload = [
            vec![0; DCB_HEADER_BYTES],
            encode_attribute(DCB_ATTR_IFNAME, b"eth1\0"),
            encode_attribute(DCB_ATTR_IEEE, &ieee_attributes),
        ]
        .concat();
        let settings = parse_response(&build_response(RTM_GETDCB, &payload)).unwrap();
        assert_eq!(
            (settings.pfc_priorities, settings.pause_frame_counts[3]),
            (Some(8), (7, 9))
        );
        assert_eq!(settings.dscp_to_priority, BTreeMap::from([(26, 3)]));
        for truncated_len in 0..payload.len() {
            let _ = parse_response(&build_response(RTM_GETDCB, &payload[..truncated_len]));
        }
    }

    #[test]
    fn netlink_error_is_returned() {
        let error_response = build_response(NLMSG_ERROR, &(-libc::EOPNOTSUPP).to_ne_bytes());
        assert_eq!(
            parse_response(&error_response).unwrap_err().raw_os_error(),
            Some(libc::EOPNOTSUPP)
        );
        assert!(parse_response(&[0; 7]).is_err());
    }

    /// The loopback device does not support DCB. If the request is well formed, the kernel
    /// therefore rejects it with `EOPNOTSUPP` or `EPERM`, and not with a parse error.
    #[test]
    fn kernel_can_parse_the_request() {
        let errno = read_dcb_settings("lo").unwrap_err().raw_os_error();
        assert!(
            [Some(libc::EOPNOTSUPP), Some(libc::EPERM)].contains(&errno),
            "{errno:?}"
        );
        assert_eq!(
            read_dcb_settings("nosuch0").unwrap_err().raw_os_error(),
            Some(libc::ENODEV)
        );
    }
}
