//! `tenfour demo`: stores objects, kills four storage nodes, and reads everything back. The result
//! of each step is checked.

pub mod compare;
mod native_reads;
mod steps;

use anyhow::{Context as _, Result, bail};
use std::path::PathBuf;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_report::units::ByteSize;

/// Options of `tenfour demo`.
#[derive(clap::Args, Clone, Debug)]
pub struct DemoArguments {
    /// Files to store. By default, the demo generates one object of 256 MiB and 1,000 small
    /// objects.
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Generate only one object of 8 MiB and 50 small objects, for slow machines.
    #[arg(long)]
    pub small: bool,
    /// Transport that carries shards between the gateway and the storage nodes.
    #[command(flatten)]
    pub fabric: FabricArguments,
    /// Seed that determines which nodes are killed and what data is generated. If omitted, a seed
    /// is chosen at random and printed.
    #[arg(long, value_name = "NUMBER")]
    pub seed: Option<u64>,
    /// Keep the cluster's directory afterwards.
    #[arg(long)]
    pub keep: bool,
}

/// Runs the demo. Fails if any check fails.
pub async fn run(arguments: DemoArguments) -> Result<()> {
    validate_files(&arguments.files)?;
    arguments.fabric.validate_and_apply()?;
    let seed = arguments.seed.unwrap_or_else(rand::random);
    let temp_dir = tempfile::Builder::new().prefix("tenfour-demo-").tempdir()?;
    println!("tenfour demo   seed {seed}   {}", temp_dir.path().display());
    let result_unless_interrupted = tokio::select! {
        result = steps::run_demo_steps(&arguments, seed, temp_dir.path()) => Some(result),
        signal_result = tenfour_daemon::process::wait_for_shutdown_signal(false) => { signal_result?; None }
    };
    let Some(steps_result) = result_unless_interrupted else {
        // No cleanup is needed here. The cluster's processes exit together with this process, and
        // dropping `temp_dir` removes the directory.
        bail!("the demo was interrupted");
    };
    if arguments.keep || !matches!(steps_result, Ok(0)) {
        let kept_path = temp_dir.keep();
        println!("the cluster's directory was kept: {}", kept_path.display());
    }
    match steps_result? {
        0 => Ok(()),
        failed_check_count => bail!("{failed_check_count} of the demo's checks failed"),
    }
}

fn validate_files(paths: &[PathBuf]) -> Result<()> {
    let mut has_data_to_store = paths.is_empty();
    for path in paths {
        let metadata = path
            .metadata()
            .with_context(|| format!("failed to read {}", path.display()))?;
        if !metadata.is_file() {
            bail!("{} is not a file", path.display());
        }
        has_data_to_store |= metadata.len() > 0;
    }
    if !has_data_to_store {
        bail!(
            "the files are empty, so the demo cannot show recovery from lost shards: pass a file \
             with data"
        );
    }
    Ok(())
}

/// Amount of data to generate.
struct GeneratedDataSize {
    large_object_size: ByteSize,
    small_object_count: u64,
}

impl GeneratedDataSize {
    fn from_arguments(arguments: &DemoArguments) -> Self {
        if arguments.small {
            Self {
                large_object_size: ByteSize::from_mib(8),
                small_object_count: 50,
            }
        } else {
            Self {
                large_object_size: ByteSize::from_mib(256),
                small_object_count: 1000,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_must_exist_and_hold_some_data() {
        let dir = tempfile::tempdir().unwrap();
        let [empty_file, file_with_data, missing_file] =
            ["empty", "full", "missing"].map(|name| dir.path().join(name));
        std::fs::write(&empty_file, "").unwrap();
        std::fs::write(&file_with_data, "data").unwrap();
        assert!(validate_files(&[]).is_ok());
        assert!(validate_files(&[empty_file.clone(), file_with_data]).is_ok());
        assert!(validate_files(&[empty_file]).is_err());
        assert!(validate_files(&[dir.path().to_owned()]).is_err());
        let error = validate_files(&[missing_file]).unwrap_err();
        let kind = error.downcast_ref().map(std::io::Error::kind);
        assert_eq!(kind, Some(std::io::ErrorKind::NotFound));
    }
}
