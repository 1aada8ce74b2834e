//! Events that wait to be delivered: written by the change itself, so that none is lost, and in the order of changes.
//!
//! Each target has a backlog of its own, which is bounded: when nobody delivers them, its new events are dropped and counted, and those of other targets
//! are not.

use super::IndexTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Scan, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::index::{
    Backlog, Event, EventNotification, EventPage, IndexDone, IndexReply,
};
use tenfour_types::{Attributes, BucketId, Manifest, ObjectKey};

/// Events of a group that wait for one target at most.
const BACKLOG_MAX: u64 = 100_000;
/// Events that one command forgets.
const REMOVE_BATCH: usize = 4096;
/// Most events of one answer.
const PAGE_MAX: usize = 500;
/// Longest error that is kept, characters.
const ERROR_CHARS_MAX: usize = 500;

/// What waits for whom.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Outbox {
    /// The number of the next event.
    next: u64,
    backlogs: BTreeMap<String, Backlog>,
}

impl Outbox {
    fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(rows::get(table, Space::State, &keys::state(tag::OUTBOX))?.unwrap_or_default())
    }
    fn save(&self, group: &mut IndexTxn<'_>) -> Result<(), TableError> {
        rows::put(group.table, Space::State, keys::state(tag::OUTBOX), self)
    }
}

/// Notes what happened to a version.
pub(super) fn enqueue(
    group: &mut IndexTxn<'_>,
    notification: EventNotification,
    (bucket, key): (BucketId, &ObjectKey),
    attributes: &Attributes,
    manifest: &Manifest,
) -> Result<(), TableError> {
    let mut outbox = Outbox::load(group.table)?;
    let backlog = outbox.backlogs.entry(notification.target.clone()).or_default();
    if backlog.waiting >= BACKLOG_MAX {
        backlog.dropped += 1;
        return outbox.save(group);
    }
    backlog.waiting += 1;
    let event = Event {
        number: outbox.next,
        bucket,
        key: key.clone(),
        version: attributes.id,
        size: manifest.size,
        etag: (!attributes.is_marker).then_some(manifest.etag),
        notification,
    };
    outbox.next += 1;
    rows::put(
        group.table,
        Space::State,
        keys::event(&event.notification.target, Some(event.number)),
        &event,
    )?;
    outbox.save(group)
}

/// Forgets what was delivered to a target, or given up; what is left of many, the next call does.
pub(super) fn acknowledge(
    group: &mut IndexTxn<'_>,
    target: &str,
    below: u64,
    error: &str,
    dropped: &[u64],
) -> Result<IndexReply, TableError> {
    let mut outbox = Outbox::load(group.table)?;
    let Some(backlog) = outbox.backlogs.get_mut(target) else { return Ok(Ok(IndexDone::Done)) };
    let before = backlog.clone();
    let (start, end) = (keys::event(target, None), keys::event(target, Some(below)));
    let mut removed = Vec::new();
    rows::scan_prefix(group.table, Space::State, &start, &start, &mut |key, _| {
        if key >= &end[..] || removed.len() == REMOVE_BATCH {
            return Ok(Scan::Stop);
        }
        removed.push(key.to_vec());
        Ok(Scan::Continue)
    })?;
    // Counted once, however often the command comes.
    let dropped: BTreeSet<Vec<u8>> =
        dropped.iter().map(|number| keys::event(target, Some(*number))).collect();
    backlog.dropped += removed.iter().filter(|key| dropped.contains(*key)).count() as u64;
    backlog.waiting = backlog.waiting.saturating_sub(removed.len() as u64);
    backlog.delivered_below = backlog.delivered_below.max(below);
    // Whoever is late may fail with what another has delivered.
    let is_empty = backlog.waiting == 0;
    backlog.error = error.chars().take(if is_empty { 0 } else { ERROR_CHARS_MAX }).collect();
    let changed = *backlog != before;
    removed.iter().for_each(|key| group.table.remove(Space::State, key));
    if changed {
        outbox.save(group)?;
    }
    Ok(Ok(IndexDone::Done))
}

/// Forgets all that wait, but not how many there were: numbers go on.
pub(super) fn clear(table: &mut dyn TableMut) -> Result<(), TableError> {
    let mut removed = Vec::new();
    rows::scan_prefix(table, Space::State, &[tag::EVENT], &[tag::EVENT], &mut |key, _| {
        removed.push(key.to_vec());
        Ok(Scan::Continue)
    })?;
    removed.iter().for_each(|key| table.remove(Space::State, key));
    let Outbox { next, .. } = Outbox::load(table)?;
    if next > 0 {
        let outbox = Outbox { next, backlogs: BTreeMap::new() };
        rows::put(table, Space::State, keys::state(tag::OUTBOX), &outbox)?;
    }
    Ok(())
}

/// The oldest that wait for a target.
pub(super) fn page(table: &dyn Table, target: &str, limit: u32) -> Result<EventPage, TableError> {
    let backlogs = Outbox::load(table)?.backlogs;
    let (start, mut events) = (keys::event(target, None), Vec::new());
    rows::scan_prefix(table, Space::State, &start, &start, &mut |_, value| {
        if events.len() == (limit as usize).min(PAGE_MAX) {
            return Ok(Scan::Stop);
        }
        events.push(rows::decode(value)?);
        Ok(Scan::Continue)
    })?;
    Ok(EventPage { events, backlogs })
}
