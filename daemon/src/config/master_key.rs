//! Loads the master keys, which wrap the cluster's encryption keys. They come from a file, a
//! systemd credential or the environment, in that order of precedence.

use super::{
    KmsSection, ProcessFile, SharedConfig, build_service_configs, read_process_config, read_table,
};
use crate::files::PathContext;
use anyhow::{Context, Result};
use serde::Deserialize;
use std::env;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tenfour_kms::KeysConfig;
use tenfour_kms::master::MasterKeys;
use zeroize::Zeroizing;

/// Name of the systemd credential, as used in `LoadCredential=` and `LoadCredentialEncrypted=`.
const CREDENTIAL_NAME: &str = "tenfour-master-key";
const MASTER_KEY_ENV_VAR: &str = "TENFOUR_MASTER_KEY";
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// Loads the master keys from `key_file` if given, otherwise from the systemd credential or
/// `TENFOUR_MASTER_KEY`. Returns an empty set if none of these is set.
pub fn load_master_keys(key_file: Option<&Path>) -> Result<MasterKeys> {
    if let Some(path) = key_file {
        return read_key_file(path);
    }
    if let Some(path) = find_systemd_credential()? {
        return read_key_file(&path);
    }
    match env::var_os(MASTER_KEY_ENV_VAR).map(|text| Zeroizing::new(text.into_encoded_bytes())) {
        Some(text) => {
            MasterKeys::parse(&String::from_utf8_lossy(&text)).context(MASTER_KEY_ENV_VAR)
        }
        None => Ok(MasterKeys::default()),
    }
}

/// The encryption key settings in a gateway's configuration file. Parsing the file of a node or
/// metadata replica yields empty settings.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GatewayKeySettings {
    pub master_key_file: Option<PathBuf>,
    pub kms: Vec<KmsSection>,
}

impl ProcessFile for GatewayKeySettings {
    const ROLE: &'static str = "gateway";
}

/// Reads the encryption key settings from `config_path`. The path names either one process's
/// configuration file or the shared file, the `cluster.toml` that all hosts use. From the shared
/// file, reads the settings of this host's gateway.
pub fn read_gateway_key_settings(config_path: &Path) -> Result<GatewayKeySettings> {
    let table = read_table(config_path)?;
    if SharedConfig::is_shared_file(&table)
        && let Ok(shared_config) = SharedConfig::from_table(table)
        && shared_config
            .this_host()
            .and_then(|host| shared_config.expand_process_config(host, GatewayKeySettings::ROLE))
            .is_err()
    {
        // This host has no gateway, but the environment may still supply master keys.
        return Ok(GatewayKeySettings::default());
    }
    read_process_config(config_path, None)
}

impl GatewayKeySettings {
    /// Loads the master keys as the gateway would, but using this process's environment.
    pub fn load_master_keys(&self) -> Result<MasterKeys> {
        load_master_keys(self.master_key_file.as_deref())
    }

    /// Loads the master keys, and validates the `[[kms]]` sections.
    pub fn load_keys_config(&self) -> Result<KeysConfig> {
        Ok(KeysConfig {
            master_keys: self.load_master_keys()?,
            services: build_service_configs(&self.kms)?,
            ..KeysConfig::default()
        })
    }
}

/// Returns whether `TENFOUR_MASTER_KEY` or the systemd credential supplies master keys. Child
/// processes inherit both.
pub fn has_master_keys_in_environment() -> Result<bool> {
    Ok(env::var_os(MASTER_KEY_ENV_VAR).is_some() || find_systemd_credential()?.is_some())
}

fn find_systemd_credential() -> Result<Option<PathBuf>> {
    let Some(dir) = env::var_os("CREDENTIALS_DIRECTORY") else {
        return Ok(None);
    };
    let path = Path::new(&dir).join(CREDENTIAL_NAME);
    match fs::metadata(&path) {
        Ok(_) => Ok(Some(path)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_path(&path),
    }
}

fn read_key_file(path: &Path) -> Result<MasterKeys> {
    let error_context = || format!("failed to read the master key file {}", path.display());
    let mut file = File::open(path).with_context(error_context)?;
    if file.metadata().with_context(error_context)?.mode() & 0o007 != 0 {
        tracing::warn!(
            file = %path.display(),
            "the master key file is world-readable: run chmod 600 on it"
        );
    }
    // Preallocate the maximum size, because reallocating would leave unzeroed copies of the keys in
    // memory.
    let mut text = Zeroizing::new(String::with_capacity(KEY_FILE_BYTES_MAX as usize));
    file.by_ref()
        .take(KEY_FILE_BYTES_MAX)
        .read_to_string(&mut text)
        .with_context(error_context)?;
    MasterKeys::parse(&text).with_context(|| format!("invalid master key in {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_is_loaded_and_errors_include_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("master.key");
        let error_text = || format!("{:#}", load_master_keys(Some(&path)).unwrap_err());
        assert!(
            error_text().contains("master.key") && error_text().contains("No such file"),
            "{}",
            error_text()
        );
        fs::write(&path, "not one").unwrap();
        assert!(
            error_text().contains("master.key") && error_text().contains("64 hexadecimal digits"),
            "{}",
            error_text()
        );
        fs::write(&path, format!("{}\n{}\n", "0a".repeat(32), "0b".repeat(32))).unwrap();
        assert_eq!(load_master_keys(Some(&path)).unwrap().iter().count(), 2);
    }

    #[test]
    fn invalid_shared_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.toml");
        fs::write(&path, "[[host]]\nname = 'a'\nid = 'not a number'\n").unwrap();
        assert!(SharedConfig::is_shared_file(&read_table(&path).unwrap()));
        assert!(read_gateway_key_settings(&path).is_err());
    }
}
