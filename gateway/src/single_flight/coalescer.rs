//! One question for all who ask it at the same time.
//!
//! The first few ask at once, each for itself. Who comes while their answers are awaited shares the next question, which is sent when one of
//! these answers has come.
//!
//! Invariant: an answer goes only to those who had asked before its question was sent, so linearizable reads stay linearizable.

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

/// Questions of the same words that are on their way at once. With more, who shares one waits less; with one, two clients would slow each
/// other down.
const IN_FLIGHT_MAX: usize = 4;
/// Who has got no answer together with others by then asks for itself.
const SHARED_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Coalescer<K: Hash + Eq, A> {
    entries: Mutex<HashMap<Arc<K>, KeyState<K, A>>>,
}

/// `None`: it came to nothing.
type SharedResponse<A> = Shared<BoxFuture<'static, Option<A>>>;

/// What is asked now, and what will be.
struct KeyState<K: Hash + Eq, A> {
    key: Arc<K>,
    /// Questions that are on their way: at least one.
    in_flight: usize,
    next: Option<Round<K, A>>,
}

/// The next question, of all who have come since the last one was sent.
struct Round<K: Hash + Eq, A> {
    send: oneshot::Sender<Permit<K, A>>,
    response: SharedResponse<A>,
}

/// A question may be on its way. When it ends the next round begins.
struct Permit<K: Hash + Eq, A> {
    coalescer: Arc<Coalescer<K, A>>,
    key: Arc<K>,
}

enum Admission<K: Hash + Eq, A> {
    Immediate(Permit<K, A>),
    Joined(SharedResponse<A>),
}

impl<K: Hash + Eq, A> Default for Coalescer<K, A> {
    fn default() -> Self {
        Self { entries: Mutex::default() }
    }
}

impl<K, A> Coalescer<K, A>
where
    K: Hash + Eq + Send + Sync + 'static,
    A: Clone + Send + Sync + 'static,
{
    /// The answer to a question that is sent after this was called, and whether it was shared.
    pub(super) async fn run<F, E>(
        self: &Arc<Self>,
        key: K,
        send_query: impl Fn() -> F + Send + Sync,
    ) -> Result<(A, bool), E>
    where
        F: Future<Output = Result<A, E>> + Send + 'static,
    {
        let query: Admission<K, A> = self.enter(key, &send_query);
        match query {
            Admission::Immediate(permit) => {
                let response: Result<A, E> = send_query().await;
                drop(permit);
                response.map(|response| (response, false))
            }
            Admission::Joined(response) => match timeout(SHARED_TIMEOUT.scaled(), response).await {
                Ok(Some(response)) => Ok((response, true)),
                _ => send_query().await.map(|response| (response, false)),
            },
        }
    }

    fn enter<F, E>(self: &Arc<Self>, key: K, send_query: &impl Fn() -> F) -> Admission<K, A>
    where
        F: Future<Output = Result<A, E>> + Send + 'static,
    {
        let mut entries = self.entries.lock();
        let key: Arc<K> = match entries.get_mut(&key) {
            Some(state) if state.in_flight >= IN_FLIGHT_MAX => {
                let next: &Round<K, A> = state.next.get_or_insert_with(|| Round::new(send_query()));
                return Admission::Joined(next.response.clone());
            }
            Some(state) => {
                state.in_flight += 1;
                Arc::clone(&state.key)
            }
            None => {
                let key = Arc::new(key);
                let state = KeyState { key: Arc::clone(&key), in_flight: 1, next: None };
                entries.insert(Arc::clone(&key), state);
                key
            }
        };
        Admission::Immediate(Permit { coalescer: Arc::clone(self), key })
    }
}

impl<K, A> Round<K, A>
where
    K: Hash + Eq + Send + Sync + 'static,
    A: Clone + Send + Sync + 'static,
{
    /// `asking` begins when it may. Whoever waits drives it, so that nobody has to stay for the others.
    fn new<E>(query: impl Future<Output = Result<A, E>> + Send + 'static) -> Self {
        let (send, permit_receiver) = oneshot::channel::<Permit<K, A>>();
        let response = async move {
            let _permit: Permit<K, A> = permit_receiver.await.ok()?;
            query.await.ok()
        };
        Self { send, response: response.boxed().shared() }
    }
}

impl<K: Hash + Eq, A> Drop for Permit<K, A> {
    fn drop(&mut self) {
        let next: Option<Round<K, A>> = {
            let mut entries = self.coalescer.entries.lock();
            let Some(state) = entries.get_mut(&self.key) else { return };
            let next = state.next.take();
            state.in_flight -= usize::from(next.is_none());
            if state.in_flight == 0 {
                entries.remove(&self.key);
            }
            next
        };
        // Outside the lock: when all who waited have gone, the permit comes back at once.
        if let Some(Round { send, response }) = next {
            drop(send.send(Self { coalescer: Arc::clone(&self.coalescer), key: Arc::clone(&self.key) }));
            drop(response);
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

    /// Questions that are answered when they are let through, with how many were sent before.
    #[derive(Clone)]
    struct MockService {
        sent: Arc<AtomicU64>,
        gate: Arc<Semaphore>,
    }

    impl MockService {
        fn closed() -> Self {
            Self { sent: Arc::default(), gate: Arc::new(Semaphore::new(0)) }
        }

        fn respond(&self) -> impl Future<Output = Result<u64, ()>> + Send + use<> {
            let this = self.clone();
            async move {
                let number = this.sent.fetch_add(1, Ordering::SeqCst);
                this.gate.acquire().await.unwrap().forget();
                Ok(number)
            }
        }

        fn sent(&self) -> u64 {
            self.sent.load(Ordering::SeqCst)
        }
    }

    async fn settle() {
        for _ in 0..100 {
            yield_now().await;
        }
    }

    #[tokio::test]
    async fn thousand_concurrent_callers_send_five_queries() {
        let (coalescer, service) = (TestCoalescer::default(), MockService::closed());
        let all = (0..1000).map(|_| {
            let (coalescer, service) = (coalescer.clone(), service.clone());
            tokio::spawn(async move { coalescer.run("hot", || service.respond()).await })
        });
        let all: Vec<_> = all.collect();
        settle().await;
        assert_eq!(service.sent(), IN_FLIGHT_MAX as u64);
        service.gate.add_permits(10);
        let responses = join_all(all).await.into_iter().map(|response| response.unwrap().unwrap());
        assert_eq!(responses.filter(|(_, is_shared)| *is_shared).count(), 1000 - IN_FLIGHT_MAX);
        assert_eq!(service.sent(), IN_FLIGHT_MAX as u64 + 1);
        assert!(coalescer.entries.lock().is_empty(), "nothing is left behind");
    }

    #[tokio::test]
    async fn different_keys_do_not_block_each_other() {
        let (coalescer, service) = (TestCoalescer::default(), MockService::closed());
        let query = |key| {
            let (coalescer, service) = (coalescer.clone(), service.clone());
            tokio::spawn(async move { coalescer.run(key, || service.respond()).await })
        };
        let mut all: Vec<_> = (0..20).map(|_| query("hot")).collect();
        settle().await;
        all.push(query("cold"));
        settle().await;
        assert_eq!(service.sent(), IN_FLIGHT_MAX as u64 + 1);
        service.gate.add_permits(10);
        assert!(join_all(all).await.into_iter().all(|response| response.unwrap().is_ok()));
    }

    /// A register that others write to while many read it: no read may miss what was written before it began.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn responses_are_never_stale() {
        let (coalescer, register) = (TestCoalescer::default(), Arc::<AtomicU64>::default());
        let read = |register: Arc<AtomicU64>| async move {
            // What is answered is true at the earliest moment that it can be.
            let seen = register.load(Ordering::SeqCst);
            for _ in 0..seen % 7 {
                yield_now().await;
            }
            Ok::<u64, ()>(seen)
        };
        let readers = (0..64).map(|_| {
            let (coalescer, register) = (coalescer.clone(), register.clone());
            tokio::spawn(async move {
                let mut shared = 0;
                for _ in 0..500 {
                    let before = register.fetch_add(1, Ordering::SeqCst) + 1;
                    let (seen, is_shared) = coalescer.run("hot", || read(register.clone())).await.unwrap();
                    assert!(seen >= before, "{seen} was read after {before} had been written");
                    shared += u64::from(is_shared);
                }
                shared
            })
        });
        let shared: u64 = join_all(readers).await.into_iter().map(Result::unwrap).sum();
        assert!(shared > 0, "no query was shared");
    }

    #[tokio::test]
    async fn cancellation_or_failure_affects_one_caller() {
        let (coalescer, service) = (TestCoalescer::default(), MockService::closed());
        let query = || {
            let (coalescer, service) = (coalescer.clone(), service.clone());
            tokio::spawn(async move { coalescer.run("hot", || service.respond()).await })
        };
        let first: Vec<_> = (0..IN_FLIGHT_MAX).map(|_| query()).collect();
        settle().await;
        let mut others: Vec<_> = (0..10).map(|_| query()).collect();
        settle().await;
        // The first of the round goes before it begins, the second while its question is on its way.
        others.remove(0).abort();
        first.iter().for_each(JoinHandle::abort);
        settle().await;
        assert_eq!(service.sent(), IN_FLIGHT_MAX as u64 + 1);
        others.remove(0).abort();
        settle().await;
        service.gate.add_permits(1);
        assert!(join_all(others).await.into_iter().all(|response| response.unwrap().unwrap().1));
        assert!(coalescer.entries.lock().is_empty());

        // The question that is shared fails, and each of the others asks for itself.
        let failures = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let all = (0..IN_FLIGHT_MAX + 5).map(|_| {
            let (coalescer, failures, gate) = (coalescer.clone(), failures.clone(), gate.clone());
            tokio::spawn(async move {
                let send_query = || {
                    let (failures, gate) = (failures.clone(), gate.clone());
                    async move {
                        gate.acquire().await.unwrap().forget();
                        let number = failures.fetch_add(1, Ordering::SeqCst);
                        if number == IN_FLIGHT_MAX as u64 { Err(()) } else { Ok(number) }
                    }
                };
                coalescer.run("hot", send_query).await
            })
        });
        let all: Vec<_> = all.collect();
        settle().await;
        gate.add_permits(100);
        assert!(join_all(all).await.into_iter().all(|response| response.unwrap().is_ok()));
        assert!(coalescer.entries.lock().is_empty());
    }

    #[tokio::test]
    async fn abandoned_round_does_not_block_others() {
        let (coalescer, service) = (TestCoalescer::default(), MockService::closed());
        let query = || {
            let (coalescer, service) = (coalescer.clone(), service.clone());
            tokio::spawn(async move { coalescer.run("hot", || service.respond()).await })
        };
        let first: Vec<_> = (0..IN_FLIGHT_MAX).map(|_| query()).collect();
        settle().await;
        let others: Vec<_> = (0..10).map(|_| query()).collect();
        settle().await;
        others.iter().for_each(JoinHandle::abort);
        settle().await;
        service.gate.add_permits(IN_FLIGHT_MAX);
        assert!(join_all(first).await.into_iter().all(|response| response.unwrap().is_ok()));
        assert!(coalescer.entries.lock().is_empty());
        assert_eq!(service.sent(), IN_FLIGHT_MAX as u64);
    }
}
