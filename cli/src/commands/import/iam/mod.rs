//! `tenfour import iam`: recreates MinIO's users, groups, policies and service accounts in this
//! cluster. Applications keep their access keys, and get no rights that they did not have in MinIO.

mod actions;
mod export;
mod plan;
mod policy;
#[cfg(test)]
mod tests;

use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail, ensure};
use export::MinioExport;
use plan::{EntryKind, EntryOutcome, EntryReport, ImportPlan};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use tenfour_access::directory::escape_unprintable;
use tenfour_daemon::exit::CheckFailed;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::IdentityChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};

/// The import commits its changes in batches. A batch is full once the total size of its IAM
/// documents (stored users, groups and policies) and access keys reaches this many bytes.
const BATCH_TARGET_BYTES: usize = 128 << 10;
/// Maximum number of attempts when the import conflicts with concurrent changes to users or
/// policies.
const ATTEMPTS_MAX: usize = 10;

/// Options of `tenfour import iam`.
#[derive(clap::Args, Clone, Debug)]
pub struct IamArguments {
    /// The ZIP archive from `mc admin cluster iam export`, a directory that it was unpacked into,
    /// or `-` for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Show what would be imported, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// The name of MinIO's root user (MINIO_ROOT_USER). The root user's service accounts are
    /// imported with access to all buckets. Without this option, they are skipped.
    #[arg(long, value_name = "NAME")]
    root_user: Option<String>,
}

/// Runs the import and prints a report. If any entry of the export was skipped, returns an error
/// after the report.
pub async fn run(session: &Session, arguments: IamArguments) -> Result<()> {
    let export = MinioExport::read(&arguments.file)
        .with_context(|| format!("failed to read the export {}", arguments.file.display()))?;
    let root_user_name = arguments.root_user.as_deref();
    if let Some(name) = root_user_name {
        ensure!(
            !export.users.contains_key(name),
            "--root-user {name} is an ordinary user in the export, not MinIO's root user; pass the value of MINIO_ROOT_USER"
        );
    }
    let metadata = session.metadata().await?;
    let mut created_in_any_attempt = BTreeSet::new();
    for _ in 0..ATTEMPTS_MAX {
        let config = metadata.refresh_config().await?;
        let ImportPlan { mut entries, steps } =
            plan::plan_import(&export, root_user_name, &config, tenfour_kms::now_s());
        for entry in &mut entries {
            let kind_and_name = (entry.kind, entry.name.clone());
            if entry.outcome == EntryOutcome::Created {
                created_in_any_attempt.insert(kind_and_name);
            } else if entry.outcome == EntryOutcome::Unchanged
                && created_in_any_attempt.contains(&kind_and_name)
            {
                entry.outcome = EntryOutcome::Created;
            }
        }
        let base_revision = config.identities.revision;
        if arguments.dry_run || try_commit_steps(session, &metadata, base_revision, steps).await? {
            return print_report(session, entries, arguments.dry_run);
        }
    }
    bail!(
        "the import is incomplete because of too many concurrent changes to users, groups or policies: run the import again"
    )
}

/// Merges consecutive steps of the import plan into batches. A step holds the changes for one entry
/// of the export. If several steps of a batch write the same IAM document, only the last write is
/// kept.
fn merge_into_batches(steps: Vec<IdentityChange>) -> Vec<IdentityChange> {
    let mut batches = Vec::new();
    let mut steps = steps.into_iter().peekable();
    while steps.peek().is_some() {
        let mut documents = BTreeMap::new();
        let mut access_key_records = Vec::new();
        let mut batch_bytes = 0;
        while let Some(step) = steps.next_if(|_| batch_bytes < BATCH_TARGET_BYTES) {
            for (document_key, document_json) in step.documents {
                batch_bytes += document_json.as_ref().map_or(0, String::len);
                batch_bytes -= documents
                    .insert(document_key, document_json)
                    .flatten()
                    .map_or(0, |replaced_json| replaced_json.len());
            }
            for access_key_record in step.put_users {
                batch_bytes += access_key_record.access_key.len()
                    + access_key_record.secret_key.len()
                    + access_key_record.display_name.len();
                access_key_records.push(access_key_record);
            }
        }
        batches.push(IdentityChange {
            documents: documents.into_iter().collect(),
            put_users: access_key_records,
            ..IdentityChange::default()
        });
    }
    batches
}

/// Commits the steps in batches. `base_revision` is the revision of the cluster's IAM state that
/// the plan is based on.
///
/// Returns false if a concurrent change interrupts the import. Batches that were already committed
/// are not rolled back.
async fn try_commit_steps(
    session: &Session,
    metadata: &Metadata,
    base_revision: u64,
    steps: Vec<IdentityChange>,
) -> Result<bool> {
    let batches = merge_into_batches(steps);
    let batch_count = batches.len();
    for (batch_index, batch) in batches.into_iter().enumerate() {
        session.report_progress(|| format!("importing: {} %", 100 * batch_index / batch_count));
        let change = IdentityChange {
            expected_revision: base_revision + batch_index as u64,
            ..batch
        };
        let commit_future = metadata.cluster_command(ClusterCommand::ChangeIdentities { change });
        match commit_future
            .await
            .context("the import is incomplete; run it again")?
        {
            Ok(_) => {}
            Err(ClusterRejection::IdentitiesChanged) => return Ok(false),
            Err(ClusterRejection::TooManyBuckets | ClusterRejection::ConfigTooLarge) => bail!(
                "LimitExceeded: the import is incomplete, because the cluster has reached its \
                 limit on users, access keys and buckets; remove some, and run the import again"
            ),
            Err(rejection) => bail!("the import is incomplete: {rejection}"),
        }
    }
    Ok(true)
}

fn print_report(session: &Session, mut entries: Vec<EntryReport>, is_dry_run: bool) -> Result<()> {
    entries.sort_by(|left, right| (left.kind, &left.name).cmp(&(right.kind, &right.name)));
    let count_entries = |kind: Option<EntryKind>, outcome: EntryOutcome| {
        let entries_of_kind = entries
            .iter()
            .filter(|entry| kind.is_none_or(|kind| entry.kind == kind));
        entries_of_kind
            .filter(|entry| entry.outcome == outcome)
            .count()
    };
    let outcomes = [
        EntryOutcome::Created,
        EntryOutcome::Unchanged,
        EntryOutcome::Skipped,
    ];
    let kinds: BTreeSet<EntryKind> = entries.iter().map(|entry| entry.kind).collect();
    let format_row = |kind: EntryKind| {
        let counts = outcomes.map(|outcome| count_entries(Some(kind), outcome).to_string());
        [kind_label(kind).to_owned()]
            .into_iter()
            .chain(counts)
            .collect()
    };
    let created_title = if is_dry_run { "to create" } else { "created" };
    let rows: Vec<Vec<String>> = kinds.into_iter().map(format_row).collect();
    session.print_table(&["kind", created_title, "unchanged", "skipped"], &rows);
    for (title, is_skipped) in [("Differences from MinIO:", false), ("Skipped:", true)] {
        let mut entries_with_notes = entries
            .iter()
            .filter(|entry| {
                (entry.outcome == EntryOutcome::Skipped) == is_skipped && !entry.notes.is_empty()
            })
            .peekable();
        if entries_with_notes.peek().is_some() {
            outln!(session, "\n{title}");
        }
        for entry in entries_with_notes {
            for note in &entry.notes {
                let line = format!("  {} {}: {note}", kind_label(entry.kind), entry.name);
                session.print(escape_unprintable(&line));
            }
        }
    }
    session.print(
        "\nAs in S3, a user without s3:ListBucket gets 403 for a key that does not exist. MinIO answers 404.",
    );
    if is_dry_run {
        session.print("\nDry run: nothing was changed.");
    }
    let [created_count, unchanged_count, skipped_count] =
        outcomes.map(|outcome| count_entries(None, outcome));
    session.set_result(json!({
        "dry_run": is_dry_run, "created": created_count, "unchanged": unchanged_count, "skipped": skipped_count, "items": entries,
    }));
    if skipped_count > 0 {
        return Err(CheckFailed.into());
    }
    Ok(())
}

fn kind_label(kind: EntryKind) -> &'static str {
    match kind {
        EntryKind::Policy => "policy",
        EntryKind::Group => "group",
        EntryKind::User => "user",
        EntryKind::ServiceAccount => "service account",
        EntryKind::Mapping => "mapping",
        EntryKind::File => "file",
    }
}
