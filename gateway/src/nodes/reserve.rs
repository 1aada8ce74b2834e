//! Lets a background job write into the disks' reserves. The access holds for every stripe that the
//! job's task writes, so that the write path needs no parameter for it. A disk that is full only for
//! writes with less access counts as having space.

use tenfour_types::flow::ReserveAccess;

tokio::task_local! {
    static ACCESS: ReserveAccess;
}

/// Runs `future` with `access`. Tasks that it spawns have none.
pub(crate) fn with_access<F: Future>(
    access: ReserveAccess,
    future: F,
) -> impl Future<Output = F::Output> {
    ACCESS.scope(access, future)
}

pub(crate) fn current_access() -> ReserveAccess {
    ACCESS.try_with(|access| *access).unwrap_or_default()
}
