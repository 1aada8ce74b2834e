//! Where the master keys come from: a file, a systemd credential, or the environment, in this order.

use super::{KmsSection, ProcessFile, SharedConfig, read_process_config, read_table, services};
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

/// The name of the credential, for `LoadCredential=` and `LoadCredentialEncrypted=`.
const CREDENTIAL: &str = "tenfour-master-key";
/// The variable.
const VARIABLE: &str = "TENFOUR_MASTER_KEY";
/// Longer files are none.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The master keys of this process: those of the file that its configuration names, else what its environment has. None, when nobody gave it any.
pub fn master_keys(file: Option<&Path>) -> Result<MasterKeys> {
    if let Some(path) = file {
        return read(path);
    }
    if let Some(path) = credential()? {
        return read(&path);
    }
    match env::var_os(VARIABLE).map(|text| Zeroizing::new(text.into_encoded_bytes())) {
        Some(text) => MasterKeys::parse(&String::from_utf8_lossy(&text)).context(VARIABLE),
        None => Ok(MasterKeys::default()),
    }
}

/// What the file of a gateway says of keys. Files of other processes say nothing.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GatewayKeys {
    /// The file with the master keys.
    pub master_key_file: Option<PathBuf>,
    /// The key services.
    pub kms: Vec<KmsSection>,
}

impl ProcessFile for GatewayKeys {
    const ROLE: &'static str = "gateway";
}

/// Reads that of any process's file, or of this host's gateway in a file for all hosts.
pub fn gateway_keys(file: &Path) -> Result<GatewayKeys> {
    match read_process_config(file, None) {
        // There is no gateway here: the environment may have master keys all the same.
        Err(_) if SharedConfig::is_shared(&read_table(file)?) => Ok(GatewayKeys::default()),
        read => read,
    }
}

impl GatewayKeys {
    /// The master keys that the gateway has, if it has the environment of this process.
    pub fn master_keys(&self) -> Result<MasterKeys> {
        master_keys(self.master_key_file.as_deref())
    }

    /// All that it has, checked.
    pub fn config(&self) -> Result<KeysConfig> {
        Ok(KeysConfig {
            masters: self.master_keys()?,
            services: services(&self.kms)?,
            ..KeysConfig::default()
        })
    }
}

/// Whether processes that are started from here have master keys without a file of their own.
pub fn are_in_environment() -> Result<bool> {
    Ok(env::var_os(VARIABLE).is_some() || credential()?.is_some())
}

fn credential() -> Result<Option<PathBuf>> {
    let Some(dir) = env::var_os("CREDENTIALS_DIRECTORY") else { return Ok(None) };
    let path = Path::new(&dir).join(CREDENTIAL);
    match fs::metadata(&path) {
        Ok(_) => Ok(Some(path)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_path(&path),
    }
}

fn read(path: &Path) -> Result<MasterKeys> {
    let context = || format!("failed to read the master key {}", path.display());
    let mut file = File::open(path).with_context(context)?;
    if file.metadata().with_context(context)?.mode() & 0o007 != 0 {
        tracing::warn!(file = %path.display(), "the master key file is world-readable: run chmod 600 on it");
    }
    // Of its final size from the start: growing would leave copies behind.
    let mut text = Zeroizing::new(String::with_capacity(FILE_BYTES_MAX as usize));
    file.by_ref().take(FILE_BYTES_MAX).read_to_string(&mut text).with_context(context)?;
    MasterKeys::parse(&text).with_context(|| format!("invalid master key {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_is_read_and_errors_name_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("master.key");
        let reason = || format!("{:#}", master_keys(Some(&path)).unwrap_err());
        assert!(reason().contains("master.key") && reason().contains("No such file"), "{}", reason());
        fs::write(&path, "not one").unwrap();
        assert!(
            reason().contains("master.key") && reason().contains("64 hexadecimal digits"),
            "{}",
            reason()
        );
        fs::write(&path, format!("{}\n{}\n", "0a".repeat(32), "0b".repeat(32))).unwrap();
        assert_eq!(master_keys(Some(&path)).unwrap().iter().count(), 2);
    }
}
