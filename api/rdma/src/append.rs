//! The headers of an append, and reads that wait for appended bytes.

use crate::context::SessionContext;
use std::time::Duration;
use tenfour_ops::append::{AppendRequest, wait_for_growth};
use tenfour_ops::reading::ReadRequest;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::requester::AccessRequest;
use tenfour_ops::transfer::ReadRange;
use tenfour_types::append::{OFFSET_HEADER, WAIT_MS_MAX, WRITER_HEADER};
use tenfour_types::native::{Content, Operation, Range, Request, Target};
use tenfour_types::{Headers, ObjectKey};

/// Removes the append headers from a PUT. A repeated header stays, and then fails validation.
pub(super) fn take_append_request(
    headers: &mut Headers,
    content: &Content,
) -> Result<Option<AppendRequest>, Rejection> {
    let mut take_header = |wanted_name: &str| {
        let index = headers.0.iter().position(|(name, _)| name == wanted_name)?;
        Some(headers.0.remove(index).1)
    };
    let offset = take_header(OFFSET_HEADER);
    let writer = take_header(WRITER_HEADER);
    let declared_kind = content.checksum.as_ref().map(|checksum| checksum.kind);
    AppendRequest::parse(
        offset.as_deref(),
        writer.as_deref(),
        declared_kind.or(content.checksum_kind),
    )
}

/// Rejects a wait that the request would ignore.
pub(super) fn validate_wait(
    request: &Request,
    target: &Target,
    wait_ms: u32,
) -> Result<Duration, Rejection> {
    if wait_ms == 0 {
        return Ok(Duration::ZERO);
    }
    let (Operation::Head(read) | Operation::Get { read, .. } | Operation::GetCrc64 { read, .. }) =
        &request.operation
    else {
        return Err(Rejection::new(
            "NotImplemented",
            "Only a GET or HEAD can wait for an object to grow.",
        ));
    };
    let has_selector = *target != Target::Object;
    if u64::from(wait_ms) > WAIT_MS_MAX || has_selector || !matches!(read.range, Range::From(..)) {
        let message = format!(
            "A waiting read needs a range with a start offset, cannot name a version or a handle, \
             and waits at most {WAIT_MS_MAX} ms."
        );
        return Err(Rejection::new("InvalidArgument", message));
    }
    Ok(Duration::from_millis(wait_ms.into()))
}

impl SessionContext {
    /// Waits while the object ends at the start of the requested range. Returns early if the
    /// gateway stops, or if too many of the user's reads are waiting.
    pub(super) async fn wait_before_read(
        &self,
        access: &AccessRequest,
        key: &ObjectKey,
        request: &ReadRequest,
        timeout: Duration,
    ) -> Result<(), Rejection> {
        if !timeout.is_zero()
            && let ReadRange::From(size, _) = request.range
            && let Ok(_permit) = self.user_connection.wait_permits.try_acquire()
        {
            let mut is_stopping = self.is_stopping.subscribe();
            let growth = wait_for_growth(&*self.server.backend, access, key, size, timeout);
            tokio::select! {
                result = Box::pin(growth) => result?,
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
            }
        }
        Ok(())
    }
}
