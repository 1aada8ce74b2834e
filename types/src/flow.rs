//! The label by which a node's disk queues tell users apart.

pub const WEIGHT_MAX: u8 = 100;
const WEIGHT_BITS: u32 = 7;
/// Starts a labelled message. No format version has this value.
const LABEL_MARKER: u8 = 255;

/// How much of a disk's *reserve* a write may use. The reserve is the free space that is kept from
/// clients, for the work that frees space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum ReserveAccess {
    #[default]
    None,
    /// For metadata backups and merging. They may free less than they write, so they must leave
    /// some of the reserve.
    Half,
    /// For writes that are known to free more than they take.
    All,
}

/// Nine bits of a hash of the user, and the user's weight. The default flow has weight 1, and
/// leaves requests as they were before feature level 5.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Flow(u16);

impl Flow {
    /// The flows that may use the reserve have weight fields above `WEIGHT_MAX`, and weight 1.
    const HALF_RESERVE: Self = Self(126);
    const WHOLE_RESERVE: Self = Self(127);

    /// Returns the flow of background writes. Any access requires
    /// [`SPACE_RECOVERY_LEVEL`](crate::level::SPACE_RECOVERY_LEVEL).
    pub fn with_reserve_access(access: ReserveAccess) -> Self {
        match access {
            ReserveAccess::None => Self::default(),
            ReserveAccess::Half => Self::HALF_RESERVE,
            ReserveAccess::All => Self::WHOLE_RESERVE,
        }
    }

    pub fn reserve_access(self) -> ReserveAccess {
        match self {
            Self::HALF_RESERVE => ReserveAccess::Half,
            Self::WHOLE_RESERVE => ReserveAccess::All,
            _ => ReserveAccess::None,
        }
    }

    pub fn new(user_hash: u64, weight: u8) -> Self {
        Self((user_hash as u16) << WEIGHT_BITS | u16::from(weight.clamp(1, WEIGHT_MAX)))
    }

    pub fn weight(self) -> u64 {
        match self.reserve_access() {
            ReserveAccess::None => u64::from(self.0 % (1 << WEIGHT_BITS)).max(1),
            ReserveAccess::Half | ReserveAccess::All => 1,
        }
    }

    /// Labels an encoded message to a node.
    pub fn label_message(self, message: Vec<u8>) -> Vec<u8> {
        if self == Self::default() {
            return message;
        }
        [&[LABEL_MARKER][..], &self.0.to_le_bytes(), &message].concat()
    }

    pub fn split_message(bytes: &[u8]) -> (Self, &[u8]) {
        match bytes {
            [LABEL_MARKER, low, high, message @ ..] => {
                (Self(u16::from_le_bytes([*low, *high])), message)
            }
            message => (Self::default(), message),
        }
    }

    /// Returns the immediate value of a WRITE to a staging slot.
    pub fn label_slot(self, slot_index: u16) -> u32 {
        u32::from(self.0) << 16 | u32::from(slot_index)
    }

    pub fn split_slot(immediate_value: u32) -> (Self, u16) {
        (Self((immediate_value >> 16) as u16), immediate_value as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_user_has_access_to_the_reserve() {
        for weight in 0..=u8::MAX {
            assert_eq!(Flow::new(0, weight).reserve_access(), ReserveAccess::None);
        }
        for access in [ReserveAccess::None, ReserveAccess::Half, ReserveAccess::All] {
            let (flow, _) = Flow::split_slot(Flow::with_reserve_access(access).label_slot(7));
            assert_eq!((flow.reserve_access(), flow.weight()), (access, 1));
        }
    }

    #[test]
    fn labels_round_trip_and_default_flow_adds_none() {
        assert_eq!(Flow::default().label_message(vec![1, 2]), [1, 2]);
        assert_eq!(Flow::default().label_slot(7), 7);
        for (flow, weight) in [(Flow::default(), 1), (Flow::new(u64::MAX, 100), 100)] {
            let message = flow.label_message(vec![1, 2, 3]);
            assert_eq!(Flow::split_message(&message), (flow, &[1, 2, 3][..]));
            assert_eq!(Flow::split_slot(flow.label_slot(7)), (flow, 7));
            assert_eq!(flow.weight(), weight);
        }
    }
}
