//! Detects how a gateway was deployed, so that the console can suggest commands that suit this
//! deployment.

use crate::config::{SharedConfig, hostname, read_table};
use std::env;
use std::path::{Path, absolute};
use tenfour_admin::Deployment;

/// Detects the deployment type. `is_supervised` is true if the gateway exits together with its
/// parent process, as gateways started by `tenfour up` do.
pub(super) fn detect_deployment(config_path: &Path, is_supervised: bool) -> Deployment {
    let absolute_config_path = absolute(config_path).unwrap_or_else(|_| config_path.to_owned());
    let cluster_dir = absolute_config_path.ancestors().nth(2);
    if let Some(dir) = cluster_dir.filter(|dir| is_supervised && dir.join("cluster.toml").exists())
    {
        return Deployment::Local {
            directory: dir.display().to_string(),
        };
    }
    if env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
        return Deployment::Kubernetes { pod: hostname() };
    }
    let config_file = absolute_config_path.display().to_string();
    if read_table(&absolute_config_path).is_ok_and(|table| SharedConfig::is_shared_file(&table)) {
        Deployment::SharedFile { file: config_file }
    } else {
        Deployment::SeparateFiles { file: config_file }
    }
}
