//! What the clients of one log observed, and its comparison with the log's final content.

use crate::load::value::{OBJECT_BYTES_MIN, Value};
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;

/// The result of an append, after all its retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOutcome {
    Acknowledged,
    Rejected,
    /// A retry without a writer id was rejected, possibly because the first attempt had succeeded.
    Unknown,
}

#[derive(Clone, Debug)]
pub struct Append {
    pub record: Value,
    pub offset: u64,
    pub outcome: AppendOutcome,
    pub end_us: u64,
}

/// A read from `offset` to the log's end. A HEAD counts as a read of no records at the end.
#[derive(Clone, Debug)]
pub struct Read {
    pub offset: u64,
    pub records: Vec<Value>,
    pub start_us: u64,
    pub end_us: u64,
}

impl Read {
    pub fn end_offset(&self) -> u64 {
        self.offset + total_bytes(&self.records)
    }
}

#[derive(Clone, Default, Debug)]
pub struct LogHistory {
    pub appends: Vec<Append>,
    pub reads: Vec<Read>,
}

impl LogHistory {
    /// Returns the first observation that contradicts `final_log`.
    pub fn check(&self, final_log: &[Value]) -> Result<()> {
        let mut offsets = BTreeMap::new();
        let mut size = 0;
        for record in final_log {
            if let Some(first_offset) = offsets.insert(*record, size) {
                bail!("duplicated record: {record:?} is at offsets {first_offset} and {size}");
            }
            size += record.object_bytes();
        }
        let boundaries: Vec<u64> = offsets.values().copied().chain([size]).collect();
        for read in &self.reads {
            let mut offset = read.offset;
            ensure!(
                boundaries.contains(&offset),
                "wrong size: no record ends at the offset of {read:?}"
            );
            for record in &read.records {
                ensure!(
                    offsets.get(record) == Some(&offset),
                    "diverging read: {record:?} was read at offset {offset} at {} µs, but is not there at the end",
                    read.end_us
                );
                offset += record.object_bytes();
            }
        }
        for append in &self.appends {
            match (append.outcome, offsets.remove(&append.record)) {
                (AppendOutcome::Acknowledged, None) => bail!("lost record: {append:?}"),
                (AppendOutcome::Rejected, Some(_)) => bail!("rejected record stored: {append:?}"),
                (_, Some(offset)) => ensure!(
                    offset == append.offset,
                    "misplaced record: {append:?} is at offset {offset}"
                ),
                (_, None) => ensure!(
                    append.offset < size,
                    "wrong rejection: no other record took the offset of {append:?}"
                ),
            }
        }
        ensure!(offsets.is_empty(), "records never sent: {offsets:?}");
        for read in &self.reads {
            let known_size = self.size_known_before(read.start_us);
            ensure!(
                read.end_offset() >= known_size,
                "stale read: it started at {} µs and ended at offset {}, but the log already had {known_size} bytes",
                read.start_us,
                read.end_offset()
            );
        }
        Ok(())
    }

    /// Returns the largest size that was acknowledged or read before `time_us`.
    fn size_known_before(&self, time_us: u64) -> u64 {
        let acknowledged_sizes = self
            .appends
            .iter()
            .filter(|append| append.outcome == AppendOutcome::Acknowledged)
            .filter(|append| append.end_us < time_us)
            .map(|append| append.offset + append.record.object_bytes());
        let earlier_reads = self.reads.iter().filter(|read| read.end_us < time_us);
        let sizes = acknowledged_sizes.chain(earlier_reads.map(Read::end_offset));
        sizes.max().unwrap_or(0)
    }
}

pub fn total_bytes(records: &[Value]) -> u64 {
    records.iter().map(|record| record.object_bytes()).sum()
}

/// Splits the bytes that were read at `offset` into records, and verifies each record's content.
pub fn parse_records(mut data: &[u8], mut offset: u64) -> Result<Vec<Value>> {
    let mut records = Vec::new();
    while !data.is_empty() {
        let record = parse_record(data)
            .with_context(|| format!("corrupt or partial record: at offset {offset}"))?;
        data = &data[record.object_bytes() as usize..];
        offset += record.object_bytes();
        records.push(record);
    }
    Ok(records)
}

fn parse_record(data: &[u8]) -> Option<Value> {
    let record = Value(u64::from_le_bytes(*data.first_chunk()?));
    let content = data.get(..record.object_bytes() as usize)?;
    (record.object_bytes() >= OBJECT_BYTES_MIN && record.pattern().matches(0, content))
        .then_some(record)
}
