//! The native extension of the Python package. It adapts the Rust SDK's client to Python's buffers,
//! exceptions and threads.
//!
//! The Python code in `python/tenfour` defines the public API, including defaults and NumPy
//! support. This crate does not depend on NumPy, and treats an array like any object with the
//! buffer protocol. Calls and retries behave as in the Rust SDK (`tenfour_client::native`).
//!
//! Main modules, in reading order:
//!
//! - `client`: the class that Python sees.
//! - `calls`: transfers of object data.
//! - `waiting`: blocking until a call completes.
//! - `completion`: data calls, and their completion through a file descriptor.
//! - `batches`: multi-object calls.
//! - `handles`: file-like reads.
//! - `append`: appends and waiting reads.
//!
//! Invariants:
//!
//! - No thread blocks while holding the GIL.
//! - A Python object's memory stays pinned until no transfer can access it any more (see the
//!   `memory` module).

mod append;
mod batches;
mod calls;
mod client;
mod completion;
mod errors;
mod handles;
mod memory;
mod parts;
mod registrations;
mod uploads;
mod waiting;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::{PyResult, pyfunction, pymodule};
use std::collections::BTreeMap;
use tenfour_client::aws_profile::AwsSettings;
use tenfour_rdma::Provider;
use tenfour_types::TimeScale;

/// Multiplies every timeout in this process by `factor`, for slow machines.
#[pyfunction]
fn set_timeout_scale(factor: f64) -> PyResult<()> {
    let scale =
        TimeScale::try_from(factor).map_err(|error| PyValueError::new_err(error.to_string()))?;
    scale.set_for_process();
    Ok(())
}

/// Returns each transport's name and, if it is unavailable on this machine, the reason.
#[pyfunction]
fn transports() -> Vec<(String, Option<String>)> {
    let describe_transport = |provider: Provider| {
        (
            provider.to_string(),
            provider
                .check_available()
                .err()
                .map(|reason| reason.to_string()),
        )
    };
    [Provider::Verbs, Provider::Shm, Provider::Tcp]
        .map(describe_transport)
        .into()
}

/// Returns the settings of the environment and an AWS profile, named like the arguments of `Client`.
#[pyfunction]
fn aws_settings(
    profile: Option<&str>,
    needs_keys: bool,
) -> PyResult<BTreeMap<&'static str, Option<String>>> {
    let settings = AwsSettings::load(profile, |name| std::env::var(name).ok());
    let settings = settings.map_err(|error| PyValueError::new_err(error.to_string()))?;
    let mut values = BTreeMap::new();
    if needs_keys {
        let keys = settings
            .credentials()
            .map_err(|error| PyValueError::new_err(error.to_string()))?;
        values.insert("access_key", Some(keys.access_key.clone()));
        values.insert("secret_key", Some(keys.secret_key.clone()));
        values.insert("session_token", keys.session_token.clone());
    }
    values.insert("http", settings.endpoint_url);
    values.insert("region", settings.region);
    values.insert(
        "ca_bundle",
        settings
            .ca_bundle_path
            .map(|path| path.display().to_string()),
    );
    Ok(values)
}

/// The `tenfour._native` extension module.
#[pymodule]
mod _native {
    #[pymodule_export]
    use super::append::{NativeAppender, append_object, open_appender, read_beyond};
    #[pymodule_export]
    use super::batches::{
        delete_many, exists_many, get_each_into, get_many, get_many_into, put_many,
    };
    #[pymodule_export]
    use super::client::NativeClient;
    #[pymodule_export]
    use super::completion::{Call, CompletionQueue};
    #[pymodule_export]
    use super::handles::{NativeHandle, open_many, open_object, open_prefix};
    #[pymodule_export]
    use super::memory::memory_layout;
    #[pymodule_export]
    use super::uploads::NativeUpload;
    #[pymodule_export]
    use super::waiting::Cancellation;
    #[pymodule_export]
    use super::{aws_settings, set_timeout_scale, transports};
}
