//! `tenfour admin restore-metadata`: restores lost metadata from a backup on the nodes' disks, or
//! from the last surviving replica (the survivor).
//!
//! This module reads backups and shards with `tenfour_node::offline_recovery`. It then builds new
//! replicas with `tenfour_metadata::restore`, and reports the result. The replicas are first built
//! in temporary directories (staged), and then moved into place (installed).
//!
//! A single-machine cluster must be stopped, because the restore locks its directory and all disks.
//! In a multi-host cluster, the nodes keep running but the replicas must be stopped.

mod choice;
mod live_replicas;
mod plan;
mod report;

use crate::commands::session::{Session, noteln, outln};
use anyhow::{Context, Result, anyhow, bail};
use choice::{
    BackupFilter, choose_backup, complete_backups, later_chains, parse_timestamp_or_age_ms,
    print_backups,
};
use live_replicas::RestoreSourceKind;
use report::{MismatchLog, print_comparison, print_key_status};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tenfour_daemon::config::{ClusterSection, default_config_path};
use tenfour_daemon::local::stopped::StoppedCluster;
use tenfour_kms::keyring::Keyring;
use tenfour_kms::master::MasterKeys;
use tenfour_metadata::restore::{
    ComparisonTotals, LaterBackups, ListShards, ReplicaLocation, RestoreError, RestoreInput,
    RestoreSource, StagedRestore, SurvivingReplica, find_interrupted_restore, is_uninitialised,
    is_vacant, stage_restore,
};
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::backup::{GroupSnapshot, StoredShard};
use tenfour_node::offline_recovery::{NodeAddress, RecoveryDisks};
use tenfour_report::units::{ByteSize, counted, format_age_since};
use tenfour_types::HostPort;
use tokio::runtime::Handle;

/// Options of `tenfour admin restore-metadata`.
#[derive(clap::Args, Clone, Debug)]
pub struct RestoreArguments {
    /// Directory of a stopped cluster created by `tenfour up` [default: ./tenfour-data].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// For a multi-host cluster: the cluster.toml that all hosts share, or the configuration file
    /// of this host's metadata replica [default: the file in /etc/tenfour]. The nodes keep running
    /// during the restore.
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    config: Option<PathBuf>,
    /// Name under which this machine is listed in a shared cluster.toml [default: its host name].
    #[arg(long, value_name = "NAME", env = "TENFOUR_HOST")]
    host: Option<String>,
    /// With --config: addresses of one or more nodes, from which the other nodes are discovered
    /// [default: the nodes in a shared cluster.toml].
    #[arg(
        long,
        value_name = "ADDRESS:PORT,…",
        value_delimiter = ',',
        requires = "config"
    )]
    nodes: Vec<String>,
    /// With --config: read these disk directories instead of contacting running nodes. The
    /// directories must be accessible from this machine. Disks may be left out, as long as no
    /// stripe is missing more than 4 shards.
    #[arg(
        id = "targets",
        long = "targets",
        value_name = "DIR,…",
        value_delimiter = ',',
        requires = "config",
        conflicts_with = "nodes"
    )]
    disk_dirs: Vec<PathBuf>,
    /// With --config: create the data directories of all replicas in DIR. Afterwards, copy each one
    /// to its replica's machine.
    #[arg(id = "into", long = "into", value_name = "DIR", requires = "config")]
    output_dir: Option<PathBuf>,
    /// Number of the backup to restore [default: the newest restorable one].
    #[arg(long, value_name = "N")]
    backup: Option<u64>,
    /// Restore the newest backup taken at or before this time: a timestamp such as
    /// 2026-12-24T09:30:00Z, or an age such as 90min.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp_or_age_ms, conflicts_with = "backup")]
    before: Option<u64>,
    /// Restore from the directory of the last surviving replica instead of a backup. Use this only
    /// if the other replicas are permanently lost.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["backup", "before", "list"])]
    from_replica: Option<PathBuf>,
    /// With --from-replica: do not compare the replica's metadata with the shards on the nodes'
    /// disks. This is faster, and safe if the replica was not lagging.
    #[arg(long, requires = "from_replica")]
    skip_disks: bool,
    /// With --from-replica: accept the loss of any changes that this replica had not received.
    #[arg(long, requires = "from_replica")]
    yes: bool,
    /// Restore even if a replica's directory still holds metadata. The existing files are moved
    /// aside, not deleted.
    #[arg(long)]
    replace: bool,
    /// Only list the available backups.
    #[arg(long)]
    list: bool,
}

/// How the nodes' disks are accessed.
enum DiskSource {
    Directories(Vec<PathBuf>),
    Nodes(Vec<NodeAddress>),
    /// The disks are not read (`--skip-disks`).
    Skipped,
}

/// The inputs and destinations of a restore.
struct RestoreJob {
    session: Session,
    cluster_config: ClusterSection,
    replicas_to_build: BTreeMap<u64, ReplicaLocation>,
    /// Replicas that this command does not build. They start empty and rejoin the restored Raft
    /// groups later.
    joining_replicas: BTreeMap<u64, HostPort>,
    disk_source: DiskSource,
    /// File that lists what is lost, and what is newer than the restored metadata.
    mismatch_log_path: PathBuf,
    /// The master keys of this machine's gateways. They are used only to report whether they can
    /// decrypt the restored encryption keys.
    master_keys: Option<MasterKeys>,
    /// Instructions to print after the restore.
    next_steps: String,
    local_cluster_lock: Option<StoppedCluster>,
}

pub async fn run(session: &Session, arguments: RestoreArguments) -> Result<()> {
    let job = match session.local_cluster_dir() {
        Some(dir) => plan::for_local_cluster(session, &arguments, dir)?,
        None => {
            let path = arguments
                .config
                .clone()
                .map_or_else(|| default_config_path("meta"), Ok)?;
            plan::for_multi_host_cluster(session, &arguments, &path).await?
        }
    };
    tokio::task::spawn_blocking(move || job.run_blocking(&arguments)).await?
}

impl RestoreJob {
    /// Performs the restore. Must not be called from an async task.
    fn run_blocking(&self, arguments: &RestoreArguments) -> Result<()> {
        // With `--from-replica`, resume an interrupted restore only if its source was also a
        // replica. Finishing a restore from a backup would install older metadata.
        let may_resume = |interrupted_restore: &StagedRestore| {
            arguments.from_replica.is_none() || interrupted_restore.is_from_replica()
        };
        if !arguments.list
            && let Some(staged_restore) =
                find_interrupted_restore(&self.replicas_to_build)?.filter(may_resume)
            && !self.has_newer_backup(&staged_restore)?
        {
            outln!(
                self.session,
                "an earlier restore was interrupted after all replicas were built; finishing that restore \
                 instead of starting over"
            );
            self.install_replicas(
                staged_restore,
                arguments.replace || arguments.from_replica.is_some(),
            )?;
            self.session.print(&self.next_steps);
            return Ok(());
        }
        if let Some(dir) = &arguments.from_replica {
            return self.restore_from_replica(dir, arguments.yes);
        }
        let disks = self.open_disks()?.context(
            "cannot restore a metadata backup without access to the storage disks that hold it",
        )?;
        let backups = disks.list_backups();
        self.report_unreadable_shards(&disks);
        if arguments.list {
            print_backups(&self.session, &backups);
            return Ok(());
        }
        let backup_chain = choose_backup(
            &backups,
            BackupFilter {
                number: arguments.backup,
                before_ms: arguments.before,
            },
            |text| self.session.send_notice(text),
        )?;
        if !arguments.replace {
            self.check_destinations_have_no_metadata()?;
        }
        let catalogue = &backup_chain.newest_backup().catalogue;
        let open_snapshot: &mut dyn FnMut(u64, &GroupSnapshot) -> _ =
            &mut |backup_number, group_snapshot| {
                Ok(disks.snapshot_reader(backup_number, group_snapshot))
            };
        let later_chains = later_chains(&backups, backup_chain.newest_backup());
        let restore_source = RestoreSource::Backup {
            chain: &backup_chain,
            open_snapshot,
            later_backups: Some(LaterBackups {
                chains: &later_chains,
                adopt_keys: &adopt_keys,
            }),
        };
        let staging_result = self
            .stage_replicas(restore_source, &self.joining_replicas, Some(&disks))
            .map_err(|error| match error.downcast_ref() {
                Some(RestoreError::Backup { .. }) => error.context(
                    "the selected backup, or one that it depends on, is damaged. Nothing was changed; choose an earlier one with \
                     --backup N or --before TIME",
                ),
                _ => error,
            });
        self.report_unreadable_shards(&disks);
        let (staged_restore, disk_comparison, mismatch_log) = staging_result?;
        self.install_replicas(staged_restore, arguments.replace)?;
        outln!(
            self.session,
            "restored the metadata from backup {}, taken {} ago ({})",
            catalogue.number,
            format_age_since(catalogue.created_ms),
            ByteSize(
                backup_chain
                    .backups()
                    .map(|backup| backup.catalogue.total_bytes())
                    .sum()
            ),
        );
        print_comparison(&self.session, &disk_comparison, "the backup", &mismatch_log);
        print_key_status(&self.session, &disk_comparison, self.master_keys.as_ref());
        self.session.print(&self.next_steps);
        Ok(())
    }

    fn report_unreadable_shards(&self, disks: &RecoveryDisks) {
        for (disk, unreadable) in disks.take_unreadable_shards() {
            noteln!(
                self.session,
                "  skipped: {} on disk {disk}: {}",
                counted(unreadable.keys.len(), "unreadable shard"),
                unreadable.last_error
            );
        }
    }

    /// Returns whether a backup was taken after an interrupted restore built its replicas. If so,
    /// the cluster has run since then, and those replicas are stale.
    fn has_newer_backup(&self, interrupted_restore: &StagedRestore) -> Result<bool> {
        let replicas_built_at_ms = interrupted_restore.completed_at_ms()?;
        // If the disks cannot be read, assume that there is no newer backup, so that the caller
        // resumes the interrupted restore.
        let Ok(Some(disks)) = self.open_disks() else {
            return Ok(false);
        };
        let backups = disks.list_backups();
        Ok(complete_backups(&backups)
            .any(|backup| backup.catalogue.created_ms > replicas_built_at_ms))
    }

    fn restore_from_replica(&self, replica_dir: &Path, is_confirmed: bool) -> Result<()> {
        if !is_confirmed {
            bail!(
                "the state of the replica in {} will become the cluster's metadata. Changes that \
                 it had not received will be permanently lost: the most recent writes, or more if \
                 it was lagging. If another replica or its disk can be recovered, recover it \
                 instead, which loses nothing. To continue, add --yes",
                replica_dir.display()
            );
        }
        let survivor = SurvivingReplica::open(replica_dir, self.cluster_config.cluster_id()?).context(
            "failed to open the metadata replica's store; the replica must be stopped (`systemctl \
             stop tenfour@meta`)",
        )?;
        let replicas_to_rejoin = self.find_replicas_to_rejoin(&survivor)?;
        let disks = self.open_disks()?;
        let survivor_backup_history = survivor.read_backup_catalog()?;
        let backups = disks
            .as_ref()
            .map(|disks| disks.list_backups())
            .unwrap_or_default();
        let catalogues = complete_backups(&backups).map(|backup| &backup.catalogue);
        if let Some(newer_backup) = catalogues
            .max_by_key(|catalogue| catalogue.number)
            .filter(|catalogue| catalogue.number > survivor_backup_history.last_started_number)
        {
            bail!(
                "this replica was lagging: backup {}, taken {} ago, is newer than its state. Omit --from-replica \
                 to restore that backup, or add --skip-disks to use the replica anyway",
                newer_backup.number,
                format_age_since(newer_backup.created_ms)
            );
        }
        let restore_source = RestoreSource::Replica(&survivor);
        let (staged_restore, disk_comparison, mismatch_log) =
            self.stage_replicas(restore_source, &replicas_to_rejoin, disks.as_ref())?;
        drop(survivor);
        self.install_replicas(staged_restore, true)?;
        outln!(
            self.session,
            "restored the metadata from the replica in {}",
            replica_dir.display()
        );
        if let Some(backup) = survivor_backup_history.newest() {
            outln!(
                self.session,
                "the newest backup known to the replica was taken {} ago",
                format_age_since(backup.taken_ms)
            );
        }
        if disks.is_some() {
            print_comparison(&self.session, &disk_comparison, "this state", &mismatch_log);
        }
        print_key_status(&self.session, &disk_comparison, self.master_keys.as_ref());
        self.session.print(&self.next_steps);
        Ok(())
    }

    /// Returns the replicas that must rejoin after the restore. The list comes from the Raft
    /// membership stored on the surviving replica, since the configuration file may be out of date.
    ///
    /// Fails if the running replicas and the survivor together form a majority, or if a running
    /// replica is ahead of the survivor.
    fn find_replicas_to_rejoin(
        &self,
        survivor: &SurvivingReplica,
    ) -> Result<BTreeMap<u64, HostPort>> {
        if self.local_cluster_lock.is_some() {
            return Ok(BTreeMap::new());
        }
        let mut other_members = survivor.other_member_addresses()?;
        let probe_future = live_replicas::probe_replicas(
            &self.cluster_config,
            &other_members,
            None,
            RestoreSourceKind::Replica,
        );
        live_replicas::ensure_survivor_not_behind(
            survivor,
            &Handle::current().block_on(probe_future)?,
        )?;
        let is_being_restored = |replica_id: &u64, address: &HostPort| {
            self.replicas_to_build.contains_key(replica_id)
                || self
                    .replicas_to_build
                    .values()
                    .any(|location| location.address == *address)
        };
        other_members.retain(|replica_id, address| !is_being_restored(replica_id, address));
        Ok(other_members)
    }

    /// Builds the replicas' stores in staging directories. `install_replicas` later moves them into
    /// place. Also compares the restored metadata with the shards on the disks.
    ///
    /// Returns the staged replicas, the totals of the comparison, and the list of mismatches.
    fn stage_replicas(
        &self,
        restore_source: RestoreSource<'_>,
        replicas_to_rejoin: &BTreeMap<u64, HostPort>,
        disks: Option<&Arc<RecoveryDisks>>,
    ) -> Result<(StagedRestore, ComparisonTotals, MismatchLog)> {
        let used_ids = disks.map(|disks| disks.scan_used_ids()).unwrap_or_default();
        let mut mismatch_log = MismatchLog::create(&self.mismatch_log_path)?;
        let list_shards = disks
            .map(|disks| move || Box::new(disks.shards()) as Box<dyn Iterator<Item = StoredShard>>);
        let restore_input = RestoreInput {
            source: restore_source,
            other_replica_addresses: replicas_to_rejoin,
            used_ids: &used_ids,
            shards_on_disks: list_shards.as_ref().map(|list| list as &ListShards<'_>),
            on_mismatch: &mut |mismatch| mismatch_log.append(&mismatch),
        };
        let (staged_restore, disk_comparison) =
            stage_restore(&self.replicas_to_build, restore_input)?;
        mismatch_log.finish(&disk_comparison)?;
        Ok((staged_restore, disk_comparison, mismatch_log))
    }

    fn open_disks(&self) -> Result<Option<Arc<RecoveryDisks>>> {
        let cluster_id = self.cluster_config.cluster_id()?;
        let cluster_key = self.cluster_config.read_cluster_key()?;
        let (disks, failures) = match &self.disk_source {
            DiskSource::Skipped => return Ok(None),
            DiskSource::Directories(dirs) => {
                let (disks, failures) = RecoveryDisks::open(cluster_id, cluster_key, dirs);
                let describe_failure =
                    |(dir, error): (PathBuf, _)| (dir.display().to_string(), format!("{error}"));
                (
                    disks,
                    failures
                        .into_iter()
                        .map(describe_failure)
                        .collect::<Vec<_>>(),
                )
            }
            DiskSource::Nodes(addresses) => Handle::current()
                .block_on(RecoveryDisks::from_nodes(
                    cluster_id,
                    cluster_key,
                    addresses,
                ))
                .context("failed to connect to the storage nodes that hold the metadata backups")?,
        };
        for (location, reason) in &failures {
            noteln!(self.session, "  skipped: {location}: {reason}");
        }
        if disks.disk_count() == 0 {
            match &self.disk_source {
                DiskSource::Nodes(addresses) => bail!(
                    "none of the {} nodes listed the backups on its disks; check that the nodes \
                     are running. If they have just started, wait ten seconds and try again",
                    addresses.len()
                ),
                _ => bail!(
                    "none of the {} disk directories can be read; check that the cluster is \
                     stopped",
                    failures.len()
                ),
            }
        }
        Ok(Some(Arc::new(disks)))
    }

    /// Fails if any replica that is to be built already has metadata in its data directory. The
    /// build can take hours, so this is checked before it starts.
    fn check_destinations_have_no_metadata(&self) -> Result<()> {
        for ReplicaLocation { dir, .. } in self.replicas_to_build.values() {
            if !is_vacant(dir)? {
                self.check_only_uninitialized_store(dir)?;
            }
        }
        Ok(())
    }

    /// Fails unless `dir` holds only an uninitialized store. A replica creates such a store when it
    /// starts without metadata. In a single-machine cluster, not even that store is accepted.
    fn check_only_uninitialized_store(&self, dir: &Path) -> Result<()> {
        if self.local_cluster_lock.is_none() && is_uninitialised(dir)? {
            Ok(())
        } else {
            Err(metadata_exists_error(dir))
        }
    }

    /// Moves the staged replicas into their data directories, after moving any existing contents
    /// aside. This is the first step of a restore that touches existing data.
    ///
    /// Unless `may_replace_metadata` is set, fails if a directory holds anything but an
    /// uninitialized store.
    fn install_replicas(
        &self,
        staged_restore: StagedRestore,
        may_replace_metadata: bool,
    ) -> Result<()> {
        for dir in staged_restore.occupied_dirs()? {
            if !may_replace_metadata {
                self.check_only_uninitialized_store(dir)?;
            }

            let new_path = staged_restore.move_aside(dir, tenfour_ops::now_ms() / 1000)?;
            outln!(
                self.session,
                "  moved the contents of {} to {}",
                dir.display(),
                new_path.display()
            );
        }
        Ok(staged_restore.install()?)
    }
}

fn adopt_keys(restored: &Config, later: &Config) -> Vec<(String, Option<String>)> {
    Keyring::from_config(restored).changes_to_adopt_keys(&Keyring::from_config(later))
}

fn metadata_exists_error(dir: &Path) -> anyhow::Error {
    anyhow!(
        "{} still holds metadata. If a majority of the replicas is intact, nothing is lost: start \
         them. If this is the only replica left, restore from it with --from-replica {0}. To restore \
         the backup anyway, add --replace, which moves the existing data aside and deletes \
         nothing",
        dir.display()
    )
}
