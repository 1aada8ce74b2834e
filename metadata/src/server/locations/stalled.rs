//! Moves that do not go on.
//!
//! A copy may take hours, and only the two replicas know how far it is. But whoever leads the group greets the new replica first, each time that it is asked to
//! teach it, and refuses at once when that does not answer. So a move is judged by its refusals, and not by how long it takes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::GroupMove;
use tenfour_metadata_client::client::MetadataError;
use tenfour_types::Scaled;

/// A move is given up when every step was refused for so long.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(600);
/// For so long after that no group moves to the same replica by itself: the leader of group 0 may reach it where the group's leader does not, and would begin
/// the same move again.
const AVOIDED_FOR: Duration = Duration::from_secs(3600);

/// What the leader of group 0 has seen of them since it leads.
#[derive(Default)]
pub(super) struct Stalled {
    /// The move whose last steps were refused, and since when.
    refused: Option<(GroupMove, Instant)>,
    /// Replicas to which a move was given up, and when.
    given_up: BTreeMap<u64, Instant>,
}

impl Stalled {
    /// Notes what came of a step that was taken at this time, and says whether the move is to be given up.
    pub(super) fn is_over(
        &mut self,
        current: &GroupMove,
        step: &Result<(), MetadataError>,
        now: Instant,
    ) -> bool {
        let known = self.refused.take().filter(|(refused, _)| refused == current);
        if current.is_given_up || !matches!(step, Err(MetadataError::Refused(_))) {
            return false;
        }
        let since = known.map_or(now, |(_, since)| since);
        self.refused = Some((current.clone(), since));
        let is_over = now.saturating_duration_since(since) >= GIVEN_UP_AFTER.scaled();
        if is_over {
            self.given_up.insert(current.to, now);
        }
        is_over
    }

    /// Whether the last step was refused.
    pub(super) fn is_refused(&self) -> bool {
        self.refused.is_some()
    }

    /// Whether groups do not move to a replica by themselves.
    pub(super) fn avoids(&self, replica: u64, now: Instant) -> bool {
        let since = self.given_up.get(&replica);
        since.is_some_and(|since| now.saturating_duration_since(*since) < AVOIDED_FOR.scaled())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::MetaGroupId;

    const MINUTE: Duration = Duration::from_secs(60);

    fn to(replica: u64) -> GroupMove {
        GroupMove { group: MetaGroupId(1), from: 1, to: replica, is_given_up: false }
    }

    fn refused() -> Result<(), MetadataError> {
        Err(MetadataError::Refused("cannot reach it".to_owned()))
    }

    #[test]
    fn a_move_is_given_up_when_it_was_refused_for_ten_minutes_and_nothing_goes_there_for_an_hour() {
        let (mut stalled, start) = (Stalled::default(), Instant::now());
        for minute in 0u32..10 {
            assert!(!stalled.is_over(&to(4), &refused(), start + minute * MINUTE), "after {minute} minutes");
        }
        assert!(!stalled.avoids(4, start + 9 * MINUTE));
        let end = start + 10 * MINUTE;
        assert!(stalled.is_over(&to(4), &refused(), end));
        assert!(stalled.is_over(&to(4), &refused(), end), "group 0 may not have decided");
        let given_up = GroupMove { is_given_up: true, ..to(4) };
        assert!(!stalled.is_over(&given_up, &refused(), end), "it is taken back, however long that takes");
        // The same move, by command.
        assert!(!stalled.is_over(&to(4), &refused(), end + MINUTE));
        assert!(stalled.avoids(4, end + 59 * MINUTE) && !stalled.avoids(5, end));
        assert!(!stalled.avoids(4, end + 60 * MINUTE));
    }

    #[test]
    fn a_copy_may_take_days_when_the_new_replica_answers() {
        let (mut stalled, start) = (Stalled::default(), Instant::now());
        for minute in 0u32..3000 {
            // It learns, and is started again now and then.
            let step = if minute % 9 == 0 { Err(MetadataError::OutcomeUnknown) } else { refused() };
            assert!(!stalled.is_over(&to(4), &step, start + minute * MINUTE), "after {minute} minutes");
        }
        // Without a leader of the group nobody knows of the new replica.
        let nobody = Err(MetadataError::Unavailable("the group has no leader".to_owned()));
        assert!(!stalled.is_over(&to(4), &nobody, start + 4000 * MINUTE));
        assert!(!stalled.is_over(&to(4), &refused(), start + 4001 * MINUTE));
        assert!(!stalled.is_over(&to(5), &refused(), start + 4020 * MINUTE), "another move");
    }
}
