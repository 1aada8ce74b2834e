//! The demo's independent verifier: a separate process that reads objects over S3 and compares
//! every byte with the original.
//!
//! The verifier shares nothing with the process that wrote the objects, except a list of their
//! keys. For each key, the list gives either the source file or the seed that generated the
//! content.

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::path::PathBuf;
use tenfour_client::{Pattern, S3};
use tenfour_daemon::files::PathContext;
use tenfour_types::TimeScale;

/// Number of objects read concurrently.
const READ_CONCURRENCY: usize = 16;

/// Options of the hidden command `demo-compare`.
#[derive(clap::Args, Clone, Debug)]
pub struct CompareArguments {
    /// JSON file that lists the objects.
    #[arg(long)]
    pub list: PathBuf,
    /// Factor by which all timeouts are multiplied. It must equal the factor that the cluster uses.
    #[arg(long, default_value_t = TimeScale::default())]
    pub timeout_scale: TimeScale,
}

/// The objects to verify, and the endpoint and credentials for reading them.
#[derive(Serialize, Deserialize, Clone)]
pub struct VerificationInput {
    pub endpoint: String,
    /// The region for which requests are signed.
    pub region: String,
    pub bucket: String,
    pub access_key: String,
    pub secret_key: String,
    pub objects: Vec<StoredObject>,
}

#[derive(Serialize, Deserialize, Clone)]
pub struct StoredObject {
    pub key: String,
    pub content: ContentSource,
}

#[derive(Serialize, Deserialize, Clone)]
pub enum ContentSource {
    File(PathBuf),
    /// Pseudo-random data generated from a seed.
    Pattern {
        seed: u64,
        /// Length in bytes.
        len: u64,
    },
}

impl ContentSource {
    /// Returns the length in bytes.
    pub fn size(&self) -> Result<u64> {
        match self {
            Self::File(path) => Ok(std::fs::metadata(path).with_path(path)?.len()),
            Self::Pattern { len, .. } => Ok(*len),
        }
    }
}

impl VerificationInput {
    pub fn new_s3_client(&self) -> Result<S3> {
        Ok(S3::new(
            &self.endpoint,
            &self.region,
            &self.bucket,
            &self.access_key,
            &self.secret_key,
        )?)
    }
}

/// Verifies all listed objects. The error names the first mismatch found.
pub async fn run(arguments: CompareArguments) -> Result<()> {
    arguments.timeout_scale.set_for_process();
    let verification_input: VerificationInput =
        serde_json::from_slice(&std::fs::read(&arguments.list).with_path(&arguments.list)?)
            .context("failed to parse the list of objects to verify")?;
    let client = verification_input.new_s3_client()?;
    let next_object_index = std::sync::atomic::AtomicUsize::new(0);
    let run_worker = async || -> Result<()> {
        loop {
            let object_index = next_object_index.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let Some(object) = verification_input.objects.get(object_index) else {
                return Ok(());
            };
            verify_object(&client, object)
                .await
                .with_context(|| format!("failed to verify object {:?}", object.key))?;
        }
    };
    futures::future::try_join_all((0..READ_CONCURRENCY).map(|_| run_worker())).await?;
    println!("{} objects match", verification_input.objects.len());
    Ok(())
}

async fn verify_object(client: &S3, object: &StoredObject) -> Result<()> {
    match &object.content {
        ContentSource::Pattern { seed, len } => {
            client
                .get_compare(&object.key, &Pattern::new(*seed, *len))
                .await?;
        }
        ContentSource::File(path) => compare_object_with_file(client, &object.key, path).await?,
    }
    Ok(())
}

async fn compare_object_with_file(client: &S3, key: &str, path: &std::path::Path) -> Result<()> {
    let mut file = std::fs::File::open(path).with_path(path)?;
    let mut body = client.get(key, None).await?.into_body();
    let mut expected_data = Vec::new();
    let mut verified_bytes = 0u64;
    while let Some(frame) = tenfour_client::next_frame(&mut body).await? {
        let Ok(data) = frame.into_data() else {
            continue;
        };
        expected_data.resize(data.len(), 0);
        file.read_exact(&mut expected_data).with_context(|| {
            format!(
                "the object read back is longer than the original file {}",
                path.display()
            )
        })?;
        if expected_data != data {
            bail!(
                "the object read back differs from the original file {} in the {} bytes at offset \
                 {verified_bytes}",
                path.display(),
                data.len()
            );
        }
        verified_bytes += data.len() as u64;
    }
    if file.read(&mut [0])? != 0 {
        bail!(
            "the object read back ends after {verified_bytes} bytes, but the original file {} is \
             longer",
            path.display()
        );
    }
    Ok(())
}
