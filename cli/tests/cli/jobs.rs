//! Tests `tenfour job` and `tenfour admin maintenance` on a running cluster.

use crate::common::{TestCluster, TestDirectory, block_on, retry_until_success};
use crate::partial::run_tenfour;
use serde_json::Value;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;

fn run_json(cluster: &TestCluster, arguments: &str) -> Value {
    let (_, text) = run_tenfour(cluster, &format!("{arguments} --json"));
    serde_json::from_str(&text).unwrap_or_default()
}

fn wait_for_job(cluster: &TestCluster, name: &str, is_expected: impl Fn(&Value) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let list = run_json(cluster, "job list");
        let mut jobs = list["jobs"].as_array().into_iter().flatten();
        if jobs.any(|job| job["name"] == name && is_expected(job)) {
            return;
        }
        assert!(Instant::now() < deadline, "{list}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn jobs_are_restarted_paused_and_limited_and_status_shows_it() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::try_start(
        &test_dir,
        1,
        &["--nodes", "3"],
        &[("TENFOUR_PANIC_IN_JOB", "scrub")],
    )
    .unwrap();
    let run = |arguments| {
        let (has_succeeded, text) = run_tenfour(&cluster, arguments);
        assert!(has_succeeded, "{arguments}: {text}");
        text
    };
    let status = || run_tenfour(&cluster, "status").1;
    let client = cluster.client(0, "kept");
    block_on(client.create_bucket()).unwrap();
    block_on(retry_until_success(async || {
        client.put("key", Pattern::new(1, 8 << 20)).await
    }));
    wait_for_job(&cluster, "scrub", |job| {
        job["panics"]
            .as_array()
            .is_some_and(|panics| panics.len() == 3)
    });
    assert!(
        status().contains("job scrub panicked on node"),
        "{}",
        status()
    );

    // The restarted scrub works, at the rate that it is given.
    run("job limit scrub 512KiB");
    std::thread::scope(|scope| {
        scope.spawn(|| run("admin scrub"));
        wait_for_job(&cluster, "scrub", |job| {
            job["per_second"].as_u64().is_some_and(|rate| rate > 0)
        });
        run("job limit scrub default");
    });

    run("job pause repair");
    assert!(status().contains("job repair is paused"), "{}", status());
    assert!(status().contains("repair: paused"), "{}", status());
    assert!(run("status --check 0").contains("paused jobs: repair"));
    let (has_scrubbed, text) = run_tenfour(&cluster, "admin scrub");
    assert!(
        !has_scrubbed && text.contains("job resume repair"),
        "{text}"
    );
    run("job resume repair");
    assert!(!status().contains("paused"));
    assert!(!run_tenfour(&cluster, "job pause housekeeping").0);
    assert!(!run_tenfour(&cluster, "job limit events 5").0);

    run("admin maintenance --for 1h");
    assert!(
        run_json(&cluster, "status")["maintenance_seconds_left"]
            .as_u64()
            .unwrap()
            > 3500
    );
    run("admin maintenance --end");
    assert_eq!(run_json(&cluster, "status")["maintenance_seconds_left"], 0);
    cluster.stop();
}
