//! Where traces of requests go: the section `[tracing]` of a gateway's file.

use serde::{Deserialize, Serialize};
use tenfour_ops::trace::TracingConfig;

/// A collector of OpenTelemetry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracingSection {
    /// Its URL, such as `http://127.0.0.1:4318`: it takes OTLP over HTTP.
    pub endpoint: String,
    /// The part of all requests that is traced, from 0 to 1. Those whose clients trace them are in any case.
    #[serde(default = "default_sample_rate")]
    pub sample: f64,
}

fn default_sample_rate() -> f64 {
    0.01
}

impl TracingSection {
    /// What it says, for a gateway of this name.
    pub fn config(&self, gateway: &str) -> TracingConfig {
        let Self { endpoint, sample } = self.clone();
        TracingConfig { endpoint, sample, gateway: gateway.to_owned() }
    }
}
