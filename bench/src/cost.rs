//! Measures an operation's wall-clock time, and the CPU time that this process and the local
//! servers spend on it.

use super::processes::{CpuSecondsByRole, MeasuredProcesses, cpu_seconds};
use anyhow::Result;
use std::time::Instant;

pub(super) struct OperationCost {
    pub(super) elapsed_seconds: f64,
    /// CPU time of the servers, by role.
    pub(super) server_cpu_seconds_by_role: CpuSecondsByRole,
    /// CPU time of this process.
    pub(super) client_cpu_seconds: f64,
}

impl OperationCost {
    /// Runs `operation`, and returns its result and cost.
    pub(super) async fn measure<T>(
        processes: &MeasuredProcesses,
        operation: impl Future<Output = Result<T>>,
    ) -> Result<(T, Self)> {
        let initial_cpu_seconds = (
            processes.cpu_seconds_by_role()?,
            cpu_seconds(std::process::id())?,
        );
        let start_time = Instant::now();
        let result = operation.await?;
        let elapsed_seconds = start_time.elapsed().as_secs_f64();
        let client_cpu_seconds = cpu_seconds(std::process::id())? - initial_cpu_seconds.1;
        let cpu_delta = |(role, final_seconds): (String, f64)| {
            let initial_seconds = initial_cpu_seconds.0.get(&role).copied().unwrap_or(0.0);
            (role, final_seconds - initial_seconds)
        };
        let server_cpu_seconds_by_role = processes
            .cpu_seconds_by_role()?
            .into_iter()
            .map(cpu_delta)
            .collect();
        Ok((
            result,
            Self {
                elapsed_seconds,
                server_cpu_seconds_by_role,
                client_cpu_seconds,
            },
        ))
    }

    /// Returns the total CPU time of all servers.
    pub(super) fn total_server_cpu_seconds(&self) -> f64 {
        self.server_cpu_seconds_by_role.values().sum()
    }
}
