//! The authorization decisions of one request, kept for the audit log.

use parking_lot::Mutex;
use std::sync::Arc;
use tenfour_access::Decision;

/// An authorization decision, together with the principal, action and resource that it applies to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The requester's ARN.
    pub principal_arn: String,
    /// The action, such as `s3:GetObject`.
    pub action: String,
    /// The resource ARN, such as `arn:aws:s3:::bucket/key`.
    pub resource_arn: String,
    /// Whether the action is allowed, and why.
    pub decision: Decision,
}

/// The audit log entry for one resource of a request.
#[derive(Clone, Debug)]
pub struct AuditEntry {
    /// The first denial. If nothing was denied, the verdict on the operation's main action, which
    /// is evaluated first.
    pub verdict: Verdict,
    /// The version id that the request specified for this resource.
    pub version_id: Option<String>,
    /// The S3 error code, if the operation failed for this resource alone, as in a multi-object
    /// delete.
    pub error_code: Option<String>,
    /// The arguments of an admin command, without secrets.
    pub admin_arguments: Option<String>,
}

/// The authorization decisions for a request's main resource and for any other objects that the
/// request accesses.
#[derive(Default)]
pub struct AuditTrail(Mutex<TrailState>);

#[derive(Default)]
struct TrailState {
    /// The latest verdict for each action and resource, in order of first evaluation.
    verdicts: Vec<Verdict>,
    version_id: Option<String>,
    error_code: Option<String>,
    admin_arguments: Option<String>,
    other_object_trails: Vec<Arc<AuditTrail>>,
    form_access_key: Option<String>,
}

impl AuditTrail {
    /// Records a decision. Replaces any earlier decision for the same action and resource, which
    /// was made under an older cluster configuration.
    pub fn record_verdict(&self, verdict: Verdict) {
        let verdicts = &mut self.0.lock().verdicts;
        // Drop verdicts with an empty action. Such a verdict comes from an earlier authorization
        // attempt that was denied before any action was evaluated.
        verdicts.retain(|recorded_verdict| !recorded_verdict.action.is_empty());
        let has_same_action_and_resource = |recorded_verdict: &&mut Verdict| {
            recorded_verdict.action == verdict.action
                && recorded_verdict.resource_arn == verdict.resource_arn
        };
        match verdicts.iter_mut().find(has_same_action_and_resource) {
            Some(recorded_verdict) => *recorded_verdict = verdict,
            None => verdicts.push(verdict),
        }
    }

    /// Whether this decision is already recorded, so that `record_verdict` would change nothing.
    pub(super) fn contains_decision(
        &self,
        action: &str,
        resource_arn: &str,
        decision: &Decision,
    ) -> bool {
        let verdicts = &self.0.lock().verdicts;
        verdicts
            .iter()
            .all(|recorded_verdict| !recorded_verdict.action.is_empty())
            && verdicts.iter().any(|recorded_verdict| {
                recorded_verdict.decision == *decision
                    && recorded_verdict.action == action
                    && recorded_verdict.resource_arn == resource_arn
            })
    }

    /// Starts a separate trail for another object that the request accesses: the source of a copy,
    /// or one key of a multi-object delete.
    pub(super) fn add_object_trail(&self, version_id: Option<&str>) -> Arc<Self> {
        let state = TrailState {
            version_id: version_id.map(str::to_owned),
            ..TrailState::default()
        };
        let object_trail = Arc::new(Self(Mutex::new(state)));
        self.0.lock().other_object_trails.push(object_trail.clone());
        object_trail
    }

    /// Records that the operation on this object failed with an S3 error code.
    pub fn record_error(&self, code: &str) {
        self.0.lock().error_code = Some(code.to_owned());
    }

    /// Records the arguments of an admin command. They must not include secrets.
    pub fn record_admin_arguments(&self, admin_arguments: String) {
        self.0.lock().admin_arguments = Some(admin_arguments);
    }

    /// Records the access key that signed a POST form. Other requests have theirs in a header or in
    /// the URL.
    pub fn record_form_access_key(&self, access_key: &str) {
        self.0.lock().form_access_key = Some(access_key.to_owned());
    }

    pub fn form_access_key(&self) -> Option<String> {
        self.0.lock().form_access_key.clone()
    }

    /// Returns the first of [`AuditTrail::entries`].
    pub fn first_entry(&self) -> Option<AuditEntry> {
        let state = self.0.lock();
        state.to_entry().or_else(|| {
            state
                .other_object_trails
                .iter()
                .find_map(|object_trail| object_trail.first_entry())
        })
    }

    /// Removes and returns the verdict of [`AuditTrail::first_entry`], which avoids a clone. The
    /// trail is incomplete afterwards.
    pub fn take_first_verdict(&self) -> Option<Verdict> {
        let mut state = self.0.lock();
        match state.reported_verdict_position() {
            Some(position) => Some(state.verdicts.remove(position)),
            None => Some(
                state
                    .other_object_trails
                    .iter()
                    .find_map(|object_trail| object_trail.first_entry())?
                    .verdict,
            ),
        }
    }

    /// Returns one entry for each resource that has a verdict, starting with the request's main
    /// resource.
    pub fn entries(&self) -> Vec<AuditEntry> {
        let state = self.0.lock();
        state
            .to_entry()
            .into_iter()
            .chain(
                state
                    .other_object_trails
                    .iter()
                    .filter_map(|object_trail| object_trail.first_entry()),
            )
            .collect()
    }
}

impl TrailState {
    /// Returns the position of the first denial, or else of the first verdict.
    fn reported_verdict_position(&self) -> Option<usize> {
        let is_denial = |verdict: &Verdict| !verdict.decision.is_allowed;
        let denial_position = self.verdicts.iter().position(is_denial);
        (!self.verdicts.is_empty()).then_some(denial_position.unwrap_or(0))
    }

    fn to_entry(&self) -> Option<AuditEntry> {
        let verdict = self.verdicts[self.reported_verdict_position()?].clone();
        Some(AuditEntry {
            verdict,
            version_id: self.version_id.clone(),
            error_code: self.error_code.clone(),
            admin_arguments: self.admin_arguments.clone(),
        })
    }
}
