//! Expands a storage node's `disks`, `capacity` and `disk_ids` options into one `[[target]]`
//! section per disk. "Target" is the configuration file's word for a disk.

use super::ranges::expand_ranges;
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

/// Size of each node's disk id range: the disks of node 7 have the ids 7001 to 7999.
pub(super) const DISK_ID_RANGE_PER_NODE: u32 = 1000;

/// Appends one `[[target]]` section to a node's configuration for each directory in its `disks`
/// option.
///
/// A disk listed in `disk_ids` must use the id given there. For any other disk, the node chooses
/// the id at startup, and the section holds only a preferred id. The preferred id is derived from
/// the last number in the directory's path, and is the id that earlier releases always used.
pub(super) fn expand_disks(config: &mut Table, node_id: u32) -> Result<()> {
    let disks = config.remove("disks");
    let capacity = config.remove("capacity");
    let disk_ids_option = config.remove("disk_ids");
    let Some(disks) = disks else { return Ok(()) };
    let dir_patterns: Vec<String> = disks
        .try_into()
        .context("`disks` must be a list of directories")?;
    let dirs = dir_patterns
        .iter()
        .map(|dir| expand_ranges(dir))
        .collect::<Result<Vec<_>>>()?
        .concat();
    let configured_ids = disk_ids_option
        .map(|ids| {
            ids.try_into()
                .context("`disk_ids` must map each directory to an id")
        })
        .transpose()?;
    let mut fixed_ids_by_dir: BTreeMap<String, u32> = configured_ids.unwrap_or_default();
    let mut disk_sections = Vec::new();
    let mut used_ids = BTreeSet::from_iter(fixed_ids_by_dir.values().copied());
    for dir in &dirs {
        let id_from_dir_name =
            || parse_disk_number(dir).map(|number| node_id * DISK_ID_RANGE_PER_NODE + number);
        let fixed_id = fixed_ids_by_dir.remove(dir);
        let disk_id = fixed_id.or_else(|| id_from_dir_name().filter(|id| used_ids.insert(*id)));
        let mut disk_section = Table::new();
        disk_section.extend(disk_id.map(|id| ("id".to_owned(), Value::Integer(id.into()))));
        disk_section.insert(
            "automatic_id".to_owned(),
            Value::Boolean(fixed_id.is_none()),
        );
        disk_section.insert("folder".to_owned(), Value::String(dir.clone()));
        disk_section.extend(
            capacity
                .clone()
                .map(|capacity| ("capacity".to_owned(), capacity)),
        );
        disk_sections.push(Value::Table(disk_section));
    }
    if let Some(dir) = fixed_ids_by_dir.keys().next() {
        bail!("`disk_ids` lists {dir:?}, which is not a disk of node {node_id}");
    }
    match config
        .entry("target")
        .or_insert_with(|| Value::Array(Vec::new()))
    {
        Value::Array(explicit_sections) => explicit_sections.extend(disk_sections),
        _ => bail!(
            "`target` must be a list of tables: write each disk as a [[host.node.target]] section"
        ),
    }
    Ok(())
}

/// Returns the last number in a path, if it is a valid disk number (1 to 999).
fn parse_disk_number(dir: &str) -> Option<u32> {
    let path_up_to_number = dir.trim_end_matches(|character: char| !character.is_ascii_digit());
    let start = path_up_to_number
        .rfind(|character: char| !character.is_ascii_digit())
        .map_or(0, |index| index + 1);
    let number = path_up_to_number.get(start..)?.parse().ok()?;
    (1..DISK_ID_RANGE_PER_NODE)
        .contains(&number)
        .then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded_disk_ids(disk_options_toml: &str) -> Result<Vec<i64>> {
        let mut config: Table = format!("capacity = \"1TiB\"\n{disk_options_toml}").parse()?;
        expand_disks(&mut config, 7)?;
        let disk_sections = config["target"]
            .as_array()
            .context("`target` is not a list")?;
        Ok(disk_sections
            .iter()
            .filter_map(|section| section.get("id")?.as_integer())
            .collect())
    }

    #[test]
    fn disk_id_is_stable_when_other_disks_change() {
        let all_ids = expanded_disk_ids("disks = ['/mnt/disk-{1...4}/tenfour']").unwrap();
        assert_eq!(all_ids, [7001, 7002, 7003, 7004]);
        let ids_after_removal =
            expanded_disk_ids("disks = ['/mnt/disk-{1...2}/tenfour', '/mnt/disk-4/tenfour']")
                .unwrap();
        assert_eq!(ids_after_removal, [7001, 7002, 7004]);
        let fixed_id_toml =
            "disks = ['/mnt/disk-{1...2}/tenfour']\ndisk_ids = { '/mnt/disk-1/tenfour' = 7101 }";
        assert_eq!(expanded_disk_ids(fixed_id_toml).unwrap(), [7101, 7002]);
        for (text, preferred_ids) in [
            ("disks = ['/ssd', '/mnt/5000']", &[][..]),
            ("disks = ['/mnt/nvme{0...2}n1']", &[7001]),
        ] {
            assert_eq!(expanded_disk_ids(text).unwrap(), preferred_ids);
        }
    }
}
