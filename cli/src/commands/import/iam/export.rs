//! Reads a MinIO IAM export: the archive that `mc admin cluster iam export` writes.

use anyhow::{Context, Result, bail, ensure};
use flate2::bufread::DeflateDecoder;
use rawzip::{CompressionMethod, ZipArchive};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use tenfour_ops::dates::parse_iso_date;
use tenfour_report::units::ByteSize;

/// Size limit for the archive. The same limit applies to the total size of its unpacked files.
const EXPORT_BYTES_MAX: u64 = 256 << 20;
const ASSETS_DIR_NAME: &str = "iam-assets";

type FileContentsByName = BTreeMap<String, Vec<u8>>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MinioExport {
    pub policies: BTreeMap<String, Value>,
    /// Users by access key. In MinIO, the access key is also the user's name.
    pub users: BTreeMap<String, User>,
    pub groups: BTreeMap<String, Group>,
    /// Service accounts by access key. A service account is an additional credential that inherits
    /// the rights of a parent user.
    pub service_accounts: BTreeMap<String, ServiceAccount>,
    pub user_mappings: BTreeMap<String, PolicyMapping>,
    pub group_mappings: BTreeMap<String, PolicyMapping>,
    /// The policies attached to external (LDAP and OpenID) users and groups. MinIO calls such an
    /// attachment a policy mapping.
    pub external_mappings: BTreeMap<String, PolicyMapping>,
    pub unknown_files: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct User {
    #[serde(default)]
    pub secret_key: String,
    pub status: Status,
}

#[derive(Deserialize)]
pub(super) struct Group {
    pub status: Status,
    pub members: Option<BTreeSet<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceAccount {
    pub parent: String,
    #[serde(default)]
    pub secret_key: String,
    pub status: Status,
    /// Groups whose policies apply to the account, in addition to the parent user's groups.
    pub groups: Option<BTreeSet<String>>,
    pub claims: Option<BTreeMap<String, Value>>,
    /// A policy that limits the account to a subset of its parent's rights.
    pub session_policy: Option<Value>,
    pub expiration: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Status {
    #[serde(rename = "enabled", alias = "on", alias = "")]
    Enabled,
    #[serde(rename = "disabled", alias = "off")]
    Disabled,
}

#[derive(Deserialize)]
pub(super) struct PolicyMapping {
    /// Policy names, separated by commas.
    pub policy: String,
}

impl PolicyMapping {
    pub fn policy_names(&self) -> impl Iterator<Item = &str> {
        let names = self.policy.split(',').map(str::trim);
        names.filter(|name| !name.is_empty())
    }
}

impl ServiceAccount {
    pub fn claim(&self, name: &str) -> Option<&Value> {
        self.claims.as_ref()?.get(name)
    }

    /// Returns the account's session policy, or `None` if the account inherits all of its parent's
    /// rights. Fails if the account's `sa-policy` claim says that it has its own policy, but the
    /// export does not contain one.
    pub fn effective_session_policy(&self) -> Result<Option<&Value>> {
        let Some(policy) = &self.session_policy else {
            let should_have_own_policy = self
                .claim("sa-policy")
                .is_some_and(|kind| kind != "inherited-policy");
            ensure!(
                !should_have_own_policy,
                "its policy is missing from the export"
            );
            return Ok(None);
        };
        // When an account's policy is removed, MinIO stores a policy with an empty version and no
        // statements.
        let is_blank = policy["Version"] == ""
            && (policy["Statement"].is_null() || policy["Statement"] == json!([]));
        Ok((!is_blank).then_some(policy))
    }

    pub fn expires_at_ms(&self) -> Result<Option<u64>> {
        match self.expiration.as_deref() {
            // For an account that does not expire, MinIO writes either Go's zero time or the Unix
            // epoch.
            None | Some("0001-01-01T00:00:00Z") => Ok(None),
            Some(text) => {
                let time_ms = parse_iso_date(text)
                    .with_context(|| format!("its expiry date {text:?} is invalid"))?;
                Ok((time_ms > 0).then_some(time_ms))
            }
        }
    }
}

impl MinioExport {
    /// Reads the export from `path`, which is a ZIP archive or a directory with the unpacked files.
    /// If `path` is `-`, reads the archive from standard input.
    pub fn read(path: &Path) -> Result<Self> {
        let mut budget_bytes = EXPORT_BYTES_MAX;
        let files = if path == Path::new("-") {
            unzip_export_files(&read_with_budget(std::io::stdin(), &mut budget_bytes)?)?
        } else if path.is_dir() {
            read_export_dir(path)?
        } else {
            unzip_export_files(&read_with_budget(File::open(path)?, &mut budget_bytes)?)?
        };
        Self::parse(files)
    }

    /// Parses the export's files. Fails if a required file is missing, because that file might
    /// restrict some users. Importing without it would give them more rights.
    fn parse(mut files: FileContentsByName) -> Result<Self> {
        let mut export = Self {
            users: take_and_parse_file(&mut files, "users.json")?,
            policies: take_and_parse_file(&mut files, "policies.json")?,
            groups: take_and_parse_file(&mut files, "groups.json")?,
            service_accounts: take_and_parse_file(&mut files, "svcaccts.json")?,
            user_mappings: take_and_parse_file(&mut files, "user_mappings.json")?,
            group_mappings: take_and_parse_file(&mut files, "group_mappings.json")?,
            ..Self::default()
        };
        for name in ["stsuser_mappings.json", "stsgroup_mappings.json"] {
            if files.contains_key(name) {
                export
                    .external_mappings
                    .extend(take_and_parse_file(&mut files, name)?);
            }
        }
        export.unknown_files = files.into_keys().collect();
        Ok(export)
    }
}

fn take_and_parse_file<T: DeserializeOwned>(
    files: &mut FileContentsByName,
    file_name: &str,
) -> Result<BTreeMap<String, T>> {
    let bytes = files.remove(file_name).with_context(|| {
        format!("the export has no {ASSETS_DIR_NAME}/{file_name}; create it with `mc admin cluster iam export ALIAS`")
    })?;
    let json = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    let entries: Option<_> =
        serde_json::from_slice(json).with_context(|| format!("{file_name} is invalid"))?;
    Ok(entries.unwrap_or_default())
}

/// Reads `reader` to the end, and subtracts the number of bytes read from `budget_bytes`. Fails if
/// the input is longer than `budget_bytes`.
fn read_with_budget(reader: impl Read, budget_bytes: &mut u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let bytes_read = reader.take(*budget_bytes + 1).read_to_end(&mut bytes)?;
    *budget_bytes = budget_bytes
        .checked_sub(bytes_read as u64)
        .with_context(|| {
            format!(
                "the MinIO IAM export is larger than {}",
                ByteSize(EXPORT_BYTES_MAX)
            )
        })?;
    Ok(bytes)
}

/// Returns whether the file is one of the export's JSON files. Excludes the `._NAME` files that
/// macOS adds to archives.
fn is_export_file(file_name: &str) -> bool {
    file_name.ends_with(".json") && !file_name.starts_with('.')
}

fn unzip_export_files(bytes: &[u8]) -> Result<FileContentsByName> {
    let archive = ZipArchive::from_slice(bytes)
        .context("the MinIO IAM export is not a complete ZIP archive")?;
    let mut files = FileContentsByName::new();
    let mut budget_bytes = EXPORT_BYTES_MAX;
    let mut entry_headers = archive.entries();
    while let Some(header) = entry_headers.next_entry()? {
        // A repacked archive may use different directories, or backslashes as separators.
        let path = String::from_utf8_lossy(header.file_path().as_ref()).into_owned();
        let file_name = path.rsplit(['/', '\\']).next().unwrap_or_default();
        if !is_export_file(file_name) {
            continue;
        }
        let entry = archive.get_entry(header.wayfinder())?;
        let decoder: Box<dyn Read> = match header.compression_method() {
            CompressionMethod::STORE => Box::new(entry.data()),
            CompressionMethod::DEFLATE => Box::new(DeflateDecoder::new(entry.data())),
            _ => {
                bail!(
                    "{file_name:?} uses a compression method other than Deflate; unpack the archive, and pass the directory"
                )
            }
        };
        let contents = read_with_budget(entry.verifying_reader(decoder), &mut budget_bytes)
            .with_context(|| format!("failed to unpack {file_name:?}"))?;
        ensure!(
            files.insert(file_name.to_owned(), contents).is_none(),
            "the archive contains {file_name:?} more than once; import one export at a time"
        );
    }
    Ok(files)
}

fn read_export_dir(dir: &Path) -> Result<FileContentsByName> {
    let assets_dir = dir.join(ASSETS_DIR_NAME);
    let mut files = FileContentsByName::new();
    let mut budget_bytes = EXPORT_BYTES_MAX;
    for entry in std::fs::read_dir(if assets_dir.is_dir() {
        &assets_dir
    } else {
        dir
    })? {
        let entry = entry?;
        let file_name = entry.file_name().to_string_lossy().into_owned();
        if is_export_file(&file_name) {
            let contents = read_with_budget(File::open(entry.path())?, &mut budget_bytes)?;
            files.insert(file_name, contents);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rawzip::ZipArchiveWriter;
    use std::io::Write;

    const USERS_JSON: &str = r#"{"alice": {"secretKey": "secret12", "status": "disabled"}}"#;

    /// Builds an archive that contains `files`. Also adds every required file other than
    /// `users.json`, with no entries. `path_prefix` applies only to these added files.
    fn build_archive(path_prefix: &str, files: &[(&str, &str)]) -> Vec<u8> {
        let empty_file_paths = [
            "policies",
            "groups",
            "svcaccts",
            "user_mappings",
            "group_mappings",
        ]
        .map(|name| format!("{path_prefix}{name}.json"));
        let empty_files = empty_file_paths.iter().map(|path| (path.as_str(), "null"));
        let mut bytes = Vec::new();
        let mut archive = ZipArchiveWriter::new(&mut bytes);
        for (path, contents) in empty_files.chain(files.iter().copied()) {
            let (mut entry, config) = archive.new_file(path).start().unwrap();
            let mut writer = config.wrap(&mut entry);
            writer.write_all(contents.as_bytes()).unwrap();
            let (_, descriptor) = writer.finish().unwrap();
            entry.finish(descriptor).unwrap();
        }
        archive.finish().unwrap();
        bytes
    }

    fn parse_archive(bytes: &[u8]) -> Result<MinioExport> {
        MinioExport::parse(unzip_export_files(bytes)?)
    }

    #[test]
    fn repacked_archive_is_read() {
        let users_with_bom = format!("\u{feff}{USERS_JSON}\r\n");
        let files = [
            ("export/iam-assets/users.json", users_with_bom.as_str()),
            ("__MACOSX/export/iam-assets/._users.json", "\0"),
            ("export/iam-assets/roles.json", "{}"),
        ];
        let export = parse_archive(&build_archive("export/iam-assets/", &files)).unwrap();
        assert_eq!(export.users["alice"].secret_key, "secret12");
        assert!(export.users["alice"].status == Status::Disabled);
        assert_eq!(export.unknown_files, ["roles.json"]);
    }

    #[test]
    fn incomplete_ambiguous_or_damaged_archive_is_rejected() {
        let intact_archive = build_archive("", &[("users.json", USERS_JSON)]);
        assert!(parse_archive(&intact_archive).is_ok());
        let mut damaged_archive = intact_archive.clone();
        let secret_offset = intact_archive
            .windows(8)
            .position(|bytes| bytes == b"secret12");
        damaged_archive[secret_offset.unwrap()] = b'S';
        for bytes in [
            damaged_archive,
            intact_archive[..intact_archive.len() / 2].to_vec(),
            build_archive("", &[]),
            build_archive(
                "",
                &[("a/users.json", USERS_JSON), ("b/users.json", USERS_JSON)],
            ),
            build_archive(
                "",
                &[("users.json", &USERS_JSON.replace("disabled", "locked"))],
            ),
        ] {
            assert!(parse_archive(&bytes).is_err());
        }
    }

    #[test]
    fn reading_stops_at_the_budget() {
        let mut budget_bytes = 5;
        assert!(read_with_budget(&b"abc"[..], &mut budget_bytes).is_ok());
        assert!(read_with_budget(std::io::repeat(0), &mut budget_bytes).is_err());
    }
}
