//! What a node is told of the stripes whose shards it holds, and by which mark it knows who tells it.

use super::cluster::Zero;
use super::*;
use crate::state::query_cluster;
use tenfour_metadata_client::api::cluster::{ClusterCommand, ClusterDone, Founding};
use tenfour_metadata_client::api::index::{StripeFate, Waiting};
use tenfour_types::{Override, ShardIndex, TargetId};

fn at(lease: u64, counter: u64) -> StripeId {
    StripeId { meta_group: GROUP, lease: LeaseId(lease), counter }
}

fn fates(replica: &Replica, stripes: &[StripeId]) -> Vec<StripeFate> {
    match replica.query(&IndexQuery::Fates { stripes: stripes.to_vec() }) {
        IndexAnswer::Fates(fates) => fates,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_stripe_is_gone_only_when_no_commit_can_bring_it_back() {
    let mut replica = Replica::new();
    let mut put = put_command(id(1, 3), "k", 5, etag(1), Precondition::None);
    let away = Override { index: ShardIndex::new(4).unwrap(), target: TargetId(77) };
    if let IndexCommand::PutObject { stripes, .. } = &mut put {
        stripes[0].overrides = vec![away];
    }
    let named = StripeFate::Named { group: GroupId(0), overrides: vec![away] };
    assert_eq!(fates(&replica, &[at(1, 3000), at(1, 1)]), [StripeFate::Open, StripeFate::Open]);
    replica.run(id(1, 3), put).unwrap();
    assert_eq!(fates(&replica, &[at(1, 3000), at(1, 1)]), [named.clone(), StripeFate::Open]);

    // Everything below 4000 is decided: what has no row by now gets none any more.
    replica.watermark(1, 4, 0).unwrap();
    let asked = [at(1, 3000), at(1, 2999), at(1, 3999), at(1, 4000), at(2, 1)];
    let (open, gone) = (StripeFate::Open, StripeFate::Gone);
    assert_eq!(fates(&replica, &asked), [named.clone(), gone.clone(), gone.clone(), open.clone(), open]);
    let late = put_command(id(1, 5), "l", 5, etag(1), Precondition::None);
    let IndexCommand::PutObject { bucket, key, precondition, mut manifest, mut stripes } = late else {
        panic!()
    };
    stripes[0].id = at(1, 3999);
    manifest.body = Body::Extents(vec![Extent { stripe: at(1, 3999), offset: 0, bytes: 5 }]);
    let late = IndexCommand::PutObject { bucket, key, precondition, manifest, stripes };
    assert!(replica.run(id(1, 5), late).is_err(), "what was called gone stays gone");

    // Replaced: its row stays for as long as somebody may read it.
    replica.run(id(1, 6), delete_command("k")).unwrap();
    assert_eq!(fates(&replica, &[at(1, 3000)]), [named]);
    replica.settle();
    assert_eq!(fates(&replica, &[at(1, 3000)]), [gone]);
}

#[test]
fn a_dead_lease_decides_all_its_stripes_and_what_was_never_heard_of_is_not_called_gone() {
    let mut replica = Replica::new();
    replica.run(id(1, 3), put_command(id(1, 3), "k", 5, etag(1), Precondition::None)).unwrap();
    replica.fence(Fence::LeaseEnded(LeaseId(1)));
    let named = StripeFate::Named { group: GroupId(0), overrides: Vec::new() };
    let asked = [at(1, 3000), at(1, u64::MAX), at(2, 1), at(3, 1)];
    assert_eq!(fates(&replica, &asked), [named, StripeFate::Gone, StripeFate::Open, StripeFate::Unknown]);
    let elsewhere = StripeId { meta_group: MetaGroupId(2), ..at(1, 1) };
    assert_eq!(fates(&replica, &[elsewhere]), [StripeFate::Unknown], "another group's");
    // So many leases come and go that the first are forgotten: their stripes are gone all the same.
    for lease in 3..200 {
        replica.fence(Fence::LeaseGranted(LeaseId(lease)));
        replica.fence(Fence::LeaseEnded(LeaseId(lease)));
    }
    replica.settle();
    assert_eq!(
        fates(&replica, &[at(3, 1), at(1, 1), at(2, 1)]),
        [StripeFate::Gone, StripeFate::Gone, StripeFate::Open]
    );
    assert_eq!(fates(&replica, &[at(200, 1)]), [StripeFate::Unknown]);
}

#[test]
fn a_state_has_one_mark_and_only_who_names_it_replaces_it() {
    let mut zero = Zero::new();
    let founding = |zero: &Zero| query_cluster(&zero.table).unwrap().founding;
    assert_eq!(founding(&zero), None);
    let [first, second, all] =
        [(1, false), (2, false), (1, true)].map(|(mark, adopts_all)| Founding { mark, adopts_all });
    let mut found = |replaces, founding| zero.run(ClusterCommand::Found { replaces, founding });
    assert_eq!(found(None, first), Ok(ClusterDone::Founding(first)));
    assert_eq!(found(None, second), Ok(ClusterDone::Founding(first)), "one of several that come together");
    assert_eq!(found(Some(9), second), Ok(ClusterDone::Founding(first)));
    assert_eq!(found(Some(1), all), Ok(ClusterDone::Founding(all)));
    assert_eq!(found(Some(1), second), Ok(ClusterDone::Founding(second)));
    assert_eq!(founding(&zero), Some(second));
}

#[test]
fn who_holds_a_lease_is_told_what_waits_for_its_readers_and_when_it_only_needs_another_watermark() {
    let mut replica = Replica::new();
    let waiting = |replica: &Replica| match replica.query(&IndexQuery::Waiting) {
        IndexAnswer::Waiting(waiting) => waiting,
        other => panic!("{other:?}"),
    };
    replica.run(id(1, 1), put_command(id(1, 1), "k", 9000 * MIB, etag(1), Precondition::None)).unwrap();
    assert_eq!(waiting(&replica), None);
    replica.run(id(1, 2), delete_command("k")).unwrap();
    let since = replica.index;
    let held = Some(Waiting { since, may_go: false });
    assert_eq!(waiting(&replica), held);
    replica.watermark(1, 0, since).unwrap();
    assert_eq!(waiting(&replica), held, "the other lease may read it");
    replica.watermark(2, 0, since).unwrap();
    let mut rounds = 0;
    while let Some(left) = waiting(&replica) {
        assert_eq!(left, Waiting { since, may_go: true });
        replica.watermark(2, 0, since).unwrap();
        rounds += 1;
    }
    assert!((2..9).contains(&rounds), "900 stripes go a part at a time: {rounds}");
    assert_eq!(replica.live(), []);
}
