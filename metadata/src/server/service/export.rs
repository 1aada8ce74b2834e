//! Snapshots for a backup: frozen by a word of the asker, and then fetched piece by piece, in bounded memory.
//!
//! A snapshot holds everything that was acknowledged before it was asked for: the leader freezes after a majority has confirmed it, any other replica
//! once it has applied what the leader had by then, which who asks has found out. Of an index group it may be only what changed since
//! an earlier one. Who asks gets the number of the last fence with it, and so can tell whether the groups that it has frozen fit
//! each other. An export ends with its connection, by a word of who asked for it, or when nobody has asked for more in a day.

use crate::raft::{Failure, Tables};
use crate::raft_types::SnapshotStream;
use crate::server::Core;
use crate::server::service::request::Request;
use crate::state::{fenced_number, query_cluster};
use crate::table::{TableError, write_increment};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::net::{Begun, ExportAt, ExportRequest};
use tenfour_types::Scaled;
use tokio::sync::mpsc;

/// Exports of one replica at a time; more are refused as busy.
const EXPORTS_MAX: usize = 256;
/// An export of which nothing was asked for so long is over: the groups of a cut are read one after the other, and a large one takes hours.
const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Leadership is confirmed within this.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1500);

/// The exports under way, each with the way to the task that has it.
#[derive(Default)]
pub(crate) struct Exports(Mutex<HashMap<u64, mpsc::Sender<Request>>>);

pub(in crate::server) async fn serve(asked: Request) {
    match asked.frame.decode::<ExportRequest>() {
        Some(ExportRequest::Begin) => begin(asked).await,
        Some(ExportRequest::Next(export)) => {
            let task = asked.core.exports.0.lock().get(&export).cloned();
            match task {
                Some(task) => {
                    if let Err(error) = task.try_send(asked) {
                        error.into_inner().fail(&Failure::Busy);
                    }
                }
                None => asked.refuse("the export is over: begin another one"),
            }
        }
        Some(ExportRequest::End(export)) => {
            // Its task ends when nobody can ask it any more.
            asked.core.exports.0.lock().remove(&export);
            asked.done(&());
        }
        Some(ExportRequest::BeginAt(wanted)) => begin_at(asked, wanted).await,
        Some(ExportRequest::Forget(upto)) => {
            let tables = asked.core.group(asked.frame.group).map(|group| group.machine.tables());
            // What cannot be removed now goes with the next word.
            tokio::task::spawn_blocking(move || {
                if let Some(Tables::Index(store)) = tables.as_deref() {
                    let _ = store.forget_changed(upto);
                }
            });
            asked.done(&());
        }
        None => asked.refuse("the request for an export is not readable"),
    }
}

/// Freezes the group, and serves what is frozen until its end.
async fn begin(asked: Request) {
    let (core, group) = (Arc::clone(&asked.core), asked.frame.group);
    let Some(raft_group) = core.group(group) else { return };
    let confirmed = raft_group.raft.ensure_linearizable();
    if !matches!(tokio::time::timeout(CONFIRM_TIMEOUT.scaled(), confirmed).await, Ok(Ok(_))) {
        let leader = core.leader_of(group).filter(|(id, _)| *id != core.id);
        return asked.fail(&Failure::NotLeader(leader));
    }
    let machine = raft_group.machine.clone();
    let frozen = tokio::task::spawn_blocking(move || {
        let (table, applied) = machine.freeze()?;
        let fence = if group == 0 { query_cluster(&*table)?.last_fence } else { fenced_number(&*table)? };
        Ok::<_, TableError>((SnapshotStream::outgoing(table), applied, fence))
    });
    match frozen.await {
        Ok(Ok(frozen)) => give(asked, frozen).await,
        Ok(Err(error)) => asked.refuse(error.to_string()),
        Err(error) => asked.refuse(error.to_string()),
    }
}

/// The same by any replica of an index group, once it is as far as the leader was.
async fn begin_at(asked: Request, wanted: ExportAt) {
    let (core, group) = (Arc::clone(&asked.core), asked.frame.group);
    let Some(raft_group) = core.group(group).filter(|_| group != 0) else {
        return asked.refuse("this replica has no such index group");
    };
    if !wanted.by_leader && core.leader_of(group).is_none_or(|(id, _)| id == core.id) {
        return asked.refuse("this replica leads the group, or knows no leader");
    }
    let machine = raft_group.machine.clone();
    let mut applied = machine.applied();
    let reached = applied.wait_for(|applied| *applied >= wanted.reached);
    if !matches!(tokio::time::timeout(CONFIRM_TIMEOUT.scaled(), reached).await, Ok(Ok(_))) {
        return asked.fail(&Failure::Busy);
    }
    let frozen = tokio::task::spawn_blocking(move || {
        // Rows that are missing would pass for rows that are gone.
        if let Some(why) = machine.tables().damage() {
            return Err(TableError::Damaged(why));
        }
        let (table, applied) = machine.freeze()?;
        let fence = fenced_number(&*table)?;
        let Some(since) = wanted.since else {
            return Ok(Some((SnapshotStream::outgoing(table), applied, fence)));
        };
        let changed = match &*machine.tables() {
            Tables::Index(store) => store.changed(since, applied)?,
            Tables::Cluster(_) => None,
        };
        let stream = changed.map(|changed| {
            SnapshotStream::written_by(move |out| write_increment(&*table, &changed, out).map(drop))
        });
        Ok::<_, TableError>(stream.map(|stream| (stream, applied, fence)))
    });
    match frozen.await {
        Ok(Ok(Some(frozen))) => give(asked, frozen).await,
        Ok(Ok(None)) => asked.done(&Begun::NOT_KNOWN),
        Ok(Err(error)) => asked.refuse(error.to_string()),
        Err(error) => asked.refuse(error.to_string()),
    }
}

/// Says what was frozen, and gives it away piece by piece.
async fn give(asked: Request, (mut stream, applied, fence): (SnapshotStream, u64, u64)) {
    let core = Arc::clone(&asked.core);
    let (sender, mut wanted) = mpsc::channel(1);
    let export = rand::random_range(1..=u64::MAX);
    let Some(_registration) = Registration::take(&core, export, sender) else {
        return asked.fail(&Failure::Busy);
    };
    asked.done(&Begun { export, applied, fence });
    drop(asked);
    while let Ok(Some(next)) = tokio::time::timeout(IDLE_TIMEOUT.scaled(), wanted.recv()).await {
        match stream.next_chunk().await {
            Ok(Some(chunk)) => next.done(&&chunk[..]),
            Ok(None) => return next.done(&&[0u8; 0][..]),
            Err(error) => return next.refuse(error.to_string()),
        }
    }
}

/// An export's entry; it goes with the task, however that ends.
struct Registration {
    core: Arc<Core>,
    export: u64,
}

impl Registration {
    fn take(core: &Arc<Core>, export: u64, task: mpsc::Sender<Request>) -> Option<Self> {
        let mut exports = core.exports.0.lock();
        if exports.len() >= EXPORTS_MAX {
            return None;
        }
        exports.insert(export, task);
        Some(Self { core: Arc::clone(core), export })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.core.exports.0.lock().remove(&self.export);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{PATIENCE, PAUSE, free_address, start};
    use std::collections::BTreeMap;
    use std::io::ErrorKind;
    use std::time::Instant;
    use tenfour_metadata_client::net::{Expect, Frame, Hello, Identity, Kind, Link, Pipe, Role};
    use tenfour_rdma::ClusterKey;
    use tenfour_types::ClusterId;

    async fn ask(pipe: &Pipe, request: ExportRequest) -> Frame {
        let fill = |out: &mut Vec<u8>| {
            postcard::to_io(&request, out).map(drop).map_err(|_| ErrorKind::InvalidInput.into())
        };
        pipe.ask_within(PATIENCE, Kind::Export, 1, fill).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_export_ends_with_the_connection_of_who_asked_for_it() {
        let folder = tempfile::tempdir().unwrap();
        let peers = BTreeMap::from([(1, free_address())]);
        let server = start(1, &peers, folder.path()).await;
        let hello = Hello::new(ClusterId([1; 16]), Role::Client);
        let identity = Identity::new(ClusterKey::from_bytes([7; 32]), hello);
        let link = Link::new(peers[&1], identity, Expect::AnyReplica);
        let pipe = link.own_pipe().await.unwrap();
        let began = Instant::now();
        // One of which nothing was read yet, and one that is under way.
        for reads in [false, true] {
            let begun: Begun = loop {
                let answer = ask(&pipe, ExportRequest::Begin).await;
                if answer.kind == Kind::Done {
                    break answer.decode().unwrap();
                }
                assert!(began.elapsed() < PATIENCE, "the group has no leader");
                tokio::time::sleep(PAUSE).await;
            };
            if reads {
                assert_eq!(ask(&pipe, ExportRequest::Next(begun.export)).await.kind, Kind::Done);
            }
        }
        assert_eq!(server.core.exports.0.lock().len(), 2);
        // Without a word.
        drop(pipe);
        let tables = server.core.group(1).unwrap().machine.tables();
        let is_viewed = || matches!(&*tables, Tables::Index(store) if store.is_viewed());
        while !server.core.exports.0.lock().is_empty() || is_viewed() {
            assert!(began.elapsed() < PATIENCE, "it goes on");
            tokio::time::sleep(PAUSE).await;
        }
        drop(tables);
        server.shutdown().await;
    }
}
