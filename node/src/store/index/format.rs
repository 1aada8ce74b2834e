//! What the index says of copies and segments, and how it becomes bytes.

use crate::store::fields::Fields;
use crate::store::segment::SegmentHeader;

const VERSION: u8 = 1;
/// Of checkpoints and notes that say what the headers of the segments say. A version that does not know it takes the index for another
/// target's, and rebuilds it: it would begin lives of segments of which the checkpoint does not tell.
const VERSION_WITH_HEADERS: u8 = 2;
/// Of checkpoints that say what the index lacks. Earlier versions take it for damaged too: they would take segments for dead that are not read yet.
const VERSION_WITH_GAP: u8 = 3;

/// Where a copy lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexRow {
    /// The number of its segment.
    pub segment: u32,
    /// Where its record begins.
    pub offset: u32,
    /// Length of its payload.
    pub payload_bytes: u32,
    /// Its sequence.
    pub sequence: u64,
}

/// Up to where the segments are in fjall.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::store) struct Position {
    /// The order of the segment's life.
    pub(in crate::store) order: u64,
    /// The offset in it.
    pub(in crate::store) offset: u32,
    /// The sequence of the next record.
    pub(in crate::store) next_sequence: u64,
}

/// What the index lacks of the log, while it is rebuilt: lives of segments that are read one after the other. It may have a part of the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) struct Gap {
    /// The order of the first.
    pub(in crate::store) from: u64,
    /// The order of the last.
    pub(in crate::store) to: u64,
    /// Up to where the last is lacking: what follows was written since.
    pub(in crate::store) end: u32,
}

impl Gap {
    /// Whether something of the life of this order may be lacking.
    pub(in crate::store) fn contains(&self, order: u64) -> bool {
        (self.from..=self.to).contains(&order)
    }

    /// What is left when this life, and all before it, are read.
    pub(in crate::store) fn after(self, order: u64) -> Option<Self> {
        (order < self.to).then(|| Self { from: order + 1, ..self })
    }
}

/// What lives in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct LiveStats {
    pub(in crate::store) order: u64,
    pub(in crate::store) records: u64,
    pub(in crate::store) bytes: u64,
}

/// Up to where the segments are in fjall, and whose they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) struct Checkpoint {
    pub(in crate::store) target_generation: u64,
    pub(in crate::store) position: Position,
    /// The notes have the headers of all lives with a lower order. `None` as long as an earlier version may open the target.
    pub(in crate::store) generations_below: Option<u64>,
    /// What the index lacks of what lies before the position.
    pub(in crate::store) gap: Option<Gap>,
}

/// What a checkpoint notes about a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) struct SegmentSummary {
    pub(in crate::store) segment: u32,
    pub(in crate::store) live: LiveStats,
    pub(in crate::store) header: Option<SegmentHeader>,
    pub(in crate::store) tombstoned_generations: Vec<u64>,
}

/// What a checkpoint says beside the rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct CheckpointMeta {
    /// Of the segments that have changed since the checkpoint before.
    pub(in crate::store) segments: Vec<SegmentSummary>,
    /// As in [`Checkpoint`].
    pub(in crate::store) generations_below: Option<u64>,
    /// As in [`Checkpoint`].
    pub(in crate::store) gap: Option<Gap>,
}

impl IndexRow {
    pub(in crate::store) fn to_bytes(self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for number in [self.segment, self.offset, self.payload_bytes] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.sequence.to_le_bytes());
        out
    }

    pub(in crate::store) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut fields = versioned(bytes)?;
        Some(Self {
            segment: u32::from_le_bytes(fields.take()?),
            offset: u32::from_le_bytes(fields.take()?),
            payload_bytes: u32::from_le_bytes(fields.take()?),
            sequence: u64::from_le_bytes(fields.take()?),
        })
    }
}

fn versioned(bytes: &[u8]) -> Option<Fields<'_>> {
    let (version, body) = bytes.split_first()?;
    (*version == VERSION).then_some(Fields(body))
}

/// Length of a checkpoint that stands in one keyspace only, as earlier versions write it.
const LEGACY_CHECKPOINT_BYTES: usize = 29;

/// Whether the checkpoint stands beside the rows too.
pub(in crate::store) fn is_mirrored(checkpoint: &[u8]) -> bool {
    checkpoint.len() > LEGACY_CHECKPOINT_BYTES
}

impl Checkpoint {
    pub(in crate::store) fn to_bytes(self) -> Vec<u8> {
        let Self { target_generation, position, generations_below, gap } = self;
        let mut out = vec![match (gap, generations_below) {
            (Some(_), _) => VERSION_WITH_GAP,
            (None, Some(_)) => VERSION_WITH_HEADERS,
            (None, None) => VERSION,
        }];
        out.extend_from_slice(&target_generation.to_le_bytes());
        out.extend_from_slice(&position.order.to_le_bytes());
        out.extend_from_slice(&position.offset.to_le_bytes());
        out.extend_from_slice(&position.next_sequence.to_le_bytes());
        out.push(1);
        match gap {
            None => out.extend(generations_below.iter().flat_map(|order| order.to_le_bytes())),
            Some(Gap { from, to, end }) => {
                // No life has the order 0.
                for order in [generations_below.unwrap_or(0), from, to] {
                    out.extend_from_slice(&order.to_le_bytes());
                }
                out.extend_from_slice(&end.to_le_bytes());
            }
        }
        out
    }

    pub(in crate::store) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (version, body) = bytes.split_first()?;
        let mut fields = Fields(body);
        let target_generation = u64::from_le_bytes(fields.take()?);
        let order = u64::from_le_bytes(fields.take()?);
        let offset = u32::from_le_bytes(fields.take()?);
        let position = Position { order, offset, next_sequence: u64::from_le_bytes(fields.take()?) };
        let (generations_below, gap) = match *version {
            VERSION => (None, None),
            VERSION_WITH_HEADERS => {
                fields.take::<1>()?;
                (Some(u64::from_le_bytes(fields.take()?)), None)
            }
            VERSION_WITH_GAP => {
                fields.take::<1>()?;
                let generations_below = Some(u64::from_le_bytes(fields.take()?)).filter(|order| *order > 0);
                let (from, to) = (u64::from_le_bytes(fields.take()?), u64::from_le_bytes(fields.take()?));
                (generations_below, Some(Gap { from, to, end: u32::from_le_bytes(fields.take()?) }))
            }
            _ => return None,
        };
        Some(Self { target_generation, position, generations_below, gap })
    }
}

impl SegmentSummary {
    pub(in crate::store) fn to_bytes(&self) -> Vec<u8> {
        let LiveStats { order, records, bytes } = self.live;
        let mut out = match &self.header {
            Some(header) => [&[VERSION_WITH_HEADERS][..], &header.to_bytes()].concat(),
            None => [&[VERSION][..], &order.to_le_bytes()].concat(),
        };
        for number in [records, bytes].iter().chain(&self.tombstoned_generations) {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out
    }

    pub(in crate::store) fn from_bytes(segment: u32, bytes: &[u8]) -> Option<Self> {
        let (version, body) = bytes.split_first()?;
        let mut fields = Fields(body);
        let (order, header) = match *version {
            VERSION => (u64::from_le_bytes(fields.take()?), None),
            VERSION_WITH_HEADERS => {
                let header = SegmentHeader::from_bytes(&fields.take::<64>()?)?;
                (header.order, Some(header))
            }
            _ => return None,
        };
        let mut number = || fields.take().map(u64::from_le_bytes);
        let live = LiveStats { order, records: number()?, bytes: number()? };
        Some(Self { segment, live, header, tombstoned_generations: std::iter::from_fn(number).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_round_trips_gap_and_truncation_is_rejected() {
        let position = Position { order: 9, offset: 4096, next_sequence: 77 };
        let gap = Gap { from: 3, to: 8, end: 12_288 };
        for (generations_below, gap) in
            [(None, None), (Some(10), None), (None, Some(gap)), (Some(10), Some(gap))]
        {
            let checkpoint = Checkpoint { target_generation: 5, position, generations_below, gap };
            let bytes = checkpoint.to_bytes();
            assert_eq!(Checkpoint::from_bytes(&bytes), Some(checkpoint));
            if gap.is_some() {
                assert!((0..bytes.len()).all(|part| Checkpoint::from_bytes(&bytes[..part]).is_none()));
            }
        }
    }

    #[test]
    fn a_gap_ends_with_its_last_segment() {
        let gap = Gap { from: 3, to: 5, end: 4096 };
        assert!(!gap.contains(2) && gap.contains(3) && gap.contains(5) && !gap.contains(6));
        assert_eq!(gap.after(3), Some(Gap { from: 4, ..gap }));
        assert_eq!(gap.after(5), None);
    }
}
