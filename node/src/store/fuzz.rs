//! Fuzz targets for the decoders of on-disk data, and of the shard records that peers write into
//! this node's memory. The unit tests run them on the inputs in `fuzz/corpus`.
//!
//! Each function accepts any input, and panics if an invariant is violated. It returns whether the
//! input could be decoded.
//!
//! A checksum would reject nearly all inputs, so each input is also tried with corrected checksums.
//! That case is realistic: a bug in tenfour can write bad data with a valid checksum.

use super::index::{CheckpointMarker, IndexRow, SegmentSummary};
use super::record::{
    TOMBSTONES_PER_RECORD_MAX, VerifiedRecord, decode_tombstones, encode_tombstones,
};
use super::scan::{RecordContent, ScannedRecord, SegmentScanner};
use super::segment::{FIRST_RECORD_OFFSET, SegmentHeader, parse_segment_number, segment_file_name};
use super::superblock::Superblock;
use crate::disk::{BLOCK_BYTES, Disk, FaultyDisk};
use std::path::Path;
use tenfour_erasure::crc64;
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::record::{
    BLOCK_TABLE_OFFSET, STAMP_BYTES, ShardHeader, payload_offset_bytes, shard_digest,
};

/// The generation id of the segment that `scan` builds. A segment file gets a new generation id
/// each time it is reused. The scanner accepts a record only if the record's prefix (its *stamp*)
/// holds this id.
const SEGMENT_GENERATION_ID: u64 = 0x1122_3344_5566_7788;
/// Number of input bytes that go into each block of a scanned segment. The rest of each block is
/// zero, so that a short input covers many blocks.
const INPUT_BYTES_PER_BLOCK: usize = 192;
const SEGMENT_BLOCKS_MAX: usize = 64;

/// Fuzzes the decoder for one copy of the superblock. Tries the input both unchanged and with a
/// corrected checksum.
pub fn superblock(bytes: &[u8]) -> bool {
    let round_trips = |bytes: &[u8]| {
        Superblock::from_bytes(bytes)
            .ok()
            .flatten()
            .is_some_and(|decoded| {
                assert_eq!(
                    Superblock::from_bytes(&decoded.to_bytes()).ok().flatten(),
                    Some(decoded)
                );
                true
            })
    };
    round_trips(&with_valid_block_crcs(bytes, &[0])) | round_trips(bytes)
}

/// Fuzzes the decoder for one copy of a segment header, and the parser of segment file names.
pub fn segment(bytes: &[u8]) -> bool {
    let round_trips = |bytes: &[u8]| {
        SegmentHeader::from_bytes(bytes).is_some_and(|decoded| {
            assert_eq!(
                SegmentHeader::from_bytes(&decoded.to_bytes()),
                Some(decoded)
            );
            true
        })
    };
    let segment_number = std::str::from_utf8(bytes)
        .ok()
        .and_then(parse_segment_number);
    assert!(
        segment_number.is_none_or(|number| segment_file_name(number).as_bytes() == bytes),
        "a segment must have exactly one file name"
    );
    round_trips(&with_valid_block_crcs(bytes, &[0])) | round_trips(bytes) | segment_number.is_some()
}

/// Fuzzes the decoders of the shard index's entries: rows, checkpoint markers and segment
/// summaries.
pub fn index(bytes: &[u8]) -> bool {
    let row = IndexRow::from_bytes(bytes);
    assert!(row.is_none_or(|row| IndexRow::from_bytes(&row.to_bytes()) == Some(row)));
    let checkpoint_marker = CheckpointMarker::from_bytes(bytes);
    assert!(
        checkpoint_marker.is_none_or(
            |decoded| CheckpointMarker::from_bytes(&decoded.to_bytes()) == Some(decoded)
        )
    );
    let summary = SegmentSummary::from_bytes(5, bytes);
    assert!(summary.as_ref().is_none_or(|summary| {
        SegmentSummary::from_bytes(5, &summary.to_bytes()).as_ref() == Some(summary)
    }));
    row.is_some() | checkpoint_marker.is_some() | summary.is_some()
}

/// Fuzzes record verification, which is the first thing that a node does with a record from a peer.
pub fn record(bytes: &[u8]) -> bool {
    let try_verify = |bytes: &[u8]| {
        let parsed_header = ShardHeader::read(bytes, crc64).ok();
        if let Some(header) = parsed_header {
            assert_header_round_trips(&header, bytes);
        }
        match VerifiedRecord::verify(bytes.to_vec(), bytes.len()) {
            Ok(record) => {
                assert_eq!(Some(*record.header()), parsed_header);
                let record_bytes = record.header().record_bytes();
                let stamp_end = STAMP_BYTES;
                let bytes = record.into_memory();
                assert!(
                    VerifiedRecord::verify(bytes.clone(), record_bytes).is_ok(),
                    "a verified record must verify again"
                );
                bytes.len() > stamp_end
            }
            Err((returned_buffer, _)) => {
                assert_eq!(
                    returned_buffer, bytes,
                    "a rejected record must not be modified"
                );
                false
            }
        }
    };
    try_verify(&with_valid_checksums(bytes, DigestSource::Payload)) | try_verify(bytes)
}

fn assert_header_round_trips(header: &ShardHeader, bytes: &[u8]) {
    let Ok(block_crcs) = header.read_block_crcs(bytes) else {
        return;
    };
    let mut reencoded_header = vec![0; payload_offset_bytes(header.payload_bytes as usize)];
    assert!(header.write(&block_crcs, crc64, &mut reencoded_header));
    assert_eq!(
        ShardHeader::read(&reencoded_header, crc64).as_ref(),
        Ok(header)
    );
    assert_eq!(header.read_block_crcs(&reencoded_header), Ok(block_crcs));
}

/// Fuzzes the segment scanner. The input supplies the first bytes of each block. The segment is
/// scanned both unchanged and with corrected checksums.
pub fn scan(bytes: &[u8]) -> bool {
    let build_segment_contents = |digest_source: Option<DigestSource>| {
        let mut segment_contents = vec![0; FIRST_RECORD_OFFSET as usize];
        for block_input in bytes.chunks(INPUT_BYTES_PER_BLOCK).take(SEGMENT_BLOCKS_MAX) {
            let mut block = block_input.to_vec();
            block.resize(BLOCK_BYTES, 0);
            segment_contents.extend(digest_source.map_or(block.clone(), |digest_source| {
                with_valid_checksums(&block, digest_source)
            }));
        }
        segment_contents
    };
    let record_counts = [
        None,
        Some(DigestSource::ChecksumTable),
        Some(DigestSource::Payload),
    ]
    .map(|digest_source| {
        let segment_contents = build_segment_contents(digest_source);
        let records = scan_and_check(&segment_contents, true);
        // Without payload verification, the scanner reports no record as torn.
        assert!(
            scan_and_check(&segment_contents, false)
                .iter()
                .all(|record| !matches!(record.content, RecordContent::Torn(_)))
        );
        records.len()
    });
    record_counts != [0; 3]
}

/// Scans a segment with these contents, checks the scanner's invariants, and returns the records.
fn scan_and_check(segment_contents: &[u8], verify_payloads: bool) -> Vec<ScannedRecord> {
    let disk = FaultyDisk::new(Path::new("/nowhere"));
    let Ok(file) = disk.create("segment") else {
        return Vec::new();
    };
    disk.corrupt_file("segment", |bytes| bytes.extend_from_slice(segment_contents));
    let segment_bytes = segment_contents.len() as u32 - 1;
    let file_bytes = segment_contents.len() as u64;
    let header = SegmentHeader {
        generation_id: SEGMENT_GENERATION_ID,
        order: 1,
        min_sequence: 3,
        format_id: 9,
        segment_bytes,
        number: 5,
    };
    let Ok(mut engine) = disk.new_engine() else {
        return Vec::new();
    };
    let mut scanner =
        SegmentScanner::new(&mut engine, &file, file_bytes, header, 0, verify_payloads);
    let mut records: Vec<ScannedRecord> = Vec::new();
    let mut previous_end = FIRST_RECORD_OFFSET;
    let mut previous_sequence = None;
    while let Some(scanned_record) = scanner.next_record() {
        assert!(
            scanned_record.offset >= previous_end
                && scanned_record.offset % BLOCK_BYTES as u32 == 0,
            "a scanned record overlaps the previous one or is not block-aligned"
        );
        let is_torn = matches!(scanned_record.content, RecordContent::Torn(_));
        previous_end = scanned_record.offset
            + if is_torn {
                BLOCK_BYTES as u32
            } else {
                scanned_record.record_bytes
            };
        assert!(
            previous_end <= segment_bytes,
            "a record extends beyond the segment"
        );
        assert!(
            scanned_record.sequence >= 3
                && previous_sequence
                    .is_none_or(|previous_sequence| scanned_record.sequence > previous_sequence)
        );
        previous_sequence = if is_torn {
            previous_sequence
        } else {
            Some(scanned_record.sequence)
        };
        assert_record_matches_contents(&scanned_record, segment_contents, verify_payloads);
        records.push(scanned_record);
    }
    records
}

fn assert_record_matches_contents(
    scanned_record: &ScannedRecord,
    segment_contents: &[u8],
    verify_payloads: bool,
) {
    let record_start = scanned_record.offset as usize;
    let record_data = segment_contents
        .get(record_start..record_start + scanned_record.record_bytes as usize)
        .unwrap_or_default();
    match &scanned_record.content {
        RecordContent::Tombstones(tombstones) => {
            assert!(tombstones.len() <= TOMBSTONES_PER_RECORD_MAX);
            assert_eq!(
                decode_tombstones(&encode_tombstones(tombstones)).as_ref(),
                Some(tombstones)
            );
        }
        RecordContent::Shard(shard_header) => {
            assert_eq!(shard_header.record_bytes(), record_data.len());
            let is_intact = VerifiedRecord::verify(record_data.to_vec(), record_data.len()).is_ok();
            assert!(
                is_intact || !verify_payloads,
                "a torn record was accepted as intact"
            );
        }
        RecordContent::Torn(_) => {
            assert!(VerifiedRecord::verify(record_data.to_vec(), record_data.len()).is_err());
        }
    }
}

/// Returns a copy of `bytes` in which the 64-byte blocks at the given offsets end with a valid
/// CRC-64.
fn with_valid_block_crcs(bytes: &[u8], block_offsets: &[usize]) -> Vec<u8> {
    let mut corrected_bytes = bytes.to_vec();
    for block_offset in block_offsets {
        let Some(block) = corrected_bytes.get_mut(*block_offset..block_offset + 64) else {
            continue;
        };
        let (body, crc) = block.split_at_mut(56);
        crc.copy_from_slice(&crc64(body).to_le_bytes());
    }
    corrected_bytes
}

/// The data from which `with_valid_checksums` recomputes a record's digest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DigestSource {
    ChecksumTable,
    Payload,
}

/// Returns a copy of a record with corrected checksums. Corrects the checksums of the stamp, the
/// header and any tombstones, and the shard digest. With [`DigestSource::Payload`], also recomputes
/// the table of block checksums.
fn with_valid_checksums(bytes: &[u8], digest_source: DigestSource) -> Vec<u8> {
    let mut record = with_valid_block_crcs(bytes, &[0, STAMP_BYTES]);
    if record.get(64..72) == Some(b"10-4gone") {
        let tombstone_count = record.get(74..76).map_or(0, |count_bytes| {
            usize::from(count_bytes[0]) | usize::from(count_bytes[1]) << 8
        });
        let crc = record
            .get(BLOCK_TABLE_OFFSET..BLOCK_TABLE_OFFSET + tombstone_count * 56)
            .map(crc64);
        if let (Some(crc), Some(dest)) = (crc, record.get_mut(88..96)) {
            dest.copy_from_slice(&crc.to_le_bytes());
        }
    } else if let Ok(header) = ShardHeader::read(&record, crc64) {
        let payload_bytes = header.payload_bytes as usize;
        let payload_offset = payload_offset_bytes(header.payload_bytes as usize);
        let payload = record
            .get(payload_offset..payload_offset + payload_bytes)
            .filter(|_| digest_source == DigestSource::Payload);
        let payload_checksums = payload.map(tenfour_erasure::block_sums);
        let checksum_bytes = payload_checksums
            .iter()
            .flat_map(|checksums| checksums.iter())
            .flat_map(|checksum| checksum.to_le_bytes());
        record
            .iter_mut()
            .skip(BLOCK_TABLE_OFFSET)
            .zip(checksum_bytes)
            .for_each(|(dest, byte)| *dest = byte);
        let block_count = payload_bytes.div_ceil(CRC_BLOCK_BYTES);
        let checksum_table = record
            .get(BLOCK_TABLE_OFFSET..BLOCK_TABLE_OFFSET + 8 * block_count)
            .unwrap_or_default();
        let table_checksums: Vec<u64> = checksum_table
            .as_chunks::<8>()
            .0
            .iter()
            .map(|checksum| u64::from_le_bytes(*checksum))
            .collect();
        let digest = shard_digest(
            header.stripe,
            header.index,
            header.payload_bytes,
            &table_checksums,
        );
        record
            .iter_mut()
            .skip(STAMP_BYTES + 40)
            .zip(digest.0)
            .for_each(|(dest, byte)| *dest = byte);
    }
    with_valid_block_crcs(&record, &[STAMP_BYTES])
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::super::index::{LiveStats, LogPosition, UnindexedRange};
    use super::super::record::{ShardKey, Tombstone};
    use super::replay::replay;
    use super::*;
    use tenfour_types::limits::SHARD_BYTES_MIN;
    use tenfour_types::record::RecordStamp;
    use tenfour_types::{
        ClusterId, Digest, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, ShardIndex, StripeId,
    };

    fn test_stripe_id() -> StripeId {
        StripeId {
            meta_group: MetaGroupId(3),
            lease: LeaseId(70_000),
            counter: 9,
        }
    }

    /// Builds a shard record of the minimum size, with a payload filled with `fill_byte`.
    fn shard_record(shard_index: usize, fill_byte: u8, sequence_number: u64) -> Vec<u8> {
        let payload = vec![fill_byte; SHARD_BYTES_MIN];
        let block_checksums = tenfour_erasure::block_sums(&payload);
        let shard_index = ShardIndex::new(shard_index).unwrap();
        let payload_bytes = SHARD_BYTES_MIN as u32;
        let digest = shard_digest(
            test_stripe_id(),
            shard_index,
            payload_bytes,
            &block_checksums,
        );
        let header = ShardHeader {
            stripe: test_stripe_id(),
            index: shard_index,
            payload_bytes,
            epoch: Epoch(8),
            disk: DiskId(7),
            digest,
        };
        let mut record = vec![0; payload_offset_bytes(SHARD_BYTES_MIN)];
        assert!(header.write(&block_checksums, crc64, &mut record));
        record.extend(payload);
        with_stamp(record, sequence_number)
    }

    fn with_stamp(mut record: Vec<u8>, sequence_number: u64) -> Vec<u8> {
        let stamp = RecordStamp {
            segment_generation: SEGMENT_GENERATION_ID,
            sequence_number,
            record_bytes: record.len() as u32,
            offset: 0,
        };
        assert!(stamp.write(crc64, &mut record));
        record
    }

    fn tombstone_record(tombstone_count: u64, sequence_number: u64) -> Vec<u8> {
        let shard_index = ShardIndex::new(13).unwrap();
        let key = ShardKey {
            stripe: test_stripe_id(),
            index: shard_index,
            digest: Digest([5; 16]),
        };
        let tombstones: Vec<_> = (0..tombstone_count)
            .map(|i| Tombstone {
                key,
                segment_generation_id: i,
                sequence: i,
            })
            .collect();
        with_stamp(encode_tombstones(&tombstones).to_vec(), sequence_number)
    }

    #[test]
    fn superblock_corpus_passes() {
        let superblock_for = |disk_id| Superblock {
            cluster_id: ClusterId([9; 16]),
            disk_id: DiskId(disk_id),
            node_id: NodeId(3),
            format_id: 0xfeed,
            segment_bytes: 64 << 20,
        };
        let seeds = [
            ("one", superblock_for(7).to_bytes().to_vec()),
            ("two", superblock_for(1 << 31).to_bytes().to_vec()),
        ];
        replay("node_superblock", superblock, &seeds);
    }

    fn test_segment_header() -> SegmentHeader {
        SegmentHeader {
            generation_id: SEGMENT_GENERATION_ID,
            order: 4,
            min_sequence: 1 << 20,
            format_id: 9,
            segment_bytes: 64 << 20,
            number: 5,
        }
    }

    #[test]
    fn segment_corpus_passes() {
        let seeds = [
            ("header", test_segment_header().to_bytes().to_vec()),
            ("name", segment_file_name(42).into_bytes()),
        ];
        replay("node_segment", segment, &seeds);
    }

    #[test]
    fn index_row_corpus_passes() {
        let row = IndexRow {
            segment_number: 5,
            offset: 8192,
            payload_bytes: 3904,
            sequence: 77,
        };
        let position = LogPosition {
            order: 4,
            offset: 8192,
            next_sequence: 78,
        };
        let encode_checkpoint_marker = |checkpointed_generation_limit, gap| {
            CheckpointMarker {
                format_id: 9,
                position,
                checkpointed_generation_limit,
                gap,
            }
            .to_bytes()
        };
        let live_stats = LiveStats {
            generation_order: 4,
            record_count: 5,
            bytes: 6,
        };
        let encode_summary = |header| {
            SegmentSummary {
                segment_number: 5,
                live_stats,
                header,
                generations_referenced_by_tombstones: vec![SEGMENT_GENERATION_ID, 3],
            }
            .to_bytes()
        };
        let seeds = [
            ("row", row.to_bytes()),
            ("position", encode_checkpoint_marker(None, None)),
            (
                "position-with-headers",
                encode_checkpoint_marker(Some(7), None),
            ),
            (
                "position-with-gap",
                encode_checkpoint_marker(
                    Some(7),
                    Some(UnindexedRange {
                        first_order: 1,
                        last_order: 3,
                        end_offset: 8192,
                    }),
                ),
            ),
            ("noted", encode_summary(None)),
            (
                "noted-with-header",
                encode_summary(Some(test_segment_header())),
            ),
        ];
        replay("node_index", index, &seeds);
    }

    #[test]
    fn only_intact_records_verify() {
        let seeds = [
            ("first", shard_record(0, 0, 3)),
            ("last", shard_record(13, 7, u64::MAX)),
        ];
        replay("node_record", record, &seeds);
        assert!(
            !record(&tombstone_record(2, 3)),
            "a tombstone must not verify as a shard"
        );
    }

    #[test]
    fn segments_are_scanned_without_overlap() {
        let to_fuzz_input = |blocks: &[Vec<u8>]| -> Vec<u8> {
            blocks
                .iter()
                .flat_map(|block| block.get(..INPUT_BYTES_PER_BLOCK).unwrap())
                .copied()
                .collect()
        };
        // End each input with an extra record. The input's last block lies beyond the segment's
        // end, so it is not scanned.
        let empty_block = vec![0; BLOCK_BYTES];
        let last_record = shard_record(1, 0, 90);
        let two_shards = [
            shard_record(0, 0, 3),
            shard_record(13, 0, 4),
            last_record.clone(),
        ];
        let mixed_records = [
            shard_record(0, 0, 3),
            empty_block,
            tombstone_record(1, 5),
            shard_record(2, 9, 6),
            shard_record(3, 0, 5),
            shard_record(4, 0, 7),
            last_record,
        ];
        let seeds = [
            ("two", to_fuzz_input(&two_shards)),
            ("mixed", to_fuzz_input(&mixed_records)),
            (
                "tombstones",
                to_fuzz_input(&[tombstone_record(0, 9), two_shards[0].clone()]),
            ),
        ];
        replay("node_scan", scan, &seeds);
    }
}
