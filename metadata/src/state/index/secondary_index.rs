//! The secondary index of the stripe table: whoever looks after a disk finds the stripes that concern it without a look at all the others.
//!
//! Invariant: once [`ListStripes`](tenfour_metadata_client::api::IndexCommand::ListStripes) has come through the table, it names exactly the rows that are there. From its
//! first command on every change of a row changes the index too. Before that there is none: an older replica would not keep it.

use super::Group;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Scan, Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::index::{Found, IndexDone, IndexReply, STRIPES_MAX, StripeSelector};
use tenfour_types::{GroupId, StripeId, StripeRow};

/// Stripes of one selector that are looked at first: of many selectors a few each fill a page.
const EACH_MIN: usize = 16;

/// What a row is found by.
fn selectors_of(row: &StripeRow) -> Vec<StripeSelector> {
    let away = row.overrides.iter();
    let away = away.flat_map(|away| {
        [StripeSelector::AwayFrom(row.group, away.index), StripeSelector::AwayOn(away.target)]
    });
    let mut selectors: Vec<StripeSelector> =
        std::iter::once(StripeSelector::Group(row.group)).chain(away).collect();
    selectors.sort_unstable();
    selectors.dedup();
    selectors
}

/// How far the table is listed: up to a stripe, or all of it (`None` within); nothing when that has not begun.
fn listed(table: &dyn Table) -> Result<Option<Option<StripeId>>, TableError> {
    rows::get(table, Space::State, &keys::state(tag::LISTED))
}

/// Whether stripes can be asked for by selector.
pub fn are_stripes_listed(table: &dyn Table) -> Result<bool, TableError> {
    Ok(listed(table)? == Some(None))
}

/// Marks a row that is about to be written, or takes the mark of what it was away.
fn mark(
    table: &mut dyn TableMut,
    before: Option<&StripeRow>,
    after: Option<&StripeRow>,
) -> Result<(), TableError> {
    let [before, after] = [before, after].map(|row| row.filter(|row| !row.overrides.is_empty()));
    match (before, after) {
        (_, Some(row)) => rows::put(table, Space::State, keys::away(row.id), &()),
        (Some(row), None) => {
            table.remove(Space::State, &keys::away(row.id));
            Ok(())
        }
        (None, None) => Ok(()),
    }
}

/// A row is about to be written, changed or removed.
pub(super) fn note(
    table: &mut dyn TableMut,
    before: Option<&StripeRow>,
    after: Option<&StripeRow>,
) -> Result<(), TableError> {
    mark(table, before, after)?;
    if listed(table)?.is_none() {
        return Ok(());
    }
    let [old, new] = [before, after].map(|row| row.map_or_else(Vec::new, selectors_of));
    let Some(stripe) = before.or(after).map(|row| row.id) else { return Ok(()) };
    for selector in old.iter().filter(|selector| !new.contains(selector)) {
        table.remove(Space::State, &keys::selected(*selector, Some(stripe)));
    }
    for selector in new.iter().filter(|selector| !old.contains(selector)) {
        rows::put(table, Space::State, keys::selected(*selector, Some(stripe)), &())?;
    }
    Ok(())
}

/// Lists the next rows of a table that was begun without lists.
pub(super) fn list_more(group: &mut Group<'_>, most: u32) -> Result<IndexReply, TableError> {
    let upto = match listed(group.table)? {
        Some(None) => return Ok(Ok(IndexDone::Done)),
        Some(upto) => upto,
        None => None,
    };
    let most = (most as usize).clamp(1, STRIPES_MAX);
    let found = rows::stripes(group.table, upto, most as u32)?;
    let upto = found.last().map(|row| row.id).filter(|_| found.len() == most);
    rows::put(group.table, Space::State, keys::state(tag::LISTED), &upto)?;
    for row in &found {
        note(group.table, None, Some(row))?;
    }
    Ok(Ok(IndexDone::Done))
}

/// The rows of some selectors; `None` as long as not all are listed.
pub(super) fn rows_at(
    table: &dyn Table,
    selectors: &[StripeSelector],
    after: Option<StripeId>,
    most: u32,
) -> Result<Option<Found<StripeRow>>, TableError> {
    if !are_stripes_listed(table)? {
        return Ok(None);
    }
    let Found { mut found, upto } = between(table, selectors, (after, None), most)?;
    found.dedup_by_key(|(stripe, _)| *stripe);
    let row = |(stripe, _): (StripeId, StripeSelector)| rows::get(table, Space::Stripes, &stripe.to_bytes());
    let found: Result<_, TableError> = found.into_iter().map(row).filter_map(Result::transpose).collect();
    Ok(Some(Found { found: found?, upto }))
}

/// The ids of the stripes of some placement groups, without a look at their rows; `None` as long as not all are listed.
pub(super) fn ids_of(
    table: &dyn Table,
    groups: &[GroupId],
    range: (Option<StripeId>, Option<StripeId>),
    most: u32,
) -> Result<Option<Found<(StripeId, GroupId)>>, TableError> {
    if !are_stripes_listed(table)? {
        return Ok(None);
    }
    let selectors: Vec<StripeSelector> = groups.iter().copied().map(StripeSelector::Group).collect();
    let Found { found, upto } = between(table, &selectors, range, most)?;
    let of_group = |(stripe, selector)| match selector {
        StripeSelector::Group(group) => Some((stripe, group)),
        StripeSelector::AwayFrom(..) | StripeSelector::AwayOn(_) => None,
    };
    Ok(Some(Found { found: found.into_iter().filter_map(of_group).collect(), upto }))
}

/// What some selectors list after one stripe and up to another, in the order of ids: about `most`.
fn between(
    table: &dyn Table,
    selectors: &[StripeSelector],
    (after, upto): (Option<StripeId>, Option<StripeId>),
    most: u32,
) -> Result<Found<(StripeId, StripeSelector)>, TableError> {
    let mut selectors = selectors.to_vec();
    selectors.sort_unstable();
    selectors.dedup();
    let most = (most as usize).clamp(1, STRIPES_MAX);
    let mut each = (2 * most / selectors.len().max(1)).clamp(EACH_MIN.min(most), most);
    loop {
        let mut page = look(table, &selectors, (after, upto), each)?;
        // Most of the selectors may find nothing: then a few each are not enough.
        if page.upto.is_some() && page.found.len() < most / 2 && each < most {
            each = (4 * each).min(most);
            continue;
        }
        page.found.sort_unstable();
        if page.found.len() > most
            && let Some((last, _)) = page.found.get(most - 1).copied()
        {
            page.found.retain(|(stripe, _)| *stripe <= last);
            page.upto = Some(last);
        }
        return Ok(page);
    }
}

/// The same of at most `each` of a selector: complete up to the first that one was left at.
fn look(
    table: &dyn Table,
    selectors: &[StripeSelector],
    (after, upto): (Option<StripeId>, Option<StripeId>),
    each: usize,
) -> Result<Found<(StripeId, StripeSelector)>, TableError> {
    let (mut found, mut left_at, mut at): (Vec<(StripeId, StripeSelector)>, _, _) = (Vec::new(), None, 0);
    while let Some(selector) = selectors.get(at).copied() {
        let mut start = keys::selected(selector, after);
        if after.is_some() {
            start.push(0);
        }
        let (mut count, mut next) = (0, selectors.len());
        table.scan(Space::State, &start, &mut |key, _| {
            let Some((of, stripe)) = keys::parse_selected(key) else { return Ok(Scan::Stop) };
            if of != selector {
                // Selectors without stripes are skipped, however many they are.
                next = selectors.partition_point(|selector| *selector < of).max(at + 1);
                return Ok(Scan::Stop);
            }
            next = at + 1;
            if left_at.or(upto).is_some_and(|end| stripe > end) {
                return Ok(Scan::Stop);
            }
            if count == each {
                left_at = found.last().map(|(stripe, _)| *stripe);
                return Ok(Scan::Stop);
            }
            found.push((stripe, selector));
            count += 1;
            Ok(Scan::On)
        })?;
        at = next;
    }
    found.retain(|(stripe, _)| left_at.is_none_or(|end| *stripe <= end));
    Ok(Found { found, upto: left_at })
}

/// Whether the lists name exactly the rows that are there, as far as there are lists.
#[cfg(any(test, feature = "fuzzing"))]
pub fn are_lists_true(table: &dyn Table) -> Result<bool, TableError> {
    let Some(upto) = listed(table)? else { return Ok(true) };
    let (mut expected, mut found) = (Vec::new(), Vec::new());
    table.scan(Space::Stripes, &[], &mut |_, value| {
        let row: StripeRow = rows::decode(value)?;
        expected
            .extend(selectors_of(&row).into_iter().map(|selector| keys::selected(selector, Some(row.id))));
        Ok(Scan::On)
    })?;
    rows::scan_prefix(table, Space::State, &[tag::SELECTED], &[tag::SELECTED], &mut |key, _| {
        found.push(key.to_vec());
        Ok(Scan::On)
    })?;
    expected.sort_unstable();
    Ok(if upto.is_none() { found == expected } else { found.iter().all(|key| expected.contains(key)) })
}
