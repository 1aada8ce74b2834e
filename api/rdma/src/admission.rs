//! Applies a user's ceilings to requests of the native protocol.

use crate::context::SessionContext;
use tenfour_ops::rejection::Rejection;
use tenfour_ops::share::{AccountId, ShareTable};
use tenfour_types::native::batch::BATCH_ITEMS_MAX;
use tenfour_types::native::{HandleOperation, Operation};

impl SessionContext {
    pub(super) async fn admit(&self, operation: &Operation) -> Result<(), Rejection> {
        let request_count = match operation {
            Operation::Handle(HandleOperation::Close) => return Ok(()),
            Operation::GetMany { count, .. }
            | Operation::PutMany { count }
            | Operation::HeadMany { count } => (*count as usize).clamp(1, BATCH_ITEMS_MAX),
            _ => 1,
        };
        tenfour_ops::admit(&*self.server.backend, &self.requester, request_count).await
    }

    /// A user with a ceiling gets no one-sided reads, because the gateway cannot count them.
    pub(super) fn has_ceiling(&self) -> bool {
        let config = self.server.backend.config();
        let account = AccountId::new(&self.requester.account_name(&config));
        ShareTable::of(&config).get(account).has_ceiling()
    }
}
