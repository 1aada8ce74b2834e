//! The shard index's entry types and their encodings.
//!
//! `generation_journal` defines generations and their order. The *gap* is the part of the log that
//! an index rebuild has not scanned yet ([`UnindexedRange`]).

use crate::store::fields::FieldReader;
use crate::store::segment::SegmentHeader;

const FORMAT_VERSION: u8 = 1;
/// Format version of checkpoints and segment summaries that include segment headers.
///
/// Older releases cannot decode this version, so they rebuild the index. That is intended. An older
/// release starts new generations without recording them in the generation journal (see
/// `generation_journal`). If it kept using the index, the checkpointed headers would silently
/// become stale.
const VERSION_WITH_HEADERS: u8 = 2;
/// Format version of checkpoints that include a gap. Older releases cannot decode this version
/// either, and rebuild the index. If they used the index, they would treat the unscanned segments
/// as having no live records.
const VERSION_WITH_GAP: u8 = 3;

/// The location of a shard's record on this disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexRow {
    pub segment_number: u32,
    /// Offset of the record in the segment.
    pub offset: u32,
    pub payload_bytes: u32,
    pub sequence: u64,
}

/// A position in a disk's log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::store) struct LogPosition {
    /// The order (consecutive number) of the segment generation that contains the position.
    pub(in crate::store) order: u64,
    /// Offset in that segment.
    pub(in crate::store) offset: u32,
    /// Sequence number of the next record.
    pub(in crate::store) next_sequence: u64,
}

/// The range of segment generations that an index rebuild has not scanned yet. The rebuild scans
/// them in order, so the first one may be partly indexed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) struct UnindexedRange {
    /// Order of the first unindexed generation.
    pub(in crate::store) first_order: u64,
    /// Order of the last unindexed generation.
    pub(in crate::store) last_order: u64,
    /// The offset at which the unindexed records end in the last generation. Records after it were
    /// written since the rebuild started, and are indexed.
    pub(in crate::store) end_offset: u32,
}

impl UnindexedRange {
    /// Returns whether the generation numbered `order` may have unindexed records.
    pub(in crate::store) fn contains(&self, order: u64) -> bool {
        (self.first_order..=self.last_order).contains(&order)
    }

    /// Returns the gap that remains once all generations up to and including `order` are scanned.
    pub(in crate::store) fn remaining_after(self, order: u64) -> Option<Self> {
        (order < self.last_order).then(|| Self {
            first_order: order + 1,
            ..self
        })
    }
}

/// Count and size of a segment's live records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct LiveStats {
    pub(in crate::store) generation_order: u64,
    pub(in crate::store) record_count: u64,
    pub(in crate::store) bytes: u64,
}

/// Records how much of the log a checkpoint covers. All records before `position` are indexed in
/// the on-disk database, except those in `gap`.
///
/// Despite its name, `format_id` is unrelated to segment generations. It is a random id that
/// identifies the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) struct CheckpointMarker {
    pub(in crate::store) format_id: u64,
    pub(in crate::store) position: LogPosition,
    /// The segment summaries include the header of every generation whose order is below this
    /// limit. `None` if the summaries include no headers, which is the case as long as the cluster
    /// can still be rolled back to an older release.
    pub(in crate::store) checkpointed_generation_limit: Option<u64>,
    /// The unindexed part of the log before `position`.
    pub(in crate::store) gap: Option<UnindexedRange>,
}

/// A checkpoint's summary of one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) struct SegmentSummary {
    pub(in crate::store) segment_number: u32,
    pub(in crate::store) live_stats: LiveStats,
    pub(in crate::store) header: Option<SegmentHeader>,
    pub(in crate::store) generations_referenced_by_tombstones: Vec<u64>,
}

/// The contents of a checkpoint other than its rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct CheckpointMeta {
    /// Summaries of the segments that changed since the previous checkpoint.
    pub(in crate::store) segment_summaries: Vec<SegmentSummary>,
    /// See the field of the same name in [`CheckpointMarker`].
    pub(in crate::store) checkpointed_generation_limit: Option<u64>,
    /// The unindexed part of the log before the checkpoint's position.
    pub(in crate::store) gap: Option<UnindexedRange>,
}

impl IndexRow {
    pub(in crate::store) fn to_bytes(self) -> Vec<u8> {
        let mut out = vec![FORMAT_VERSION];
        for number in [self.segment_number, self.offset, self.payload_bytes] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.sequence.to_le_bytes());
        out
    }

    pub(in crate::store) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut reader = reader_after_version_byte(bytes)?;
        Some(Self {
            segment_number: u32::from_le_bytes(reader.read_array()?),
            offset: u32::from_le_bytes(reader.read_array()?),
            payload_bytes: u32::from_le_bytes(reader.read_array()?),
            sequence: u64::from_le_bytes(reader.read_array()?),
        })
    }
}

fn reader_after_version_byte(bytes: &[u8]) -> Option<FieldReader<'_>> {
    let (version, body) = bytes.split_first()?;
    (*version == FORMAT_VERSION).then_some(FieldReader(body))
}

/// Length of a checkpoint marker written by an older release. Such a marker is stored only in the
/// database's `meta` keyspace. Newer markers are mirrored in the `rows` keyspace.
const LEGACY_MARKER_BYTES: usize = 29;

/// Returns whether this encoded checkpoint marker is of the newer kind, which is mirrored in the
/// `rows` keyspace.
pub(in crate::store) fn is_marker_mirrored(marker_bytes: &[u8]) -> bool {
    marker_bytes.len() > LEGACY_MARKER_BYTES
}

impl CheckpointMarker {
    pub(in crate::store) fn to_bytes(self) -> Vec<u8> {
        let Self {
            format_id,
            position,
            checkpointed_generation_limit,
            gap,
        } = self;
        let mut out = vec![match (gap, checkpointed_generation_limit) {
            (Some(_), _) => VERSION_WITH_GAP,
            (None, Some(_)) => VERSION_WITH_HEADERS,
            (None, None) => FORMAT_VERSION,
        }];
        out.extend_from_slice(&format_id.to_le_bytes());
        out.extend_from_slice(&position.order.to_le_bytes());
        out.extend_from_slice(&position.offset.to_le_bytes());
        out.extend_from_slice(&position.next_sequence.to_le_bytes());
        out.push(1);
        match gap {
            None => out.extend(
                checkpointed_generation_limit
                    .iter()
                    .flat_map(|order| order.to_le_bytes()),
            ),
            Some(UnindexedRange {
                first_order,
                last_order,
                end_offset,
            }) => {
                // 0 encodes `None`, since no generation has order 0.
                for order in [
                    checkpointed_generation_limit.unwrap_or(0),
                    first_order,
                    last_order,
                ] {
                    out.extend_from_slice(&order.to_le_bytes());
                }
                out.extend_from_slice(&end_offset.to_le_bytes());
            }
        }
        out
    }

    pub(in crate::store) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (version, body) = bytes.split_first()?;
        let mut reader = FieldReader(body);
        let format_id = u64::from_le_bytes(reader.read_array()?);
        let order = u64::from_le_bytes(reader.read_array()?);
        let offset = u32::from_le_bytes(reader.read_array()?);
        let position = LogPosition {
            order,
            offset,
            next_sequence: u64::from_le_bytes(reader.read_array()?),
        };
        let (checkpointed_generation_limit, gap) = match *version {
            FORMAT_VERSION => (None, None),
            VERSION_WITH_HEADERS => {
                reader.read_array::<1>()?;
                (Some(u64::from_le_bytes(reader.read_array()?)), None)
            }
            VERSION_WITH_GAP => {
                reader.read_array::<1>()?;
                let checkpointed_generation_limit =
                    Some(u64::from_le_bytes(reader.read_array()?)).filter(|order| *order > 0);
                let first_order = u64::from_le_bytes(reader.read_array()?);
                let last_order = u64::from_le_bytes(reader.read_array()?);
                (
                    checkpointed_generation_limit,
                    Some(UnindexedRange {
                        first_order,
                        last_order,
                        end_offset: u32::from_le_bytes(reader.read_array()?),
                    }),
                )
            }
            _ => return None,
        };
        Some(Self {
            format_id,
            position,
            checkpointed_generation_limit,
            gap,
        })
    }
}

impl SegmentSummary {
    pub(in crate::store) fn to_bytes(&self) -> Vec<u8> {
        let LiveStats {
            generation_order,
            record_count,
            bytes,
        } = self.live_stats;
        let mut out = match &self.header {
            Some(header) => [&[VERSION_WITH_HEADERS][..], &header.to_bytes()].concat(),
            None => [&[FORMAT_VERSION][..], &generation_order.to_le_bytes()].concat(),
        };
        for number in [record_count, bytes]
            .iter()
            .chain(&self.generations_referenced_by_tombstones)
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out
    }

    pub(in crate::store) fn from_bytes(segment_number: u32, bytes: &[u8]) -> Option<Self> {
        let (version, body) = bytes.split_first()?;
        let mut reader = FieldReader(body);
        let (generation_order, header) = match *version {
            FORMAT_VERSION => (u64::from_le_bytes(reader.read_array()?), None),
            VERSION_WITH_HEADERS => {
                let header = SegmentHeader::from_bytes(&reader.read_array::<64>()?)?;
                (header.order, Some(header))
            }
            _ => return None,
        };
        let mut next_u64 = || reader.read_array().map(u64::from_le_bytes);
        let live_stats = LiveStats {
            generation_order,
            record_count: next_u64()?,
            bytes: next_u64()?,
        };
        Some(Self {
            segment_number,
            live_stats,
            header,
            generations_referenced_by_tombstones: std::iter::from_fn(next_u64).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_round_trips_and_truncated_gap_is_rejected() {
        let position = LogPosition {
            order: 9,
            offset: 4096,
            next_sequence: 77,
        };
        let gap = UnindexedRange {
            first_order: 3,
            last_order: 8,
            end_offset: 12_288,
        };
        for (checkpointed_generation_limit, gap) in [
            (None, None),
            (Some(10), None),
            (None, Some(gap)),
            (Some(10), Some(gap)),
        ] {
            let marker = CheckpointMarker {
                format_id: 5,
                position,
                checkpointed_generation_limit,
                gap,
            };
            let bytes = marker.to_bytes();
            assert_eq!(CheckpointMarker::from_bytes(&bytes), Some(marker));
            if gap.is_some() {
                assert!((0..bytes.len()).all(|prefix_len| {
                    CheckpointMarker::from_bytes(&bytes[..prefix_len]).is_none()
                }));
            }
        }
    }

    #[test]
    fn gap_closes_after_last_generation() {
        let gap = UnindexedRange {
            first_order: 3,
            last_order: 5,
            end_offset: 4096,
        };
        assert!(!gap.contains(2) && gap.contains(3) && gap.contains(5) && !gap.contains(6));
        assert_eq!(
            gap.remaining_after(3),
            Some(UnindexedRange {
                first_order: 4,
                ..gap
            })
        );
        assert_eq!(gap.remaining_after(5), None);
    }
}
