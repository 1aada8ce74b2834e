//! Outbox of event notifications. An event is written atomically with the change that causes it. A
//! crash therefore cannot lose an event, and events are in commit order.
//!
//! A notification target is a destination for events. Each target has its own bounded backlog. If a
//! backlog fills up, new events for its target are dropped and counted. Other targets are
//! unaffected.

use super::ObjectGroupTxn;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::index::{
    Event, EventBacklog, EventNotification, EventPage, IndexReply, IndexSuccess,
};
use tenfour_types::{Attributes, BucketId, Manifest, ObjectKey, invariant};

/// Maximum number of pending events per notification target in one metadata group.
const BACKLOG_EVENTS_MAX: u64 = 100_000;
/// Maximum number of events that one command removes.
const EVENTS_REMOVED_PER_COMMAND_MAX: usize = 4096;
/// Maximum number of events per response.
const PAGE_EVENTS_MAX: usize = 500;
/// Maximum length of the delivery error message stored for a target, in characters.
const DELIVERY_ERROR_CHARS_MAX: usize = 500;

/// The event counter, and the backlog of each notification target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct EventOutbox {
    /// Sequence number to assign to the next event.
    next_event_number: u64,
    backlogs_by_target: BTreeMap<String, EventBacklog>,
}

impl EventOutbox {
    fn load(table: &dyn Table) -> Result<Self, TableError> {
        Ok(rows::get_singleton(table, tag::EVENT_OUTBOX)?.unwrap_or_default())
    }
    fn save(&self, txn: &mut ObjectGroupTxn<'_>) -> Result<(), TableError> {
        rows::put_singleton(txn.table, tag::EVENT_OUTBOX, self)
    }
}

/// Queues an event about an object version. If the target's backlog is full, counts the event as
/// dropped instead.
pub(super) fn enqueue_event(
    txn: &mut ObjectGroupTxn<'_>,
    notification: EventNotification,
    (bucket, key): (BucketId, &ObjectKey),
    attributes: &Attributes,
    manifest: &Manifest,
) -> Result<(), TableError> {
    let mut outbox = EventOutbox::load(txn.table)?;
    let backlog = outbox
        .backlogs_by_target
        .entry(notification.target_name.clone())
        .or_default();
    if backlog.pending_count >= BACKLOG_EVENTS_MAX {
        backlog.dropped_count += 1;
        return outbox.save(txn);
    }
    backlog.pending_count += 1;
    let event = Event {
        number: outbox.next_event_number,
        bucket,
        key: key.clone(),
        version: attributes.id,
        size: manifest.size,
        etag: (!attributes.is_marker).then_some(manifest.etag),
        notification,
    };
    outbox.next_event_number += 1;
    rows::put(
        txn.table,
        Space::State,
        keys::event(&event.notification.target_name, Some(event.number)),
        &event,
    )?;
    outbox.save(txn)
}

/// Removes a target's events with numbers below `end_event_number`. The gateway has delivered these
/// events, except for those in `dropped_event_numbers`, which it gave up on. Removes at most
/// `EVENTS_REMOVED_PER_COMMAND_MAX` events, and leaves the rest for the next command.
pub(super) fn remove_events(
    txn: &mut ObjectGroupTxn<'_>,
    notification_target: &str,
    end_event_number: u64,
    delivery_error: &str,
    dropped_event_numbers: &[u64],
) -> Result<IndexReply, TableError> {
    let mut outbox = EventOutbox::load(txn.table)?;
    let Some(backlog) = outbox.backlogs_by_target.get_mut(notification_target) else {
        return Ok(Ok(IndexSuccess::Done));
    };
    let old_backlog = backlog.clone();
    let start_key = keys::event(notification_target, None);
    let end_key = keys::event(notification_target, Some(end_event_number));
    let mut removed_keys = Vec::new();
    rows::scan_prefix(
        txn.table,
        Space::State,
        &start_key,
        &start_key,
        &mut |key, _| {
            if key >= &end_key[..] || removed_keys.len() == EVENTS_REMOVED_PER_COMMAND_MAX {
                return Ok(ScanControl::Stop);
            }
            removed_keys.push(key.to_vec());
            Ok(ScanControl::Continue)
        },
    )?;
    // Count a dropped event only if this command removes it, so that a repeated command does not
    // count it twice.
    let dropped_keys: BTreeSet<Vec<u8>> = dropped_event_numbers
        .iter()
        .map(|number| keys::event(notification_target, Some(*number)))
        .collect();
    backlog.dropped_count += removed_keys
        .iter()
        .filter(|key| dropped_keys.contains(*key))
        .count() as u64;
    invariant!(
        removed_keys.len() as u64 <= backlog.pending_count,
        "a target's backlog must count each of its stored events"
    );
    backlog.pending_count = backlog
        .pending_count
        .saturating_sub(removed_keys.len() as u64);
    backlog.delivered_below = backlog.delivered_below.max(end_event_number);
    // Clear the delivery error if the backlog is empty. A slow gateway may report a failure for
    // events that another gateway has already delivered.
    let is_backlog_empty = backlog.pending_count == 0;
    backlog.error = delivery_error
        .chars()
        .take(if is_backlog_empty {
            0
        } else {
            DELIVERY_ERROR_CHARS_MAX
        })
        .collect();
    let has_changed = *backlog != old_backlog;
    removed_keys
        .iter()
        .for_each(|key| txn.table.remove(Space::State, key));
    if has_changed {
        outbox.save(txn)?;
    }
    Ok(Ok(IndexSuccess::Done))
}

/// Removes all pending events, but keeps the counter so that event numbers are not reused.
pub(super) fn clear_pending_events(table: &mut dyn TableMut) -> Result<(), TableError> {
    for key in rows::first_keys(table, Space::State, &[tag::EVENT], usize::MAX)? {
        table.remove(Space::State, &key);
    }
    let EventOutbox {
        next_event_number, ..
    } = EventOutbox::load(table)?;
    if next_event_number > 0 {
        let outbox = EventOutbox {
            next_event_number,
            backlogs_by_target: BTreeMap::new(),
        };
        rows::put_singleton(table, tag::EVENT_OUTBOX, &outbox)?;
    }
    Ok(())
}

/// Returns the oldest pending events of a target.
pub(super) fn list_events(
    table: &dyn Table,
    notification_target: &str,
    max_events: u32,
) -> Result<EventPage, TableError> {
    let backlogs = EventOutbox::load(table)?.backlogs_by_target;
    let start_key = keys::event(notification_target, None);
    let mut events = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &start_key,
        &start_key,
        &mut |_, value| {
            if events.len() == (max_events as usize).min(PAGE_EVENTS_MAX) {
                return Ok(ScanControl::Stop);
            }
            events.push(rows::decode(value)?);
            Ok(ScanControl::Continue)
        },
    )?;
    Ok(EventPage { events, backlogs })
}
