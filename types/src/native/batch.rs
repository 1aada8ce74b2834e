//! Batch requests in the native RDMA protocol: [`Operation::GetMany`](super::Operation::GetMany)
//! and [`Operation::PutMany`](super::Operation::PutMany). Each item of a batch reads or writes one
//! object.
//!
//! The request states only the number of items. The client sends the items in further messages. The
//! gateway returns one result per item, in the same order, and then sends its final reply.

pub use super::request::{ReadItem, WriteItem};
pub use super::response::ItemResult;

use super::FRAME_BODY_BYTES_MAX;
use serde::Serialize;

/// Maximum number of items in a batch.
pub const BATCH_ITEMS_MAX: usize = 1024;
/// Maximum number of messages that carry the items of one request.
pub const ITEM_MESSAGES_MAX: usize = 128;
/// Maximum encoded size of the items or results in one message, bytes.
pub const ITEM_BYTES_PER_MESSAGE_MAX: usize = FRAME_BODY_BYTES_MAX - 32;
/// Maximum total size of the objects of one `PutMany` request, bytes.
pub const PUT_MANY_BYTES_MAX: usize = 1 << 20;
/// The error code for a read whose data does not fit in the rest of the client's buffer.
pub const BUFFER_TOO_SMALL: &str = "BufferTooSmall";

/// Returns the message of a [`BUFFER_TOO_SMALL`] error.
pub fn buffer_too_small_message(needed_bytes: u64) -> String {
    format!(
        "This batch item needs {needed_bytes} bytes, more than is left in the buffer. Pass a \
         larger buffer, or request fewer items."
    )
}

/// Returns the encoded size of an item or result, in bytes.
pub fn encoded_bytes(item: &impl Serialize) -> usize {
    postcard::serialize_with_flavor(item, postcard::ser_flavors::Size::default())
        .unwrap_or(usize::MAX)
}

/// Splits items or results into groups that each fit in one message.
pub fn split_into_messages<T: Serialize>(items: impl IntoIterator<Item = T>) -> Vec<Vec<T>> {
    let mut messages = Vec::<Vec<T>>::new();
    let mut message_bytes = 0_usize;
    for item in items {
        let item_bytes = encoded_bytes(&item);
        message_bytes = message_bytes.saturating_add(item_bytes);
        match messages.last_mut() {
            Some(message) if message_bytes <= ITEM_BYTES_PER_MESSAGE_MAX => message.push(item),
            _ => {
                messages.push(vec![item]);
                message_bytes = item_bytes;
            }
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wire as _;
    use crate::limits::KEY_BYTES_MAX;
    use crate::native::{Range, ToGateway};

    #[test]
    fn largest_batch_fits_in_the_allowed_messages() {
        let item = ReadItem {
            key: "k".repeat(KEY_BYTES_MAX),
            range: Range::From(u64::MAX - 1, Some(u64::MAX)),
        };
        let messages = split_into_messages(vec![item; BATCH_ITEMS_MAX]);
        assert!(messages.len() <= ITEM_MESSAGES_MAX);
        assert_eq!(messages.concat().len(), BATCH_ITEMS_MAX);
        for items in messages {
            let message = ToGateway::ReadItems {
                request_id: u32::MAX,
                items,
            };
            assert!(message.to_bytes().len() <= FRAME_BODY_BYTES_MAX);
        }
    }
}
