//! The label by which a node's disk queues tell users apart.

pub const WEIGHT_MAX: u8 = 100;
const WEIGHT_BITS: u32 = 7;
/// Starts a labelled message. No format version has this value.
const LABEL_MARKER: u8 = 255;

/// Nine bits of a hash of the user, and the user's weight. The default flow has weight 1, and
/// leaves requests as they were before feature level 5.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Flow(u16);

impl Flow {
    pub fn new(user_hash: u64, weight: u8) -> Self {
        Self((user_hash as u16) << WEIGHT_BITS | u16::from(weight.clamp(1, WEIGHT_MAX)))
    }

    pub fn weight(self) -> u64 {
        u64::from(self.0 % (1 << WEIGHT_BITS)).max(1)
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
