//! Measures the wall-clock time of an operation, and the CPU time of this process and the local
//! servers.

use super::processes::{CpuSeconds, Processes, cpu_seconds};
use anyhow::Result;
use std::time::Instant;

pub(super) struct Cost {
    pub(super) seconds: f64,
    /// CPU time of the servers, by role.
    pub(super) servers: CpuSeconds,
    /// CPU time of this process.
    pub(super) client_seconds: f64,
}

impl Cost {
    /// Runs `work`, and returns its result and cost.
    pub(super) async fn measure<T>(
        processes: &Processes,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(T, Self)> {
        let before = (processes.cpu()?, cpu_seconds(std::process::id())?);
        let started = Instant::now();
        let result = work.await?;
        let seconds = started.elapsed().as_secs_f64();
        let client_seconds = cpu_seconds(std::process::id())? - before.1;
        let used = |(role, after): (String, f64)| {
            let before = before.0.get(&role).copied().unwrap_or(0.0);
            (role, after - before)
        };
        let servers = processes.cpu()?.into_iter().map(used).collect();
        Ok((
            result,
            Self {
                seconds,
                servers,
                client_seconds,
            },
        ))
    }

    /// Returns the total CPU time of all servers.
    pub(super) fn servers_seconds(&self) -> f64 {
        self.servers.values().sum()
    }
}
