//! `tenfour admin restore-metadata`: a cluster whose metadata is lost, brought back from a backup on its nodes' disks, or from the one replica that is left.
//!
//! It wires what reads the disks (`tenfour_node::offline_recovery`) to what founds replicas (`tenfour_metadata::restore`), and says what it finds. Of a
//! cluster of this machine nothing runs meanwhile: its folder is locked, and every target is. Of one of machines the nodes run, and no replica.

mod choice;
mod live_replicas;
mod plan;
mod report;

use anyhow::{Context, Result, anyhow, bail};
use choice::{BackupFilter, choose, list, parse_time};
use live_replicas::RestoreSource;
use report::{DifferenceLog, print_comparison, print_key_status};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tenfour_daemon::config::ClusterSection;
use tenfour_daemon::local::stopped::StoppedCluster;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata::restore::{
    Comparison, ReplicaLocation, RestoreError, RestoreFrom, RestoreInput, Restored, Survivor,
    is_uninitialised, is_vacant, restore, resume,
};
use tenfour_metadata_client::backup::{GroupSnapshot, StoredShard};
use tenfour_node::offline_recovery::{NodeAddress, RecoveryDisks};
use tenfour_report::units::{ByteSize, age};
use tenfour_types::HostPort;
use tokio::runtime::Handle;

/// Options of `tenfour admin restore-metadata`.
#[derive(clap::Args, Clone, Debug)]
pub struct RestoreArguments {
    /// Folder of a cluster of `tenfour up` that is stopped.
    #[arg(long, value_name = "DIR", default_value = "tenfour-data")]
    data: PathBuf,
    /// For a cluster of machines: the file for all hosts, or that of this host's metadata replica, which is restored while the nodes run.
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    config: Option<PathBuf>,
    /// Which host of a file for all hosts this is; the one that is called like this machine by default.
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// With --config: addresses of one or more nodes; the others are discovered from them [default: the nodes in a file for all hosts].
    #[arg(long, value_name = "ADDRESS:PORT,…", value_delimiter = ',', requires = "config")]
    nodes: Vec<String>,
    /// With --config: instead of nodes that run, folders of targets that this machine can reach, of at least 10 of 14 nodes.
    #[arg(long, value_name = "DIR,…", value_delimiter = ',', requires = "config", conflicts_with = "nodes")]
    targets: Vec<PathBuf>,
    /// With --config: where to put the folders of all replicas, to be taken to their machines.
    #[arg(long, value_name = "DIR", requires = "config")]
    into: Option<PathBuf>,
    /// Which backup, by its number [default: the newest that can be restored].
    #[arg(long, value_name = "N")]
    backup: Option<u64>,
    /// The newest backup that was taken at this time or before: 2026-12-24T09:30:00Z, or how long ago it was, like 90min.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "backup")]
    before: Option<u64>,
    /// Instead of a backup, take what the one replica has that is left, whose folder this is: the others are gone for good.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["backup", "before", "list"])]
    from_replica: Option<PathBuf>,
    /// With --from-replica: do not hold what it has against the nodes' disks. That is quick, and right when the replica was not behind.
    #[arg(long, requires = "from_replica")]
    skip_disks: bool,
    /// With --from-replica: what the others had and this one had not is to be lost.
    #[arg(long, requires = "from_replica")]
    yes: bool,
    /// Move what is left of the metadata aside, and restore all the same.
    #[arg(long)]
    replace: bool,
    /// Only show which backups there are.
    #[arg(long)]
    list: bool,
}

/// How the disks are read.
enum DiskSource {
    Directories(Vec<PathBuf>),
    Nodes(Vec<NodeAddress>),
    /// Not at all.
    Skipped,
}

/// What is restored, and where.
struct RestoreJob {
    section: ClusterSection,
    /// Those that are built here.
    replicas: BTreeMap<u64, ReplicaLocation>,
    /// Those that join them later.
    others: BTreeMap<u64, HostPort>,
    shards: DiskSource,
    /// Where the ids of stripes go that the restored state and the disks do not agree on.
    report: PathBuf,
    /// The master keys of this machine's gateways.
    masters: Option<MasterKeys>,
    /// What to do when all is done.
    next_steps: String,
    lock: Option<StoppedCluster>,
}

/// Restores the metadata, or says why not.
pub async fn run(arguments: RestoreArguments) -> Result<()> {
    let job = match &arguments.config {
        Some(config) => plan::for_multi_host_cluster(&arguments, config).await?,
        None => plan::for_local_cluster(&arguments)?,
    };
    tokio::task::spawn_blocking(move || job.run(&arguments)).await?
}

impl RestoreJob {
    /// Blocks.
    fn run(&self, arguments: &RestoreArguments) -> Result<()> {
        // What was left of a restoration from a backup is older than the replica that is to be taken now.
        let is_requested = |left: &Restored| arguments.from_replica.is_none() || left.is_from_replica();
        if !arguments.list
            && let Some(restored) = resume(&self.replicas)?.filter(is_requested)
            && !self.is_superseded(&restored)?
        {
            println!(
                "a restoration had been cut off when all replicas were whole: it is finished, not started over"
            );
            self.publish(restored, arguments.replace || arguments.from_replica.is_some())?;
            println!("{}", self.next_steps);
            return Ok(());
        }
        if let Some(dir) = &arguments.from_replica {
            return self.run_from_replica(dir, arguments.yes);
        }
        let disks = self.disks()?.context("the disks are needed: a backup is on them")?;
        let found = disks.backups();
        if arguments.list {
            list(&found);
            return Ok(());
        }
        let chain = choose(&found, BackupFilter { number: arguments.backup, before_ms: arguments.before })?;
        if !arguments.replace {
            self.check_destinations_empty()?;
        }
        let catalogue = &chain.newest().catalogue;
        let open: &mut dyn FnMut(u64, &GroupSnapshot) -> _ =
            &mut |number, part| Ok(disks.snapshot(number, part));
        let state = RestoreFrom::Backup { chain: &chain, open };
        let built = self.build(state, &self.others, Some(&disks)).map_err(|error| {
            match error.downcast_ref() {
                Some(RestoreError::Backup { .. }) => error.context(
                    "a backup is damaged. Nothing was changed: go back to one from before it, with --backup N or --before TIME",
                ),
                _ => error,
            }
        });
        let (restored, compared, differences) = built?;
        self.publish(restored, arguments.replace)?;
        println!(
            "the metadata is that of backup {}, taken {} ago ({})",
            catalogue.number,
            age(catalogue.taken_ms),
            ByteSize(chain.backups().map(|backup| backup.catalogue.bytes()).sum()),
        );
        print_comparison(&compared, "the backup", &differences);
        print_key_status(&compared, self.masters.as_ref());
        println!("{}", self.next_steps);
        Ok(())
    }

    /// Whether the cluster went on without the replicas that were left beside their places, and was backed up since: others have begun again meanwhile.
    fn is_superseded(&self, left: &Restored) -> Result<bool> {
        let whole_ms = left.completed_ms()?;
        // Who cannot look at the disks finishes what there is.
        let Ok(Some(disks)) = self.disks() else { return Ok(false) };
        let found = disks.backups();
        let mut whole = found.iter().filter_map(|found| found.backup.as_ref().ok());
        Ok(whole.any(|backup| backup.catalogue.taken_ms > whole_ms))
    }

    fn run_from_replica(&self, dir: &Path, is_confirmed: bool) -> Result<()> {
        if !is_confirmed {
            bail!(
                "what the replica in {} has becomes the metadata. What the others had and this one had not yet is lost for good: the last moments of \
                 writes, or more if it was behind. If another one, or only its disk, can be brought back, do that instead: then nothing is lost. To go \
                 on, add --yes",
                dir.display()
            );
        }
        let survivor = Survivor::open(dir, self.section.cluster_id()?)
            .context("is the replica stopped (`systemctl stop tenfour@meta`)?")?;
        let others = self.joining_replicas(&survivor)?;
        let (disks, known) = (self.disks()?, survivor.backups()?);
        let found = disks.as_ref().map(|disks| disks.backups()).unwrap_or_default();
        let whole = found.iter().filter_map(|found| Some(&found.backup.as_ref().ok()?.catalogue));
        if let Some(newer) =
            whole.max_by_key(|whole| whole.number).filter(|whole| whole.number > known.last_started)
        {
            bail!(
                "this replica was behind: it has not heard of backup {}, taken {} ago, which has more. Restore that: leave out --from-replica. To take \
                 what the replica has all the same, add --skip-disks",
                newer.number,
                age(newer.taken_ms)
            );
        }
        let state = RestoreFrom::Replica(&survivor);
        let (restored, compared, differences) = self.build(state, &others, disks.as_ref())?;
        drop(survivor);
        self.publish(restored, true)?;
        println!("the metadata is what the replica in {} had", dir.display());
        if let Some(backup) = known.newest() {
            println!("the newest backup that it had heard of was taken {} ago", age(backup.taken_ms));
        }
        if disks.is_some() {
            print_comparison(&compared, "this state", &differences);
        }
        print_key_status(&compared, self.masters.as_ref());
        println!("{}", self.next_steps);
        Ok(())
    }

    /// Who joins the replica that goes on alone. It knows the members better than a file does that was written before they moved: refuses where some of
    /// them answer that can go on without it, or have more.
    fn joining_replicas(&self, survivor: &Survivor) -> Result<BTreeMap<u64, HostPort>> {
        if self.lock.is_some() {
            return Ok(BTreeMap::new());
        }
        let mut others = survivor.other_members()?;
        let live_check =
            live_replicas::responding_replicas(&self.section, &others, None, RestoreSource::Replica);
        live_replicas::reject_if_behind(survivor, &Handle::current().block_on(live_check)?)?;
        let is_built = |id: &u64, at: &HostPort| {
            self.replicas.contains_key(id) || self.replicas.values().any(|location| location.address == *at)
        };
        others.retain(|id, at| !is_built(id, at));
        Ok(others)
    }

    /// Builds the replicas, and says where it is noted what disks and state do not agree on.
    fn build(
        &self,
        state: RestoreFrom<'_>,
        others: &BTreeMap<u64, HostPort>,
        disks: Option<&Arc<RecoveryDisks>>,
    ) -> Result<(Restored, Comparison, PathBuf)> {
        let in_use = disks.map(|disks| disks.used_ids()).unwrap_or_default();
        let mut differences = DifferenceLog::create(&self.report)?;
        let mut shards = disks.map(|disks| disks.shards());
        let source = RestoreInput {
            state,
            others,
            in_use: &in_use,
            shards: shards.as_mut().map(|shards| shards as &mut dyn Iterator<Item = StoredShard>),
            on_mismatch: &mut |notable| differences.record(&notable),
        };
        let (restored, compared) = restore(&self.replicas, source)?;
        Ok((restored, compared, differences.finish()?))
    }

    fn disks(&self) -> Result<Option<Arc<RecoveryDisks>>> {
        let (cluster, key) = (self.section.cluster_id()?, self.section.cluster_key()?);
        let (disks, failed) = match &self.shards {
            DiskSource::Skipped => return Ok(None),
            DiskSource::Directories(dirs) => {
                let (disks, failed) = RecoveryDisks::open(cluster, key, dirs);
                let describe = |(dir, error): (PathBuf, _)| (dir.display().to_string(), format!("{error}"));
                (disks, failed.into_iter().map(describe).collect::<Vec<_>>())
            }
            DiskSource::Nodes(addresses) => Handle::current()
                .block_on(RecoveryDisks::from_nodes(cluster, key, addresses))
                .context("there is no way to the nodes")?,
        };
        for (location, reason) in &failed {
            eprintln!("  left out: {location}: {reason}");
        }
        if disks.count() == 0 {
            match &self.shards {
                DiskSource::Nodes(addresses) => bail!(
                    "none of the {} nodes gives what its disks hold: do they run? One that waits for metadata does so ten seconds after its start",
                    addresses.len()
                ),
                _ => bail!(
                    "none of the {} folders of targets can be read: is the cluster stopped?",
                    failed.len()
                ),
            }
        }
        Ok(Some(Arc::new(disks)))
    }

    /// Before hours are spent on it.
    fn check_destinations_empty(&self) -> Result<()> {
        for ReplicaLocation { dir, .. } in self.replicas.values() {
            if !is_vacant(dir)? {
                self.check_no_metadata_in(dir)?;
            }
        }
        Ok(())
    }

    /// A replica that was started on a host without metadata has left an empty store there, which nobody needs.
    fn check_no_metadata_in(&self, dir: &Path) -> Result<()> {
        if self.lock.is_none() && is_uninitialised(dir)? { Ok(()) } else { Err(metadata_exists_error(dir)) }
    }

    /// Puts the replicas into their places. Whatever is there is moved aside, if that is wanted: not before the new ones are whole.
    fn publish(&self, restored: Restored, replace: bool) -> Result<()> {
        for dir in restored.occupied_dirs()? {
            if !replace {
                self.check_no_metadata_in(dir)?;
            }
            let seconds = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
            let aside = restored.move_aside(dir, seconds)?;
            println!("  what was in {} is now in {}", dir.display(), aside.display());
        }
        Ok(restored.publish()?)
    }
}

fn metadata_exists_error(dir: &Path) -> anyhow::Error {
    anyhow!(
        "{} still holds metadata. While a majority of the replicas is whole, nothing is lost: start them. Where this is the only one that is left, go on \
         from what it has: --from-replica {0}. To go back to the backup all the same, add --replace: it moves what is there aside, and deletes nothing",
        dir.display()
    )
}
