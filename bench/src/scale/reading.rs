//! Measures the reads that clients, repair, lifecycle scans and backups make in a metadata group.
//!
//! The queries are the same ones that gateways and nodes send. The rows that the state machine
//! visits are counted, which distinguishes a seek from a scan regardless of the machine's speed.

use super::growth::{GrowthLimit, Measurement, with_separators};
use super::objects::{BUCKET, OBJECTS_PER_STRIPE, PLACEMENT_GROUPS, key, key_at};
use crate::processes::peak_kib;
use anyhow::{Result, bail, ensure};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_metadata::server::bench::{IndexGroup, Measured};
use tenfour_metadata_client::api::index::{STRIPES_MAX, StripeSelector, VersionsRequest};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse, ListRequest};
use tenfour_types::PlacementGroupId;
use tenfour_types::limits::LIST_KEYS_MAX;

/// Number of timed repetitions of opening the tables.
const OPEN_REPEATS: usize = 3;
/// Number of objects looked up, each once. Small enough that few are adjacent, even at the smallest
/// size.
const LOOKUPS: u64 = 500;
/// Number of pages read per kind of listing.
const PAGES: u32 = 25;
/// Expected number of keys after the start of the last page, with a margin so that the page is
/// always full.
const LAST_PAGE_KEYS: u64 = LIST_KEYS_MAX as u64 + 50;

/// Rows read per stripe of a placement group: its index entry and the stripe row.
const ROWS_PER_STRIPE: u64 = 2;
/// Extra rows read per page: the index's completeness state, and the row that ends the scan.
const ROWS_PER_PAGE: u64 = 4;
/// Minimum time to read a row from a table on disk. A small group's stripes may still be in memory,
/// where a lookup takes a tenth of this.
const ROW_READ_FLOOR_US: f64 = 20.0;

/// Options of the reader process.
#[derive(clap::Args, Clone, Debug)]
pub struct ReaderArguments {
    /// Directory of the metadata group.
    #[arg(long, value_name = "DIR")]
    folder: PathBuf,
    /// Number of objects in the group.
    #[arg(long, value_name = "COUNT")]
    objects: u64,
}

/// Runs the measurements, and prints them as JSON for the parent process.
pub fn run_reader(arguments: &ReaderArguments) -> Result<()> {
    println!(
        "{}",
        serde_json::to_string(&measure(&arguments.folder, arguments.objects)?)?
    );
    Ok(())
}

/// Total cost of several queries.
#[derive(Default)]
struct QueryTotals {
    queries: u32,
    elapsed: Duration,
    rows: u64,
    bytes: u64,
}

impl QueryTotals {
    fn add<A>(&mut self, reply: &Measured<A>) {
        self.queries += 1;
        self.elapsed += reply.elapsed;
        self.rows += reply.rows;
        self.bytes += reply.bytes;
    }

    /// Returns the time, rows and bytes, each divided by `divisor`.
    fn metrics(
        &self,
        label: &str,
        divisor: f64,
        [time_limit, count_limit]: [GrowthLimit; 2],
    ) -> [Measurement; 3] {
        [
            Measurement::new(
                format!("{label}: µs"),
                time_limit,
                self.elapsed.as_secs_f64() * 1e6 / divisor,
            ),
            Measurement::new(
                format!("{label}: rows read"),
                count_limit,
                self.rows as f64 / divisor,
            ),
            Measurement::new(
                format!("{label}: bytes sent"),
                count_limit,
                self.bytes as f64 / divisor,
            ),
        ]
    }

    /// Returns the cost per query, which must stay constant.
    fn per_query_metrics(&self, label: &str) -> [Measurement; 3] {
        self.metrics(
            label,
            f64::from(self.queries),
            [GrowthLimit::Constant, GrowthLimit::Fixed],
        )
    }
}

/// Measures all kinds of reads in a group that holds `object_count` objects.
pub(super) fn measure(dir: &Path, object_count: u64) -> Result<Vec<Measurement>> {
    let (mut open_times, mut open_group) = (Vec::new(), None);
    for _ in 0..OPEN_REPEATS {
        drop(open_group.take());
        let started = Instant::now();
        open_group = Some(IndexGroup::open(dir)?);
        open_times.push(started.elapsed());
    }
    let Some(group) = open_group else {
        bail!("the tables were not opened")
    };
    let open_time = super::median(&mut open_times);
    let mut metrics = vec![Measurement::new(
        "opening the tables: ms",
        GrowthLimit::Proportional,
        open_time * 1e3,
    )];

    metrics.extend(measure_lookups(&group, object_count)?.per_query_metrics("GET"));
    let last_page_span = (u128::from(LAST_PAGE_KEYS) << 32) / u128::from(object_count);
    let pages = [
        ("first", None),
        ("middle", Some(1 << 31)),
        ("last", Some(u32::MAX - last_page_span as u32)),
    ];
    for (position, start_position) in pages {
        metrics.extend(
            measure_list_pages(&group, start_position, None)?
                .per_query_metrics(&format!("LIST, {position} page")),
        );
    }
    metrics.extend(
        measure_list_pages(&group, None, Some("/"))?
            .per_query_metrics("LIST, a page of common prefixes"),
    );
    metrics.extend(measure_lifecycle_scan(&group)?);
    metrics.extend(measure_stripe_scan(&group, object_count)?);

    let backup = group.measure_backup()?;
    ensure!(
        backup.rows > object_count,
        "the snapshot has only {} rows",
        with_separators(backup.rows)
    );
    metrics.extend([
        Measurement::new(
            "a backup: s",
            GrowthLimit::Proportional,
            backup.elapsed.as_secs_f64(),
        ),
        Measurement::new(
            "a backup: MB",
            GrowthLimit::Counted,
            backup.bytes as f64 / 1e6,
        ),
    ]);
    let peak_mib = peak_kib(std::process::id()).unwrap_or(0) as f64 / 1024.0;
    metrics.push(Measurement::new(
        "memory of the process: MiB",
        GrowthLimit::Constant,
        peak_mib,
    ));
    Ok(metrics)
}

/// Runs the lookup of a GET for objects across the whole key range.
fn measure_lookups(group: &IndexGroup, object_count: u64) -> Result<QueryTotals> {
    let mut totals = QueryTotals::default();
    for index in 0..LOOKUPS {
        let (key, range) = (key(index * object_count / LOOKUPS)?, Some((0, u64::MAX)));
        let reply = group.query(&IndexQuery::Object {
            bucket: BUCKET,
            key,
            range,
        })?;
        let exists = matches!(&reply.response, IndexResponse::Object(Some(view)) if view.segments.len() == 1);
        ensure!(exists, "a stored object was not found");
        totals.add(&reply);
    }
    Ok(totals)
}

fn measure_list_pages(
    group: &IndexGroup,
    start_position: Option<u32>,
    delimiter: Option<&str>,
) -> Result<QueryTotals> {
    let mut totals = QueryTotals::default();
    for _ in 0..PAGES {
        let request = ListRequest {
            bucket: BUCKET,
            prefix: "data/".to_owned(),
            delimiter: delimiter.map(str::to_owned),
            after: start_position.map(key_at),
            limit: LIST_KEYS_MAX as u32,
        };
        let reply = group.query(&IndexQuery::List(request))?;
        let IndexResponse::List(page) = &reply.response else {
            bail!("unexpected response to a list query")
        };
        ensure!(
            page.entries.len() == LIST_KEYS_MAX,
            "unexpected page size: {} keys",
            page.entries.len()
        );
        totals.add(&reply);
    }
    Ok(totals)
}

/// Reads pages as a lifecycle scan does, starting across the whole key range. A scan visits each
/// version once, so the cost per version is reported.
fn measure_lifecycle_scan(group: &IndexGroup) -> Result<[Measurement; 3]> {
    let (mut totals, mut version_count) = (QueryTotals::default(), 0);
    for index in 0..PAGES {
        let request = VersionsRequest {
            bucket: BUCKET,
            prefix: String::new(),
            delimiter: None,
            after: Some((key_at(u32::MAX / (PAGES + 1) * index), None)),
            limit: LIST_KEYS_MAX as u32,
            with_tags: true,
        };
        let reply = group.query(&IndexQuery::Versions(request))?;
        let IndexResponse::Versions(page) = &reply.response else {
            bail!("unexpected response to a versions query")
        };
        version_count += page.entries.len();
        totals.add(&reply);
    }
    ensure!(version_count > 0, "no versions were listed");
    Ok(totals.metrics(
        "lifecycle scan, per version",
        version_count as f64,
        [GrowthLimit::Constant, GrowthLimit::Fixed],
    ))
}

/// Reads the stripes of one placement group, as repair does. The stripe count grows tenfold with
/// each size, so the cost per stripe is reported.
fn measure_stripe_scan(group: &IndexGroup, object_count: u64) -> Result<[Measurement; 3]> {
    let (mut totals, mut cursor, mut stripe_count) = (QueryTotals::default(), None, 0);
    loop {
        let selectors = vec![StripeSelector::Group(PlacementGroupId(0))];
        let reply = group.query(&IndexQuery::StripesAt {
            selectors,
            after: cursor,
            limit: STRIPES_MAX as u32,
        })?;
        let IndexResponse::StripesAt(Some(page)) = &reply.response else {
            bail!("the stripe index is not complete")
        };
        stripe_count += page.items.len() as u64;
        cursor = page.up_to;
        totals.add(&reply);
        if cursor.is_none() {
            break;
        }
    }
    let expected = object_count
        .div_ceil(OBJECTS_PER_STRIPE)
        .div_ceil(PLACEMENT_GROUPS);
    ensure!(
        stripe_count == expected,
        "found {stripe_count} stripes in a placement group; expected {expected}"
    );
    // A full scan also reads a constant number of rows per stripe found, so the growth check alone
    // would miss it.
    let max_rows = stripe_count * ROWS_PER_STRIPE + u64::from(totals.queries) * ROWS_PER_PAGE;
    ensure!(
        totals.rows <= max_rows,
        "{} rows were read to find {stripe_count} stripes: the stripe index was not used",
        totals.rows
    );
    let growth_limits = [GrowthLimit::Constant, GrowthLimit::Fixed];
    let [time_metric, rows_metric, bytes_metric] = totals.metrics(
        "repair scan of a placement group, per stripe",
        stripe_count as f64,
        growth_limits,
    );
    Ok([
        time_metric.with_floor(ROW_READ_FLOOR_US),
        rows_metric,
        bytes_metric,
    ])
}
