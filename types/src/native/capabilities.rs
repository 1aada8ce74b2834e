//! What a gateway supports. A client asks for the list in its [greeting](super::Greeting).

use serde::{Deserialize, Serialize};

/// A set of optional features. A client ignores those that it does not know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Capabilities(u64);

impl Capabilities {
    /// `GetMany` and `PutMany`.
    pub const BATCHES: Self = Self(1);
    /// [`RequestWithOptions`](super::ToGateway::RequestWithOptions), with the fast ETag.
    pub const FAST_ETAG: Self = Self(1 << 1);
    /// A PUT's digest may follow its body, in [`Digest`](super::ToGateway::Digest).
    pub const DIGEST_LAST: Self = Self(1 << 2);
    /// The [append headers](crate::append) in a `Put`, and the option `wait_ms`.
    pub const APPENDS: Self = Self(1 << 3);
    /// `HeadMany`.
    pub const HEAD_MANY: Self = Self(1 << 4);
    /// [`Targeted`](super::ToGateway::Targeted), in place of the [suffixes](super::suffixes).
    pub const TARGETS: Self = Self(1 << 5);
    /// Everything that this build's gateway supports.
    pub const ALL: Self = Self(
        Self::BATCHES.0
            | Self::FAST_ETAG.0
            | Self::DIGEST_LAST.0
            | Self::APPENDS.0
            | Self::HEAD_MANY.0
            | Self::TARGETS.0,
    );

    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}
