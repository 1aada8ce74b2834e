//! The `[tracing]` section of a gateway's configuration file.

use serde::{Deserialize, Serialize};
use tenfour_ops::trace::TracingConfig;

/// Export of request traces to an OpenTelemetry collector.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracingSection {
    /// The collector's OTLP/HTTP URL, such as `http://127.0.0.1:4318`.
    pub endpoint: String,
    /// Fraction of requests to trace, from 0 to 1. Requests that the client marks as sampled are
    /// always traced.
    #[serde(default = "default_sample_rate")]
    pub sample: f64,
}

fn default_sample_rate() -> f64 {
    0.01
}

impl TracingSection {
    /// Builds the tracing configuration for the gateway called `gateway_name`.
    pub fn to_config(&self, gateway_name: &str) -> TracingConfig {
        let Self { endpoint, sample } = self.clone();
        TracingConfig {
            endpoint,
            sample_rate: sample,
            gateway_name: gateway_name.to_owned(),
        }
    }
}
