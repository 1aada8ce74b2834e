//! Keeps an import from copying delete markers that were added at the source after it started. A
//! forgotten job or lifecycle rule there would otherwise hide objects that clients use here.

use super::history::{KeyHistory, SourceVersion};
use super::{Import, ImportError};

impl Import {
    /// Removes the late delete markers from the top of `history`, and returns them.
    pub(super) async fn remove_late_deletions(
        &self,
        history: &mut KeyHistory,
    ) -> Result<Vec<SourceVersion>, ImportError> {
        let versions = history.versions.iter();
        let marker_count = versions
            .take_while(|version| version.is_delete_marker)
            .count();
        if marker_count == 0 {
            return Ok(Vec::new());
        }
        let late_count = match self.count_versions_above_imported(history).await? {
            // Versions are copied newest first, so those above a copied one came later. Count
            // again, because a concurrent pull may have overtaken the first count.
            Some(0) => 0,
            Some(_) => self
                .count_versions_above_imported(history)
                .await?
                .unwrap_or(0),
            // A null marker has destroyed the version that it replaced. Leaving it out would
            // expose an older one.
            None => {
                let is_late = |version: &&SourceVersion| {
                    !version.id.is_null() && self.is_written_after_start(version.modified_ms)
                };
                history.versions.iter().take_while(is_late).count()
            }
        };
        Ok(history
            .versions
            .drain(..late_count.min(marker_count))
            .collect())
    }

    pub(super) fn is_written_after_start(&self, source_modified_ms: u64) -> bool {
        let started = self.settings.started;
        started.is_some_and(|started| source_modified_ms >= started.source_ms)
    }

    /// Returns how many versions are newer than the newest imported one, or `None` if none of the
    /// versions has been imported.
    async fn count_versions_above_imported(
        &self,
        history: &KeyHistory,
    ) -> Result<Option<usize>, ImportError> {
        if !self
            .query_key_import_state(&history.key)
            .await?
            .has_versions
        {
            return Ok(None);
        }
        for (index, version) in history.versions.iter().enumerate() {
            if let Some(local) = self
                .find_local_version(&history.key, version.id.to_ref())
                .await?
                && local.attributes.id.foreign_id.is_some()
            {
                let replaces_null_version =
                    version.id.is_null() && local.attributes.id < version.id;
                return Ok(Some(index + usize::from(replaces_null_version)));
            }
        }
        Ok(None)
    }
}
