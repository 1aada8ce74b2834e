//! Deletes many objects: with DeleteObjects over HTTP, and with pipelined requests over RDMA.

use super::OutageLatch;
use super::each::{METADATA_REQUESTS_IN_FLIGHT_MAX, run_concurrently};
use crate::native::error::Error;
use crate::native::retry::{RetrySafety, RetryState};
use crate::native::{Client, Route};
use tenfour_types::limits::KEY_BYTES_MAX;
use tenfour_types::native::{Precondition, Refusal, Retry};

/// S3's limit for one DeleteObjects request.
const KEYS_PER_REQUEST_MAX: usize = 1000;

impl Client {
    /// Deletes any number of objects like [`Client::delete_object`], and returns the results in order.
    pub async fn delete_many(&self, bucket: &str, keys: &[String]) -> Vec<Result<(), Error>> {
        let mut results = vec![Err(Error::Broken); keys.len()];
        let (mut batched, mut single): (Vec<usize>, Vec<usize>) =
            (0..keys.len()).partition(|index| survives_xml(&keys[*index]));
        if batched.len() < 2 || !matches!(self.choose_route().await, Ok(Route::Http(_))) {
            single.append(&mut batched);
        }
        let outage_latch = OutageLatch::default();
        for indices in batched.chunks(KEYS_PER_REQUEST_MAX) {
            let batch: Vec<&str> = indices.iter().map(|index| keys[*index].as_str()).collect();
            let request = self.delete_over_http(bucket, &batch);
            let outcomes = outage_latch.run_unless_tripped(request).await;
            for (position, &index) in indices.iter().enumerate() {
                match outcomes.as_ref().map(|outcomes| &outcomes[position]) {
                    Ok(Ok(())) => results[index] = Ok(()),
                    Ok(Err(rejection)) => match rejection.retry {
                        Retry::Never => results[index] = Err(Error::Refused(rejection.clone())),
                        Retry::OutcomeUnknown if !self.config().retry.overwrite => {
                            results[index] = Err(Error::OutcomeUnknown);
                        }
                        _ => single.push(index),
                    },
                    Err(error) => results[index] = Err(error.clone()),
                }
            }
        }
        let delete = |index: usize| self.delete_object(bucket, &keys[index], &Precondition::None);
        let deletes = single.clone().into_iter().map(delete);
        let outcomes = run_concurrently(deletes, METADATA_REQUESTS_IN_FLIGHT_MAX).await;
        for (index, outcome) in single.into_iter().zip(outcomes) {
            results[index] = outcome;
        }
        results
    }

    async fn delete_over_http(
        &self,
        bucket: &str,
        keys: &[&str],
    ) -> Result<Vec<Result<(), Refusal>>, Error> {
        let http = self.require_http("DeleteObjects")?;
        let safety = RetrySafety::safe_if(self.config().retry.overwrite);
        let mut retry_state = RetryState::new(self, safety);
        self.with_retries(&mut retry_state, |_| http.delete_objects(bucket, keys))
            .await
    }
}

/// Returns whether a key is valid, and no XML parser would reject or normalize it.
fn survives_xml(key: &str) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
        && !key.contains(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'))
}
