//! `Violation`, which the chaos test's workloads and checkers use to report a broken invariant.

use serde::Serialize;

#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// Id of the invariant in `docs/TESTING.md`, such as `I2`.
    pub invariant: &'static str,
    pub text: String,
    /// Time of the violation in µs, on the same clock as the recorded client operations. It is 0 if
    /// the violation has no specific time.
    pub at: u64,
}

impl Violation {
    /// Creates a violation without a timestamp.
    pub fn new(invariant_id: &'static str, message: String) -> Self {
        Self {
            invariant: invariant_id,
            text: message,
            at: 0,
        }
    }
}
