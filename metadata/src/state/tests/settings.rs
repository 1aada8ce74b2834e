//! Settings of buckets, and the cluster's time.

use super::cluster::{Zero, bare};
use super::*;
use crate::state::{cluster_config, query_cluster};
use tenfour_metadata_client::api::cluster::{
    Bucket, BucketChange, BucketSettings, ClusterCommand, ClusterDone, ClusterRefusal, ClusterReply,
    DefaultRetention, ObjectLock,
};
use tenfour_types::{BucketName, RetentionMode, Versioning};

fn create(zero: &mut Zero, name: &str, settings: BucketSettings) -> Result<Bucket, ClusterRefusal> {
    let name = BucketName::new(name).unwrap();
    let create = ClusterCommand::CreateBucketWith { name, owner: "root".into(), created_ms: 1, settings };
    match zero.run(create)? {
        ClusterDone::Bucket(bucket) => Ok(bucket),
        other => panic!("{other:?}"),
    }
}

fn change(zero: &mut Zero, bucket: BucketId, change: BucketChange) -> ClusterReply {
    zero.run(ClusterCommand::ChangeBucket { bucket, change })
}

fn settings(zero: &Zero, bucket: BucketId) -> BucketSettings {
    (*cluster_config(&zero.table).unwrap().settings_of(bucket)).clone()
}

fn document(name: &str, text: Option<&str>) -> BucketChange {
    BucketChange::Document { name: name.to_owned(), text: text.map(str::to_owned) }
}

#[test]
fn a_bucket_with_object_lock_keeps_it_and_its_versions() {
    let mut zero = Zero::new();
    let locked = |versioning| BucketSettings {
        versioning,
        object_lock: Some(ObjectLock::default()),
        ..BucketSettings::default()
    };
    for versioning in [Versioning::Off, Versioning::Suspended] {
        assert_eq!(create(&mut zero, "vault", locked(versioning)), Err(ClusterRefusal::VersioningOff));
    }
    let vault = create(&mut zero, "vault", locked(Versioning::Enabled)).unwrap().id;
    let year = DefaultRetention { mode: RetentionMode::Compliance, count: 1, is_years: true };
    let lock = |default| BucketChange::ObjectLock(ObjectLock { default });
    assert_eq!(change(&mut zero, vault, lock(Some(year))), Ok(ClusterDone::Done));
    for versioning in [Versioning::Off, Versioning::Suspended] {
        let refused = change(&mut zero, vault, BucketChange::Versioning(versioning));
        assert_eq!(refused, Err(ClusterRefusal::VersioningNeeded));
    }
    assert_eq!(change(&mut zero, vault, lock(None)), Ok(ClusterDone::Done));
    assert_eq!(settings(&zero, vault), locked(Versioning::Enabled), "only what is new has no retention");

    // It comes later, too, where versions are kept.
    let plain = create(&mut zero, "plain", BucketSettings::default()).unwrap().id;
    assert_eq!(change(&mut zero, plain, lock(None)), Err(ClusterRefusal::VersioningOff));
    change(&mut zero, plain, BucketChange::Versioning(Versioning::Enabled)).unwrap();
    change(&mut zero, plain, BucketChange::Versioning(Versioning::Off)).unwrap();
    assert_eq!(settings(&zero, plain).versioning, Versioning::Suspended, "never off again");
    assert_eq!(change(&mut zero, plain, lock(None)), Err(ClusterRefusal::VersioningOff));
    change(&mut zero, plain, BucketChange::Versioning(Versioning::Enabled)).unwrap();
    assert_eq!(change(&mut zero, plain, lock(None)), Ok(ClusterDone::Done));
}

#[test]
fn every_group_hears_of_a_change_and_of_none_that_changes_nothing() {
    let mut zero = Zero::new();
    let mut replica = bare(GROUP);
    let bucket = create(&mut zero, "photos", BucketSettings::default()).unwrap().id;
    let version = |zero: &Zero| cluster_config(&zero.table).unwrap().version;
    let before = version(&zero);
    change(&mut zero, bucket, document("cors", Some("<all/>"))).unwrap();
    let after = version(&zero);
    assert!(after > before);
    change(&mut zero, bucket, document("cors", Some("<all/>"))).unwrap();
    change(&mut zero, bucket, document("lifecycle", None)).unwrap();
    assert_eq!(version(&zero), after);
    zero.drive(GROUP, &mut replica);
    assert_eq!(crate::state::rows::Head::load(&replica.table).unwrap().config, after);

    assert_eq!(change(&mut zero, BucketId(99), document("cors", None)), Err(ClusterRefusal::NoSuchBucket));
}

#[test]
fn settings_go_with_their_bucket() {
    let mut zero = Zero::new();
    let has = BucketSettings { versioning: Versioning::Enabled, ..BucketSettings::default() };
    let bucket = create(&mut zero, "photos", has.clone()).unwrap().id;
    let Ok(ClusterDone::Closing { round }) = zero.run(ClusterCommand::CloseBucket { bucket }) else {
        panic!()
    };
    assert_eq!(settings(&zero, bucket), has, "it may open again");
    zero.run(ClusterCommand::FinishCloseBucket { bucket, round, empty: true }).unwrap();
    assert!(cluster_config(&zero.table).unwrap().settings.is_empty());
    let next = create(&mut zero, "photos", BucketSettings::default()).unwrap().id;
    assert_eq!(settings(&zero, next), BucketSettings::default());
}

#[test]
fn a_change_that_is_sent_twice_happens_once() {
    let mut zero = Zero::new();
    let bucket = create(&mut zero, "photos", BucketSettings::default()).unwrap().id;
    let set = ClusterCommand::ChangeBucket { bucket, change: document("cors", Some("one")) };
    let send = |zero: &mut Zero, command: &ClusterCommand| {
        crate::state::apply_cluster(&mut zero.table, Some(id(7, 7)), command).unwrap()
    };
    let first = send(&mut zero, &set);
    change(&mut zero, bucket, document("cors", None)).unwrap();
    assert_eq!(send(&mut zero, &set), first);
    assert!(settings(&zero, bucket).documents.is_empty(), "a late duplicate does not bring it back");
}

#[test]
fn the_time_reaches_every_group_and_never_goes_back() {
    let mut zero = Zero::new();
    let mut replica = bare(GROUP);
    let time = |zero: &Zero| query_cluster(&zero.table).unwrap().time_ms;
    assert_eq!(time(&zero), 0);
    for (now_ms, expected) in [(500, 500), (400, 500), (500, 500), (501, 501)] {
        let fences = query_cluster(&zero.table).unwrap().last_fence;
        let before = time(&zero);
        zero.run(ClusterCommand::SetTime { now_ms }).unwrap();
        let told = query_cluster(&zero.table).unwrap().last_fence - fences;
        assert_eq!((time(&zero), told), (expected, u64::from(expected > before)));
        zero.drive(GROUP, &mut replica);
        assert_eq!(replica.query(&IndexQuery::Time), IndexAnswer::Time(expected));
    }
}
