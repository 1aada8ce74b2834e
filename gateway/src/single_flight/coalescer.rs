//! Coalesces concurrent identical queries. Queries are identical if they have the same key, of type
//! `K`. `A` is the type of the response.
//!
//! The first `QUERIES_IN_FLIGHT_MAX` callers send their own queries immediately. Callers that
//! arrive while those queries are in flight wait for one *shared query*, which is sent as soon as
//! an earlier query completes.
//!
//! Invariant: a response goes only to callers that arrived before its query was sent, so
//! linearizable reads stay linearizable.

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Maximum number of identical queries in flight. With a higher limit, callers wait less for a
/// shared query, but more queries are sent. With a limit of one, even two concurrent callers would
/// have to wait for each other.
const QUERIES_IN_FLIGHT_MAX: usize = 4;
/// A caller that receives no shared response within this time sends its own query.
const SHARED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Coalescer<K: Hash + Eq, A> {
    state_by_key: Mutex<HashMap<Arc<K>, KeyState<K, A>>>,
}

/// A future for the response to a shared query. Resolves to `None` if the query failed.
type SharedResponseFuture<A> = Shared<BoxFuture<'static, Option<A>>>;

/// The queries in flight for one key, and the shared query that will be sent next.
struct KeyState<K: Hash + Eq, A> {
    key: Arc<K>,
    /// Number of queries in flight; at least one.
    in_flight_count: usize,
    next_query: Option<SharedQuery<K, A>>,
}

/// A query that is waiting to be sent. All callers that arrive before it is sent share its
/// response.
struct SharedQuery<K: Hash + Eq, A> {
    permit_sender: oneshot::Sender<QueryPermit<K, A>>,
    response_future: SharedResponseFuture<A>,
}

/// Permission to have one query in flight. A dropped permit passes to the waiting shared query, if
/// there is one.
struct QueryPermit<K: Hash + Eq, A> {
    coalescer: Arc<Coalescer<K, A>>,
    key: Arc<K>,
}

enum Admission<K: Hash + Eq, A> {
    SendOwnQuery(QueryPermit<K, A>),
    JoinSharedQuery(SharedResponseFuture<A>),
}

impl<K: Hash + Eq, A> Default for Coalescer<K, A> {
    fn default() -> Self {
        Self {
            state_by_key: Mutex::default(),
        }
    }
}

impl<K, A> Coalescer<K, A>
where
    K: Hash + Eq + Send + Sync + 'static,
    A: Clone + Send + Sync + 'static,
{
    /// Returns the response to a query that was sent after this call started. The flag is true if
    /// that query was shared with other callers.
    pub(super) async fn send_or_join<F, E>(
        self: &Arc<Self>,
        key: K,
        send_query: impl Fn() -> F + Send + Sync,
    ) -> Result<(A, bool), E>
    where
        F: Future<Output = Result<A, E>> + Send + 'static,
    {
        let admission: Admission<K, A> = self.admit(key, &send_query);
        match admission {
            Admission::SendOwnQuery(permit) => {
                let result: Result<A, E> = send_query().await;
                drop(permit);
                result.map(|response| (response, false))
            }
            Admission::JoinSharedQuery(response_future) => {
                match timeout(SHARED_RESPONSE_TIMEOUT.scaled(), response_future).await {
                    Ok(Some(response)) => Ok((response, true)),
                    _ => send_query().await.map(|response| (response, false)),
                }
            }
        }
    }

    fn admit<F, E>(self: &Arc<Self>, key: K, send_query: &impl Fn() -> F) -> Admission<K, A>
    where
        F: Future<Output = Result<A, E>> + Send + 'static,
    {
        let mut state_by_key = self.state_by_key.lock();
        let key: Arc<K> = match state_by_key.get_mut(&key) {
            Some(state) if state.in_flight_count >= QUERIES_IN_FLIGHT_MAX => {
                let next_query: &SharedQuery<K, A> = state
                    .next_query
                    .get_or_insert_with(|| SharedQuery::new(send_query()));
                return Admission::JoinSharedQuery(next_query.response_future.clone());
            }
            Some(state) => {
                state.in_flight_count += 1;
                Arc::clone(&state.key)
            }
            None => {
                let key = Arc::new(key);
                let state = KeyState {
                    key: Arc::clone(&key),
                    in_flight_count: 1,
                    next_query: None,
                };
                state_by_key.insert(Arc::clone(&key), state);
                key
            }
        };
        Admission::SendOwnQuery(QueryPermit {
            coalescer: Arc::clone(self),
            key,
        })
    }
}

impl<K, A> SharedQuery<K, A>
where
    K: Hash + Eq + Send + Sync + 'static,
    A: Clone + Send + Sync + 'static,
{
    /// Wraps `query` so that it starts once it receives a permit. Any waiting caller can drive the
    /// query by polling it, so cancelling one caller does not affect the others.
    fn new<E>(query: impl Future<Output = Result<A, E>> + Send + 'static) -> Self {
        let (permit_sender, permit_receiver) = oneshot::channel::<QueryPermit<K, A>>();
        let response_future = async move {
            let _permit: QueryPermit<K, A> = permit_receiver.await.ok()?;
            query.await.ok()
        };
        Self {
            permit_sender,
            response_future: response_future.boxed().shared(),
        }
    }
}

impl<K: Hash + Eq, A> Drop for QueryPermit<K, A> {
    fn drop(&mut self) {
        let next_query: Option<SharedQuery<K, A>> = {
            let mut state_by_key = self.coalescer.state_by_key.lock();
            let Some(state) = state_by_key.get_mut(&self.key) else {
                return;
            };
            let next_query = state.next_query.take();
            state.in_flight_count -= usize::from(next_query.is_none());
            if state.in_flight_count == 0 {
                state_by_key.remove(&self.key);
            }
            next_query
        };
        // Send the permit outside the lock. If all waiting callers are gone, the permit is dropped
        // immediately, and this `drop` runs again and takes the lock.
        if let Some(SharedQuery {
            permit_sender,
            response_future,
        }) = next_query
        {
            drop(permit_sender.send(Self {
                coalescer: Arc::clone(&self.coalescer),
                key: Arc::clone(&self.key),
            }));
            drop(response_future);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tokio::sync::Semaphore;
    use tokio::task::{JoinHandle, yield_now};

    type TestCoalescer = Arc<Coalescer<&'static str, u64>>;

    /// A mock service. Each query waits for a permit from `gate`, and then returns its sequence
    /// number.
    #[derive(Clone)]
    struct MockService {
        sent_count: Arc<AtomicU64>,
        gate: Arc<Semaphore>,
    }

    impl MockService {
        fn with_closed_gate() -> Self {
            Self {
                sent_count: Arc::default(),
                gate: Arc::new(Semaphore::new(0)),
            }
        }

        fn respond(&self) -> impl Future<Output = Result<u64, ()>> + Send + use<> {
            let service = self.clone();
            async move {
                let sequence_number = service.sent_count.fetch_add(1, Ordering::SeqCst);
                service.gate.acquire().await.unwrap().forget();
                Ok(sequence_number)
            }
        }

        fn sent_count(&self) -> u64 {
            self.sent_count.load(Ordering::SeqCst)
        }
    }

    async fn yield_to_tasks() {
        for _ in 0..100 {
            yield_now().await;
        }
    }

    #[tokio::test]
    async fn thousand_concurrent_callers_send_five_queries() {
        let coalescer = TestCoalescer::default();
        let service = MockService::with_closed_gate();
        let caller_tasks = (0..1000).map(|_| {
            let coalescer = coalescer.clone();
            let service = service.clone();
            tokio::spawn(async move { coalescer.send_or_join("hot", || service.respond()).await })
        });
        let caller_tasks: Vec<_> = caller_tasks.collect();
        yield_to_tasks().await;
        assert_eq!(service.sent_count(), QUERIES_IN_FLIGHT_MAX as u64);
        service.gate.add_permits(10);
        let responses = join_all(caller_tasks)
            .await
            .into_iter()
            .map(|response| response.unwrap().unwrap());
        assert_eq!(
            responses.filter(|(_, is_shared)| *is_shared).count(),
            1000 - QUERIES_IN_FLIGHT_MAX
        );
        assert_eq!(service.sent_count(), QUERIES_IN_FLIGHT_MAX as u64 + 1);
        assert!(
            coalescer.state_by_key.lock().is_empty(),
            "no entries should remain"
        );
    }

    #[tokio::test]
    async fn different_keys_do_not_block_each_other() {
        let coalescer = TestCoalescer::default();
        let service = MockService::with_closed_gate();
        let spawn_caller = |key| {
            let coalescer = coalescer.clone();
            let service = service.clone();
            tokio::spawn(async move { coalescer.send_or_join(key, || service.respond()).await })
        };
        let mut caller_tasks: Vec<_> = (0..20).map(|_| spawn_caller("hot")).collect();
        yield_to_tasks().await;
        caller_tasks.push(spawn_caller("cold"));
        yield_to_tasks().await;
        assert_eq!(service.sent_count(), QUERIES_IN_FLIGHT_MAX as u64 + 1);
        service.gate.add_permits(10);
        assert!(
            join_all(caller_tasks)
                .await
                .into_iter()
                .all(|response| response.unwrap().is_ok())
        );
    }

    /// Each task increments a shared counter, and then reads it through the coalescer. The read
    /// must always include that task's own increment.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn responses_are_never_stale() {
        let coalescer = TestCoalescer::default();
        let counter = Arc::<AtomicU64>::default();
        let read_counter = |counter: Arc<AtomicU64>| async move {
            // Read before yielding, so that the response is as stale as linearizability allows.
            let value_read = counter.load(Ordering::SeqCst);
            for _ in 0..value_read % 7 {
                yield_now().await;
            }
            Ok::<u64, ()>(value_read)
        };
        let reader_tasks = (0..64).map(|_| {
            let coalescer = coalescer.clone();
            let counter = counter.clone();
            tokio::spawn(async move {
                let mut shared_count = 0;
                for _ in 0..500 {
                    let value_written = counter.fetch_add(1, Ordering::SeqCst) + 1;
                    let (value_read, is_shared) = coalescer
                        .send_or_join("hot", || read_counter(counter.clone()))
                        .await
                        .unwrap();
                    assert!(
                        value_read >= value_written,
                        "{value_read} was read after {value_written} had been written"
                    );
                    shared_count += u64::from(is_shared);
                }
                shared_count
            })
        });
        let shared_count: u64 = join_all(reader_tasks)
            .await
            .into_iter()
            .map(Result::unwrap)
            .sum();
        assert!(shared_count > 0, "no query was shared");
    }

    #[tokio::test]
    async fn cancellation_or_failure_does_not_fail_other_callers() {
        let coalescer = TestCoalescer::default();
        let service = MockService::with_closed_gate();
        let spawn_caller = || {
            let coalescer = coalescer.clone();
            let service = service.clone();
            tokio::spawn(async move { coalescer.send_or_join("hot", || service.respond()).await })
        };
        let initial_callers: Vec<_> = (0..QUERIES_IN_FLIGHT_MAX).map(|_| spawn_caller()).collect();
        yield_to_tasks().await;
        let mut waiting_callers: Vec<_> = (0..10).map(|_| spawn_caller()).collect();
        yield_to_tasks().await;
        // Cancel two of the callers that wait for the shared query: one before the query starts,
        // and one while it is in flight.
        waiting_callers.remove(0).abort();
        initial_callers.iter().for_each(JoinHandle::abort);
        yield_to_tasks().await;
        assert_eq!(service.sent_count(), QUERIES_IN_FLIGHT_MAX as u64 + 1);
        waiting_callers.remove(0).abort();
        yield_to_tasks().await;
        service.gate.add_permits(1);
        assert!(
            join_all(waiting_callers)
                .await
                .into_iter()
                .all(|response| response.unwrap().unwrap().1)
        );
        assert!(coalescer.state_by_key.lock().is_empty());

        // The shared query fails, and each of its callers sends its own query.
        let query_count = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let caller_tasks = (0..QUERIES_IN_FLIGHT_MAX + 5).map(|_| {
            let coalescer = coalescer.clone();
            let query_count = query_count.clone();
            let gate = gate.clone();
            tokio::spawn(async move {
                let send_query = || {
                    let query_count = query_count.clone();
                    let gate = gate.clone();
                    async move {
                        gate.acquire().await.unwrap().forget();
                        let sequence_number = query_count.fetch_add(1, Ordering::SeqCst);
                        if sequence_number == QUERIES_IN_FLIGHT_MAX as u64 {
                            Err(())
                        } else {
                            Ok(sequence_number)
                        }
                    }
                };
                coalescer.send_or_join("hot", send_query).await
            })
        });
        let caller_tasks: Vec<_> = caller_tasks.collect();
        yield_to_tasks().await;
        gate.add_permits(100);
        assert!(
            join_all(caller_tasks)
                .await
                .into_iter()
                .all(|response| response.unwrap().is_ok())
        );
        assert!(coalescer.state_by_key.lock().is_empty());
    }

    #[tokio::test]
    async fn abandoned_shared_query_does_not_block_others() {
        let coalescer = TestCoalescer::default();
        let service = MockService::with_closed_gate();
        let spawn_caller = || {
            let coalescer = coalescer.clone();
            let service = service.clone();
            tokio::spawn(async move { coalescer.send_or_join("hot", || service.respond()).await })
        };
        let initial_callers: Vec<_> = (0..QUERIES_IN_FLIGHT_MAX).map(|_| spawn_caller()).collect();
        yield_to_tasks().await;
        let waiting_callers: Vec<_> = (0..10).map(|_| spawn_caller()).collect();
        yield_to_tasks().await;
        waiting_callers.iter().for_each(JoinHandle::abort);
        yield_to_tasks().await;
        service.gate.add_permits(QUERIES_IN_FLIGHT_MAX);
        assert!(
            join_all(initial_callers)
                .await
                .into_iter()
                .all(|response| response.unwrap().is_ok())
        );
        assert!(coalescer.state_by_key.lock().is_empty());
        assert_eq!(service.sent_count(), QUERIES_IN_FLIGHT_MAX as u64);
    }
}
