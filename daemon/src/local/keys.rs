//! Generates and validates user credentials, and locates or creates the cluster's master key.

use crate::config::{
    Credentials, GatewayKeySettings, has_master_keys_in_environment, load_master_keys,
    read_cluster_section, read_gateway_key_settings,
};
use crate::files::{PathContext, parent_dir, write_private_text};
use crate::log::report_info;
use anyhow::{Context, Result, bail};
use rand::RngExt;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// Generates a 20-character access key: `TF` followed by random base32 characters.
pub fn generate_access_key() -> String {
    format!("TF{}", random_text(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", 18))
}

/// Generates a secret key with 238 bits of entropy.
pub fn generate_secret_key() -> String {
    random_text(
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789",
        40,
    )
}

fn random_text(alphabet: &[u8], length: usize) -> String {
    let mut rng = rand::rng();
    (0..length)
        .filter_map(|_| {
            alphabet
                .get(rng.random_range(0..alphabet.len()))
                .map(|byte| char::from(*byte))
        })
        .collect()
}

/// Returns the master key file for the cluster in `cluster_dir`. Uses the first of these that
/// applies:
///
/// 1. `explicit_file`.
/// 2. The file used at the last start.
/// 3. An existing `master.key` in `cluster_dir`.
/// 4. No file (`None`), if the environment supplies the master keys.
/// 5. A new `master.key` in `cluster_dir`, with a random key.
pub fn ensure_master_key_file(
    cluster_dir: &Path,
    explicit_file: Option<&Path>,
) -> Result<Option<PathBuf>> {
    let default_path = cluster_dir.join("master.key");
    let previous_key_file = read_last_key_settings(cluster_dir)
        .ok()
        .and_then(|key_settings| key_settings.master_key_file);
    let non_default_key_file = explicit_file
        .map(|file| canonicalize_if_inside_dir(cluster_dir, file))
        .or_else(|| {
            previous_key_file
                .clone()
                .filter(|previous_key_file| *previous_key_file != default_path)
        });
    let key_file = match non_default_key_file {
        Some(key_file) => key_file,
        None if default_path.try_exists().with_path(&default_path)? => default_path,
        None if has_master_keys_in_environment()? => return load_master_keys(None).map(|_| None),
        None => {
            create_master_key(&default_path)?;
            if previous_key_file.is_some() {
                report_info(&format!(
                    "{0} was missing, so a new master key was generated: replace the file with your \
                     copy of the old key, or encrypted objects will stay unreadable",
                    default_path.display()
                ));
            }
            default_path
        }
    };
    // Validate the key now, before the cluster's processes are started.
    let result = load_master_keys(Some(&key_file)).map(|_| Some(key_file));
    match explicit_file {
        Some(_) => result,
        None => result.context(
            "failed to load the master key used at the last start (if it has moved, pass \
             --master-key-file)",
        ),
    }
}

/// Returns the encryption key settings from the last start of the cluster in `cluster_dir`. The
/// cluster's directory may have been moved or copied since then, so a master key path inside the
/// old directory is rewritten to point into `cluster_dir`.
pub fn read_last_key_settings(cluster_dir: &Path) -> Result<GatewayKeySettings> {
    let config_path = cluster_dir.join("gateway-1/config.toml");
    let mut key_settings = read_gateway_key_settings(&config_path)?;
    // `cluster.key` is always at the top level of the cluster's directory. Its path in the old
    // configuration therefore shows where the directory was.
    let old_cluster_dir = read_cluster_section(&config_path)
        .ok()
        .and_then(|section| section.key_file.parent().map(Path::to_owned));
    if let Some((key_file, old_cluster_dir)) =
        key_settings.master_key_file.as_mut().zip(old_cluster_dir)
        && let Ok(relative_path) = key_file.strip_prefix(old_cluster_dir)
    {
        *key_file = cluster_dir.join(relative_path);
    }
    Ok(key_settings)
}

/// If the directory of `file` resolves to a location inside `cluster_dir`, returns `file` with that
/// directory canonicalized. Otherwise returns `file` unchanged.
///
/// This lets `read_last_key_settings` recognize a path inside `cluster_dir` by its prefix, even if
/// it was given with `..` or through a symlink.
fn canonicalize_if_inside_dir(cluster_dir: &Path, file: &Path) -> PathBuf {
    let dir = parent_dir(file)
        .canonicalize()
        .ok()
        .filter(|dir| dir.starts_with(cluster_dir));
    dir.zip(file.file_name())
        .map_or_else(|| file.to_owned(), |(dir, name)| dir.join(name))
}

/// Generates a master key and writes it to `file`.
pub fn create_master_key(file: &Path) -> Result<()> {
    let key_bytes = Zeroizing::new(rand::random::<[u8; 32]>());
    // End with a newline, so that another key can be appended.
    let mut line = Zeroizing::new([b'\n'; 65]);
    hex::encode_to_slice(*key_bytes, &mut line[..64])?;
    write_private_text(file, std::str::from_utf8(&*line)?)
}

/// Validates the root user's credentials. The access key and secret key must be given together or
/// not at all.
pub fn validate_root_credentials(
    access_key: Option<&str>,
    secret_key: Option<&str>,
) -> Result<Option<Credentials>> {
    let (access_key, secret_key) = match (access_key, secret_key) {
        (None, None) => return Ok(None),
        (Some(access_key), Some(secret_key)) => (access_key, secret_key),
        _ => bail!(
            "pass both --access-key and --secret-key (TENFOUR_ACCESS_KEY and TENFOUR_SECRET_KEY), \
             or neither"
        ),
    };
    Credentials::new(access_key, secret_key).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn master_key_is_created_once_and_reused() {
        let cluster_dir = tempfile::tempdir().unwrap();
        let external_dir = tempfile::tempdir().unwrap();
        let default_path = cluster_dir.path().join("master.key");
        let ensure_key_file = |explicit_file: Option<&Path>| {
            ensure_master_key_file(cluster_dir.path(), explicit_file).map(Option::unwrap)
        };
        assert_eq!(ensure_key_file(None).unwrap(), default_path);
        let key_text = fs::read_to_string(&default_path).unwrap();
        assert!(
            key_text.len() == 65 && key_text.ends_with('\n'),
            "the key file should end with a newline, so that another key can be appended"
        );
        assert_eq!(ensure_key_file(None).unwrap(), default_path);
        assert_eq!(fs::read_to_string(&default_path).unwrap(), key_text);

        let other_key_file = external_dir.path().join("key");
        assert!(
            ensure_key_file(Some(&other_key_file))
                .unwrap_err()
                .to_string()
                .contains("failed to read the master key")
        );
        fs::write(&other_key_file, &key_text).unwrap();
        assert_eq!(
            ensure_key_file(Some(&other_key_file)).unwrap(),
            other_key_file
        );
        // Simulate the configuration left by a previous start.
        fs::create_dir(cluster_dir.path().join("gateway-1")).unwrap();
        let text = format!(
            "master_key_file = {:?}\n",
            other_key_file.display().to_string()
        );
        fs::write(cluster_dir.path().join("gateway-1/config.toml"), text).unwrap();
        assert_eq!(ensure_key_file(None).unwrap(), other_key_file);
        assert_eq!(ensure_key_file(Some(&default_path)).unwrap(), default_path);
    }

    #[test]
    fn master_key_follows_a_moved_or_copied_directory() {
        let dir = tempfile::tempdir().unwrap();
        let [old_cluster_dir, new_cluster_dir, outside_key_file] =
            ["old", "new", "outside.key"].map(|name| dir.path().join(name));
        for cluster_dir in [&old_cluster_dir, &new_cluster_dir] {
            fs::create_dir_all(cluster_dir.join("gateway-1")).unwrap();
            create_master_key(&cluster_dir.join("master.key")).unwrap();
            create_master_key(&cluster_dir.join("other.key")).unwrap();
        }
        create_master_key(&outside_key_file).unwrap();
        let resolve_with_last_key_file = |previous_key_file: &Path| {
            let cluster_key_file = old_cluster_dir.join("cluster.key");
            let text = format!(
                "master_key_file = {previous_key_file:?}\n[cluster]\nid = '5f'\nkey_file = \
                 {cluster_key_file:?}\nmetadata = []\n"
            );
            fs::write(new_cluster_dir.join("gateway-1/config.toml"), text).unwrap();
            ensure_master_key_file(&new_cluster_dir, None).map(Option::unwrap)
        };
        assert_eq!(
            resolve_with_last_key_file(&old_cluster_dir.join("master.key")).unwrap(),
            new_cluster_dir.join("master.key"),
            "a copied directory should use its own master key file"
        );
        fs::remove_dir_all(&old_cluster_dir).unwrap();
        assert_eq!(
            resolve_with_last_key_file(&old_cluster_dir.join("master.key")).unwrap(),
            new_cluster_dir.join("master.key"),
            "a moved directory should use the master key file at its new location"
        );
        assert_eq!(
            resolve_with_last_key_file(&old_cluster_dir.join("other.key")).unwrap(),
            new_cluster_dir.join("other.key")
        );
        assert_eq!(
            resolve_with_last_key_file(&outside_key_file).unwrap(),
            outside_key_file
        );
        assert!(
            resolve_with_last_key_file(&dir.path().join("gone/master.key")).is_err(),
            "a missing master key file must be an error, not replaced by another key"
        );
    }
}
