//! Versions of a key, where its bucket keeps them.
//!
//! The current object lies where that of any other bucket does, so that a GET, a PUT and a listing cost the same however many versions there
//! are. All others, and delete markers, are *kept* beside the bucket's objects, the newest of a key first.
//!
//! Invariant: a key without a current object has no kept version, or the newest of them is a marker. A key has one null version at most, and
//! when that is kept, a row says which it is.

use super::conditions::satisfies;
use super::events;
use super::release::release;
use super::usage::{self, Row};
use super::{Group, check_place, refuse};
use crate::state::keys::{self, tag};
use crate::state::rows::{self, ManifestHead, PastRow, Released, VersionRow};
use crate::table::{Scan, Space, Table, TableError};
use tenfour_metadata_client::api::index::{
    AttributeChange, Conditions, EventKind, IndexDone, IndexRefusal, IndexReply, NewVersion, Notice, Usage,
};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{
    Attributes, Body, BucketId, CommandId, ETag, Headers, Manifest, ObjectKey, VersionId, VersionRef,
    Versioning,
};

/// A bucket and a key in it.
type Place<'a> = (BucketId, &'a ObjectKey);

impl VersionRow {
    fn usage(&self) -> Usage {
        Usage::object(self.manifest.size)
    }

    /// The key of its row.
    pub(super) fn key_at(&self, (bucket, key): Place<'_>, is_current: bool) -> Vec<u8> {
        if is_current {
            keys::object(bucket, key.as_str())
        } else {
            keys::kept(bucket, key.as_str(), self.attributes.id)
        }
    }
}

/// A version, and where it is.
pub(super) struct Found {
    pub(super) row: VersionRow,
    pub(super) is_current: bool,
}

/// A version of a key; without one the newest, which may be a marker.
pub(super) fn find(
    table: &dyn Table,
    place: Place<'_>,
    version: Option<VersionRef>,
) -> Result<Option<Found>, TableError> {
    let (bucket, key) = (place.0, place.1.as_str());
    let current = VersionRow::get(table, &keys::object(bucket, key))?;
    let is_wanted = |id: VersionId| match version {
        None => true,
        Some(VersionRef::Null) => id.is_null(),
        Some(VersionRef::Id(wanted)) => id == wanted,
    };
    if let Some(row) = current.filter(|row| is_wanted(row.attributes.id)) {
        return Ok(Some(Found { row, is_current: true }));
    }
    let id = match version {
        None => newest_kept(table, place)?,
        Some(VersionRef::Null) => rows::get(table, Space::Objects, &keys::null_version(bucket, key))?,
        Some(VersionRef::Id(id)) => Some(id),
    };
    let Some(id) = id else { return Ok(None) };
    let kept = VersionRow::get(table, &keys::kept(bucket, key, id))?;
    Ok(kept.map(|row| Found { row, is_current: false }))
}

fn newest_kept(table: &dyn Table, (bucket, key): Place<'_>) -> Result<Option<VersionId>, TableError> {
    let (prefix, mut newest) = (keys::kept_of_key(bucket, key.as_str()), None);
    rows::scan_prefix(table, Space::Objects, &prefix, &prefix, &mut |_, value| {
        newest = Some(VersionRow::decode_head(value)?.0.id);
        Ok(Scan::Stop)
    })?;
    Ok(newest)
}

/// What time it is, as most machines of the cluster say; 0 as long as nobody did.
pub(super) fn time(table: &dyn Table) -> Result<u64, TableError> {
    Ok(rows::get(table, Space::State, &keys::state(tag::TIME))?.unwrap_or(0))
}

/// What a new version finds at its key.
pub(super) struct Before {
    newest: Option<Found>,
    /// The null version, where that makes way and is not the newest.
    null: Option<Found>,
    goes: Usage,
}

impl Before {
    /// What makes way for the new version.
    pub(super) fn goes(&self) -> Usage {
        self.goes
    }
}

/// What is there before a new version comes. Refused when that would take the place of one that is locked.
pub(super) fn before(
    group: &Group<'_>,
    place: Place<'_>,
    versioning: Versioning,
) -> Result<Result<Before, IndexRefusal>, TableError> {
    let newest = find(group.table, place, None)?;
    if versioning == Versioning::Enabled {
        return Ok(Ok(Before { newest, null: None, goes: Usage::default() }));
    }
    let is_newest_null = newest.as_ref().is_none_or(|found| found.row.attributes.id.is_null());
    let null = if is_newest_null { None } else { find(group.table, place, Some(VersionRef::Null))? };
    let goes = if is_newest_null { newest.as_ref() } else { null.as_ref() };
    if let Some(found) = goes {
        refuse!(check_lock(group, &found.row.attributes, false)?);
    }
    let goes = goes.map_or(Usage::default(), |found| found.row.usage());
    Ok(Ok(Before { newest, null, goes }))
}

/// Makes a manifest the current object, and notes the event.
pub(super) fn add_object(
    group: &mut Group<'_>,
    id: CommandId,
    place: Place<'_>,
    before: Before,
    new: &NewVersion,
    manifest: &Manifest,
) -> Result<VersionId, TableError> {
    let row = VersionRow { attributes: new.attributes.clone(), manifest: manifest.clone() };
    let version = add(group, id, place, before, new, row, false)?;
    if let Some(notice) = &new.notice {
        let attributes = Attributes { id: version, ..Attributes::default() };
        events::note(group, notice.clone(), place, &attributes, manifest)?;
    }
    Ok(version)
}

/// Makes an object, or a marker, the newest version of its key. The one before is kept, or let go, as the bucket wants it.
fn add(
    group: &mut Group<'_>,
    id: CommandId,
    place: Place<'_>,
    before: Before,
    new: &NewVersion,
    row: VersionRow,
    is_marker: bool,
) -> Result<VersionId, TableError> {
    let keeps = new.versioning == Versioning::Enabled;
    let order = before.newest.as_ref().map_or(0, |newest| newest.row.attributes.id.order.saturating_add(1));
    let nonce = if keeps { new.nonce.max(1) } else { 0 };
    let version = VersionId { order: order.max(group.at_index), nonce };

    if let Some(null) = before.null {
        take(group, id, place, null)?;
    }
    match before.newest {
        Some(newest) if !keeps && newest.row.attributes.id.is_null() => take(group, id, place, newest)?,
        Some(Found { row: newest, is_current }) => {
            if is_current {
                let [from, to] = [true, false].map(|is_current| newest.key_at(place, is_current));
                usage::moved(group.table, place.0, [&from, &to], newest.manifest.size)?;
                group.table.remove(Space::Objects, &from);
            }
            let attributes = Attributes { replaced_ms: row.manifest.modified_ms, ..newest.attributes };
            keep(group, place, &VersionRow { attributes, ..newest })?;
        }
        None => {}
    }
    let attributes = Attributes { id: version, is_marker, replaced_ms: 0, ..row.attributes };
    let row = VersionRow { attributes, ..row };
    let at = row.key_at(place, !is_marker);
    usage::note(group.table, place.0, Row::Version(&at), Usage::default(), row.usage())?;
    if !is_marker {
        row.put(group.table, at)?;
    } else if !is_planted(Bug::MarkerLost) {
        keep(group, place, &row)?;
    }
    Ok(version)
}

/// Deletes the object, or one version for ever.
#[allow(clippy::too_many_arguments)] // The command, and where it is run.
pub(super) fn delete(
    group: &mut Group<'_>,
    id: CommandId,
    place: Place<'_>,
    version: Option<VersionRef>,
    conditions: &Conditions,
    marker: &NewVersion,
    deleted_ms: u64,
    bypass: bool,
) -> Result<IndexReply, TableError> {
    refuse!(check_place(group, place)?);
    // Who names no version means the current object.
    let found = find(group.table, place, version)?.filter(|found| version.is_some() || found.is_current);
    refuse!(check_conditions(group, place, conditions, found.as_ref())?);

    let is_for_ever = version.is_some() || marker.versioning == Versioning::Off;
    let gone = if is_for_ever {
        let Some(found) = found else {
            return Ok(Ok(IndexDone::VersionDeleted { id: None, is_marker: false }));
        };
        refuse!(check_lock(group, &found.row.attributes, bypass)?);
        let attributes = &found.row.attributes;
        let told = (attributes.id, attributes.is_marker);
        if let Some(notice) = &marker.notice {
            events::note(group, notice.clone(), place, attributes, &found.row.manifest)?;
        }
        remove(group, id, place, found)?;
        told
    } else {
        let before = refuse!(before(group, place, marker.versioning)?);
        let manifest = marker_manifest(id, deleted_ms);
        let row = VersionRow { attributes: Attributes::default(), manifest: manifest.clone() };
        let version = add(group, id, place, before, marker, row, true)?;
        if let Some(notice) = &marker.notice {
            let kind = match notice.kind {
                EventKind::Expired => EventKind::ExpiredMarkerCreated,
                _ => EventKind::MarkerCreated,
            };
            let attributes = Attributes { id: version, is_marker: true, ..Attributes::default() };
            events::note(group, Notice { kind, ..notice.clone() }, place, &attributes, &manifest)?;
        }
        (version, true)
    };
    Ok(Ok(IndexDone::VersionDeleted { id: Some(gone.0), is_marker: gone.1 }))
}

/// Changes what belongs to a version beside its bytes.
pub(super) fn change(
    group: &mut Group<'_>,
    place: Place<'_>,
    version: Option<VersionRef>,
    change: &AttributeChange,
    notice: Option<&Notice>,
) -> Result<IndexReply, TableError> {
    refuse!(check_place(group, place)?);
    let missing = if version.is_some() { IndexRefusal::NoSuchVersion } else { IndexRefusal::NoSuchKey };
    let Some(Found { mut row, is_current }) = find(group.table, place, version)? else {
        return Ok(Err(missing));
    };
    if row.attributes.is_marker {
        return Ok(Err(if version.is_some() { IndexRefusal::IsMarker } else { missing }));
    }
    match change {
        AttributeChange::Tags(tags) => row.attributes.tags.clone_from(tags),
        AttributeChange::Grants(grants) => {
            let owner = row.attributes.owner().map(str::to_owned);
            row.attributes.set_access(owner, grants.clone());
        }
        AttributeChange::LegalHold(is_held) => {
            (row.attributes.legal_hold, row.attributes.hold_was_set) = (*is_held, true);
        }
        AttributeChange::Retention { retention, bypass_governance } => {
            if !row.attributes.may_become(*retention, time(group.table)?, *bypass_governance) {
                return Ok(Err(IndexRefusal::Locked));
            }
            row.attributes.retention = *retention;
        }
    }
    let id = row.attributes.id;
    row.put(group.table, row.key_at(place, is_current))?;
    if let Some(notice) = notice {
        events::note(group, notice.clone(), place, &row.attributes, &row.manifest)?;
    }
    Ok(Ok(IndexDone::Version(id)))
}

fn marker_manifest(id: CommandId, modified_ms: u64) -> Manifest {
    Manifest {
        version: id,
        size: 0,
        etag: ETag { md5: [0; 16], parts: None },
        modified_ms,
        checksums: Vec::new(),
        headers: Headers::default(),
        body: Body::Extents(Vec::new()),
    }
}

fn check_conditions(
    group: &Group<'_>,
    place: Place<'_>,
    conditions: &Conditions,
    found: Option<&Found>,
) -> Result<Result<(), IndexRefusal>, TableError> {
    let head = found.map(|found| ManifestHead::of(&found.row.manifest));
    refuse!(satisfies(head.as_ref(), &conditions.object));
    let is = |wanted: Option<u64>, is: fn(&Manifest) -> u64| {
        // Of what is not there they hold, as S3 has it.
        wanted.is_none_or(|wanted| found.is_none_or(|found| is(&found.row.manifest) == wanted))
    };
    let has = |tags: &Vec<_>| found.is_none_or(|found| found.row.attributes.tags == *tags);
    let holds = is(conditions.size, |manifest| manifest.size)
        && conditions.tags.as_ref().is_none_or(has)
        && is(conditions.modified_s, |manifest| manifest.modified_ms / 1000)
        && (!conditions.is_alone || is_alone(group.table, place)?)
        && (!conditions.is_replaced || is_replaced(group.table, place, found)?);
    Ok(if holds { Ok(()) } else { Err(IndexRefusal::PreconditionFailed) })
}

fn is_alone(table: &dyn Table, (bucket, key): Place<'_>) -> Result<bool, TableError> {
    let (prefix, mut count) = (keys::kept_of_key(bucket, key.as_str()), 0);
    count += u32::from(table.get(Space::Objects, &keys::object(bucket, key.as_str()))?.is_some());
    rows::scan_prefix(table, Space::Objects, &prefix, &prefix, &mut |_, _| {
        count += 1;
        Ok(if count > 1 { Scan::Stop } else { Scan::On })
    })?;
    Ok(count <= 1)
}

fn is_replaced(table: &dyn Table, place: Place<'_>, found: Option<&Found>) -> Result<bool, TableError> {
    let id = |found: &Found| found.row.attributes.id;
    let newest = find(table, place, None)?;
    Ok(found.is_some_and(|found| newest.is_some_and(|newest| id(&newest) != id(found))))
}

/// Refuses to let go of a version that is locked.
pub(super) fn check_lock(
    group: &Group<'_>,
    attributes: &Attributes,
    bypass: bool,
) -> Result<Result<(), IndexRefusal>, TableError> {
    if (attributes.retention.is_none() && !attributes.legal_hold) || is_planted(Bug::NoObjectLock) {
        return Ok(Ok(()));
    }
    let may_go = attributes.may_go(time(group.table)?, bypass);
    Ok(if may_go { Ok(()) } else { Err(IndexRefusal::Locked) })
}

/// Removes a version for ever. Of what is left, the newest becomes the current object, unless that is a marker.
fn remove(group: &mut Group<'_>, id: CommandId, place: Place<'_>, found: Found) -> Result<(), TableError> {
    let newest = find(group.table, place, None)?.map(|newest| newest.row.attributes.id);
    let is_newest = newest == Some(found.row.attributes.id);
    take(group, id, place, found)?;
    let Some(Found { row, .. }) = find(group.table, place, None)?.filter(|_| is_newest) else {
        return Ok(());
    };
    let row = VersionRow { attributes: Attributes { replaced_ms: 0, ..row.attributes }, ..row };
    if row.attributes.is_marker {
        return keep(group, place, &row);
    }
    let [from, to] = [false, true].map(|is_current| row.key_at(place, is_current));
    usage::moved(group.table, place.0, [&from, &to], row.manifest.size)?;
    remove_kept(group, place, row.attributes.id);
    row.put(group.table, to)
}

/// Takes a version out of the table, and nothing else.
fn take(
    group: &mut Group<'_>,
    id: CommandId,
    place: Place<'_>,
    Found { row, is_current }: Found,
) -> Result<(), TableError> {
    let at = row.key_at(place, is_current);
    usage::note(group.table, place.0, Row::Version(&at), row.usage(), Usage::default())?;
    if is_current {
        group.table.remove(Space::Objects, &keys::object(place.0, place.1.as_str()));
    } else {
        remove_kept(group, place, row.attributes.id);
    }
    retire(group, id, place, row)
}

fn keep(group: &mut Group<'_>, (bucket, key): Place<'_>, row: &VersionRow) -> Result<(), TableError> {
    let id = row.attributes.id;
    if id.is_null() {
        rows::put(group.table, Space::Objects, keys::null_version(bucket, key.as_str()), &id)?;
    }
    row.put(group.table, keys::kept(bucket, key.as_str(), id))
}

fn remove_kept(group: &mut Group<'_>, (bucket, key): Place<'_>, id: VersionId) {
    if id.is_null() {
        group.table.remove(Space::Objects, &keys::null_version(bucket, key.as_str()));
    }
    group.table.remove(Space::Objects, &keys::kept(bucket, key.as_str(), id));
}

/// The bytes of a version that is gone are let go when nobody reads them. There is one in a command at most: a key has one null version.
pub(super) fn retire(
    group: &mut Group<'_>,
    id: CommandId,
    (bucket, key): Place<'_>,
    VersionRow { attributes, manifest }: VersionRow,
) -> Result<(), TableError> {
    if attributes.is_marker {
        return Ok(());
    }
    let version = manifest.version;
    let past = PastRow { replaced_at: group.at_index, bucket, key: key.as_str().to_owned(), manifest };
    rows::put(group.table, Space::Past, keys::command(version), &past)?;
    release(group, id, 0, Released::Version(version))
}
