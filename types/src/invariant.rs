//! Assertions that hold in tests, chaos runs and the simulation, and cost a release nothing.

/// Whether [`invariant!`](crate::invariant!) checks its condition: in development builds, and in
/// all builds with planted bugs, which include the optimized simulation.
pub const ARE_INVARIANTS_CHECKED: bool = cfg!(any(debug_assertions, feature = "planted-bugs"));

/// Like `assert!`, but evaluated only if [`ARE_INVARIANTS_CHECKED`]. A release must not panic in a
/// state machine: every replica would fail at the same log entry, and again after each restart.
#[macro_export]
macro_rules! invariant {
    ($($arguments:tt)+) => {
        if $crate::ARE_INVARIANTS_CHECKED {
            assert!($($arguments)+);
        }
    };
}
