//! Measures the queries that a metadata group serves for S3 requests, repair, lifecycle scans and
//! backups.
//!
//! The queries are the same ones that gateways and nodes send. The benchmark also counts the table
//! rows that each query reads. That count distinguishes a seek from a scan, regardless of the
//! machine's speed.

use super::growth::{GrowthLimit, Measurement, format_with_separators};
use super::objects::{
    BUCKET_ID, OBJECTS_PER_STRIPE, PLACEMENT_GROUP_COUNT, key, key_at_ring_position,
};
use crate::output::median;
use crate::processes::peak_rss_kib;
use anyhow::{Result, bail, ensure};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_metadata::server::bench::{MeasuredResponse, ObjectGroup};
use tenfour_metadata_client::api::index::{ListVersionsRequest, STRIPES_MAX, StripeSelector};
use tenfour_metadata_client::api::{IndexQuery, IndexResponse, ListRequest};
use tenfour_types::PlacementGroupId;
use tenfour_types::limits::LIST_KEYS_MAX;

/// Number of times that the group's tables are opened. The median time is reported.
const OPEN_REPEATS: usize = 3;
/// Number of objects that are looked up, once each. It is low enough that few of their keys are
/// adjacent, even in the smallest data set.
const LOOKUP_COUNT: u64 = 500;
/// Number of pages read for each kind of listing.
const PAGES_PER_LISTING: u32 = 25;
/// The listing of the "last" page starts this many keys before the end of the bucket. That is
/// slightly more than a page, so that the page is always full.
const LAST_PAGE_KEYS: u64 = LIST_KEYS_MAX as u64 + 50;

/// Number of table rows that a repair scan reads for each stripe that it finds. One is the stripe's
/// own row. The other is its entry in the stripe index, which lists stripes by placement group.
const ROWS_PER_STRIPE: u64 = 2;
/// Number of additional rows that a repair scan may read for each page of results. Examples are the
/// row that says whether the stripe index is complete, and the row that ends the scan.
const EXTRA_ROWS_PER_PAGE: u64 = 4;
/// Noise floor for the repair scan's time per stripe: the growth check treats any smaller time as
/// equal to it. It is the minimum time to read a row from disk.
///
/// A small metadata group still has its stripe rows in memory, and is ten times faster. Without the
/// floor, that difference would count as growth.
const ROW_READ_FLOOR_US: f64 = 20.0;

/// Options of the hidden command `bench scale-reader`, which `bench scale` runs as a child process.
#[derive(clap::Args, Clone, Debug)]
pub struct ReaderArguments {
    /// Directory of the metadata group.
    #[arg(long = "folder", value_name = "DIR")]
    dir: PathBuf,
    /// Number of objects in the group.
    #[arg(long, value_name = "COUNT")]
    objects: u64,
}

/// Runs the measurements, and prints them as JSON for the parent process.
pub fn run_reader(arguments: &ReaderArguments) -> Result<()> {
    println!(
        "{}",
        serde_json::to_string(&measure_reads(&arguments.dir, arguments.objects)?)?
    );
    Ok(())
}

/// Total cost of several queries.
#[derive(Default)]
struct QueryTotals {
    query_count: u32,
    elapsed: Duration,
    rows_read: u64,
    response_bytes: u64,
}

impl QueryTotals {
    fn add_query<A>(&mut self, reply: &MeasuredResponse<A>) {
        self.query_count += 1;
        self.elapsed += reply.elapsed;
        self.rows_read += reply.accessed_row_count;
        self.response_bytes += reply.response_bytes;
    }

    /// Returns the time, rows and bytes, each divided by `divisor`.
    fn to_measurements(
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
                self.rows_read as f64 / divisor,
            ),
            Measurement::new(
                format!("{label}: bytes sent"),
                count_limit,
                self.response_bytes as f64 / divisor,
            ),
        ]
    }

    /// Returns the time, rows and bytes per query. None of them may grow with the number of
    /// objects.
    fn per_query_measurements(&self, label: &str) -> [Measurement; 3] {
        self.to_measurements(
            label,
            f64::from(self.query_count),
            [GrowthLimit::Constant, GrowthLimit::Fixed],
        )
    }
}

/// Measures all kinds of reads in a group that holds `object_count` objects.
pub(super) fn measure_reads(dir: &Path, object_count: u64) -> Result<Vec<Measurement>> {
    let mut open_times = Vec::new();
    let mut opened_group = None;
    for _ in 0..OPEN_REPEATS {
        drop(opened_group.take());
        let start_time = Instant::now();
        opened_group = Some(ObjectGroup::open(dir)?);
        open_times.push(start_time.elapsed());
    }
    let Some(group) = opened_group else {
        bail!("the metadata group's tables were not opened")
    };
    let open_seconds = median(&mut open_times).as_secs_f64();
    let mut measurements = vec![Measurement::new(
        "opening the tables: ms",
        GrowthLimit::Proportional,
        open_seconds * 1e3,
    )];

    measurements.extend(measure_lookups(&group, object_count)?.per_query_measurements("GET"));
    let last_page_ring_distance = (u128::from(LAST_PAGE_KEYS) << 32) / u128::from(object_count);
    let pages = [
        ("first", None),
        ("middle", Some(1 << 31)),
        ("last", Some(u32::MAX - last_page_ring_distance as u32)),
    ];
    for (page_name, start_ring_position) in pages {
        measurements.extend(
            measure_list_pages(&group, start_ring_position, None)?
                .per_query_measurements(&format!("LIST, {page_name} page")),
        );
    }
    measurements.extend(
        measure_list_pages(&group, None, Some("/"))?
            .per_query_measurements("LIST, a page of common prefixes"),
    );
    measurements.extend(measure_lifecycle_scan(&group)?);
    measurements.extend(measure_stripe_scan(&group, object_count)?);

    let backup = group.measure_backup()?;
    ensure!(
        backup.accessed_row_count > object_count,
        "the backup snapshot has only {} rows; expected more rows than stored objects",
        format_with_separators(backup.accessed_row_count)
    );
    measurements.extend([
        Measurement::new(
            "backup time: s",
            GrowthLimit::Proportional,
            backup.elapsed.as_secs_f64(),
        ),
        Measurement::new(
            "backup size: MB",
            GrowthLimit::Counted,
            backup.response_bytes as f64 / 1e6,
        ),
    ]);
    let peak_mib = peak_rss_kib(std::process::id()).unwrap_or(0) as f64 / 1024.0;
    measurements.push(Measurement::new(
        "peak process memory: MiB",
        GrowthLimit::Constant,
        peak_mib,
    ));
    Ok(measurements)
}

/// Runs the metadata lookup of a GET, for objects spread across the whole key range.
fn measure_lookups(group: &ObjectGroup, object_count: u64) -> Result<QueryTotals> {
    let mut totals = QueryTotals::default();
    for lookup_index in 0..LOOKUP_COUNT {
        let key = key(lookup_index * object_count / LOOKUP_COUNT)?;
        let range = Some((0, u64::MAX));
        let reply = group.query(&IndexQuery::Object {
            bucket: BUCKET_ID,
            key,
            range,
        })?;
        let is_found = matches!(&reply.response, IndexResponse::Object(Some(view)) if view.segments.len() == 1);
        ensure!(
            is_found,
            "the metadata lookup did not find an object that the benchmark had stored"
        );
        totals.add_query(&reply);
    }
    Ok(totals)
}

fn measure_list_pages(
    group: &ObjectGroup,
    start_ring_position: Option<u32>,
    delimiter: Option<&str>,
) -> Result<QueryTotals> {
    let mut totals = QueryTotals::default();
    for _ in 0..PAGES_PER_LISTING {
        let request = ListRequest {
            bucket: BUCKET_ID,
            prefix: "data/".to_owned(),
            delimiter: delimiter.map(str::to_owned),
            after: start_ring_position.map(key_at_ring_position),
            limit: LIST_KEYS_MAX as u32,
        };
        let reply = group.query(&IndexQuery::List(request))?;
        let IndexResponse::List(page) = &reply.response else {
            bail!("unexpected response type from the metadata group to a list query")
        };
        ensure!(
            page.entries.len() == LIST_KEYS_MAX,
            "a LIST query returned a page of {} keys instead of a full page",
            page.entries.len()
        );
        totals.add_query(&reply);
    }
    Ok(totals)
}

/// Lists object versions as a lifecycle scan does, from starting points spread across the key
/// range. Reports the cost per version, because a scan visits each version once.
fn measure_lifecycle_scan(group: &ObjectGroup) -> Result<[Measurement; 3]> {
    let mut totals = QueryTotals::default();
    let mut version_count = 0;
    for page_index in 0..PAGES_PER_LISTING {
        let request = ListVersionsRequest {
            bucket: BUCKET_ID,
            prefix: String::new(),
            delimiter: None,
            after: Some((
                key_at_ring_position(u32::MAX / (PAGES_PER_LISTING + 1) * page_index),
                None,
            )),
            limit: LIST_KEYS_MAX as u32,
            with_tags: true,
        };
        let reply = group.query(&IndexQuery::Versions(request))?;
        let IndexResponse::Versions(page) = &reply.response else {
            bail!("unexpected response type from the metadata group to a query for object versions")
        };
        version_count += page.entries.len();
        totals.add_query(&reply);
    }
    ensure!(version_count > 0, "the lifecycle scan listed no versions");
    Ok(totals.to_measurements(
        "lifecycle scan, per version",
        version_count as f64,
        [GrowthLimit::Constant, GrowthLimit::Fixed],
    ))
}

/// Lists the stripes of one placement group, as repair does. Reports the cost per stripe, because
/// the number of stripes grows with the number of objects.
fn measure_stripe_scan(group: &ObjectGroup, object_count: u64) -> Result<[Measurement; 3]> {
    let mut totals = QueryTotals::default();
    let mut cursor = None;
    let mut stripe_count = 0;
    loop {
        let selectors = vec![StripeSelector::PlacementGroup(PlacementGroupId(0))];
        let reply = group.query(&IndexQuery::StripesMatching {
            selectors,
            after: cursor,
            limit: STRIPES_MAX as u32,
        })?;
        let IndexResponse::StripesMatching(Some(page)) = &reply.response else {
            bail!(
                "cannot list a placement group's stripes: the index of stripes by placement group \
                 is not fully built"
            )
        };
        stripe_count += page.items.len() as u64;
        cursor = page.up_to;
        totals.add_query(&reply);
        if cursor.is_none() {
            break;
        }
    }
    let expected_stripe_count = object_count
        .div_ceil(OBJECTS_PER_STRIPE)
        .div_ceil(PLACEMENT_GROUP_COUNT);
    ensure!(
        stripe_count == expected_stripe_count,
        "found {stripe_count} stripes in a placement group; expected {expected_stripe_count}"
    );
    // Check the row count directly, because the growth check would not detect a full table scan.
    // Such a scan reads many more rows per stripe found, but that ratio is the same at every size.
    let max_row_count =
        stripe_count * ROWS_PER_STRIPE + u64::from(totals.query_count) * EXTRA_ROWS_PER_PAGE;
    ensure!(
        totals.rows_read <= max_row_count,
        "{} rows were read to find {stripe_count} stripes: the index of stripes by placement \
         group was not used",
        totals.rows_read
    );
    let growth_limits = [GrowthLimit::Constant, GrowthLimit::Fixed];
    let [time_measurement, rows_measurement, bytes_measurement] = totals.to_measurements(
        "repair scan of a placement group, per stripe",
        stripe_count as f64,
        growth_limits,
    );
    Ok([
        time_measurement.with_noise_floor(ROW_READ_FLOOR_US),
        rows_measurement,
        bytes_measurement,
    ])
}
