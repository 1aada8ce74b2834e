//! Bucket policy workload. An admin client repeatedly changes a bucket's policy, and with it the
//! operations that a test user (the visitor) may perform. Meanwhile the visitor attempts all
//! operations through every gateway.
//!
//! A policy change with an unknown outcome may take effect much later, which leaves the bucket's
//! policy uncertain. After such a change, the workload therefore switches to a new bucket.

use crate::cluster::ROOT_CREDENTIALS;
use crate::load::endpoint::BUCKET;
use crate::load::history::{Action, OperationRecord, Outcome, SHARED_PREFIXES, VisitorOperation};
use crate::load::versioned::error_code;
use crate::load::workload::HistoryRecorder;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tenfour_client::{ClientError, S3};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, User};
use tokio::time::{Instant, sleep, timeout};

/// Time between policy changes.
const POLICY_CHANGE_INTERVAL_RANGE_MS: std::ops::Range<u64> = 80..400;
/// Pause between the visitor's requests to one gateway.
const REQUEST_PAUSE_RANGE_MS: std::ops::Range<u64> = 5..40;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The admin's client id in the recorded history. The visitor has one client per gateway, and those
/// clients take the following ids.
const ADMIN_CLIENT_ID: u16 = 3100;
/// Access key and secret key of the visitor.
const VISITOR_CREDENTIALS: (&str, &str) = ("visitor", "a-visitor-and-no-more");

/// Runs the workload until `deadline`, with one visitor client per gateway.
pub async fn run_bucket_policy_workload(
    metadata: Metadata,
    gateway_addresses: Vec<String>,
    recorder: HistoryRecorder,
    seed: u64,
    deadline: Instant,
) {
    // Number of the current bucket; 0 until the first bucket has been created.
    let current_bucket_number = AtomicU32::new(0);
    let rng_for_client = |client_offset: u16| {
        StdRng::seed_from_u64(seed ^ u64::from(ADMIN_CLIENT_ID + client_offset) << 40)
    };
    let visitor_client_futures =
        (1..)
            .zip(&gateway_addresses)
            .map(|(gateway_number, gateway_address)| {
                let visitor = VisitorClient {
                    gateway_number,
                    gateway_address,
                    recorder: &recorder,
                    rng: rng_for_client(gateway_number),
                };
                visitor.run(&current_bucket_number, deadline)
            });
    let admin = AdminClient {
        metadata,
        gateway_addresses: &gateway_addresses,
        journal: &recorder,
        random: rng_for_client(0),
    };
    tokio::join!(
        admin.run(&current_bucket_number, deadline),
        join_all(visitor_client_futures)
    );
}

fn object_key(prefix_number: u8) -> String {
    format!("{prefix_number}/object")
}

fn bucket_name(bucket_number: u32) -> String {
    format!("{BUCKET}-shared-{bucket_number}")
}

fn create_s3_client(
    address: &str,
    bucket_number: u32,
    (access_key, secret_key): (&str, &str),
) -> Option<S3> {
    S3::new(
        address,
        "us-east-1",
        &bucket_name(bucket_number),
        access_key,
        secret_key,
    )
    .ok()
}

/// Builds a policy that allows the visitor to perform exactly `allowed_operations`. Returns `None`
/// if the policy would have no statements.
///
/// By default, the policy has one Allow statement per operation. With `use_deny_statements`, it
/// allows everything, and has one Deny statement for each forbidden operation.
pub fn build_policy(
    bucket: &str,
    allowed_operations: &[VisitorOperation],
    use_deny_statements: bool,
) -> Option<String> {
    let build_statement = |effect: &str, (s3_action, key_prefix): (&str, &str)| {
        format!(
            r#"{{"Effect":"{effect}","Principal":{{"AWS":"arn:aws:iam::000000000000:user/{}"}},"Action":"{s3_action}","Resource":"arn:aws:s3:::{bucket}/{key_prefix}*"}}"#,
            VISITOR_CREDENTIALS.0
        )
    };
    let action_and_key_prefix = |operation: &VisitorOperation| match operation {
        VisitorOperation::Read(prefix) => ("s3:GetObject", format!("{prefix}/")),
        VisitorOperation::Write(prefix) => ("s3:PutObject", format!("{prefix}/")),
    };
    let statements: Vec<String> = if use_deny_statements {
        let denied_actions_and_prefixes = VisitorOperation::ALL
            .iter()
            .filter(|operation| !allowed_operations.contains(operation))
            .map(action_and_key_prefix);
        let deny_statements = denied_actions_and_prefixes
            .map(|(action, key_prefix)| build_statement("Deny", (action, &key_prefix)));
        deny_statements
            .chain([build_statement("Allow", ("s3:*Object", ""))])
            .collect()
    } else {
        allowed_operations
            .iter()
            .map(action_and_key_prefix)
            .map(|(action, key_prefix)| build_statement("Allow", (action, &key_prefix)))
            .collect()
    };
    (!statements.is_empty()).then(|| {
        format!(
            r#"{{"Version":"2012-10-17","Statement":[{}]}}"#,
            statements.join(",")
        )
    })
}

/// The client that changes the bucket policy.
struct AdminClient<'a> {
    metadata: Metadata,
    gateway_addresses: &'a [String],
    journal: &'a HistoryRecorder,
    random: StdRng,
}

impl AdminClient<'_> {
    async fn run(mut self, current_bucket_number: &AtomicU32, deadline: Instant) {
        while !self.create_visitor_user().await {
            self.pause_between_changes().await;
            if Instant::now() >= deadline {
                return;
            }
        }
        for bucket_number in 1.. {
            let mut was_change_acknowledged = self.create_bucket_with_objects(bucket_number).await
                && self.change_policy(bucket_number).await;
            if was_change_acknowledged {
                current_bucket_number.store(bucket_number, Ordering::Relaxed);
            }
            while was_change_acknowledged && Instant::now() < deadline {
                self.pause_between_changes().await;
                was_change_acknowledged = self.change_policy(bucket_number).await;
            }
            self.pause_between_changes().await;
            if Instant::now() >= deadline {
                return;
            }
        }
    }

    async fn pause_between_changes(&mut self) {
        sleep(Duration::from_millis(
            self.random.random_range(POLICY_CHANGE_INTERVAL_RANGE_MS),
        ))
        .await;
    }

    fn random_gateway_address(&mut self) -> &str {
        let index = self.random.random_range(0..self.gateway_addresses.len());
        self.gateway_addresses.get(index).map_or("", String::as_str)
    }

    /// Creates the visitor, a user with no bucket or policy of its own. Idempotent. Returns whether
    /// the command succeeded.
    async fn create_visitor_user(&self) -> bool {
        let user = User {
            access_key: VISITOR_CREDENTIALS.0.to_owned(),
            secret_key: VISITOR_CREDENTIALS.1.to_owned(),
            display_name: VISITOR_CREDENTIALS.0.to_owned(),
            enabled: true,
            root: false,
        };
        matches!(
            self.metadata
                .cluster_command(ClusterCommand::PutUser { user })
                .await,
            Ok(Ok(_))
        )
    }

    /// Creates a bucket owned by the root user, with one object under each of `SHARED_PREFIXES`.
    /// Returns whether that succeeded.
    ///
    /// The objects must exist, because the visitor has no list permission. S3 would return
    /// `AccessDenied` for a missing key, even if the policy allowed the GET.
    async fn create_bucket_with_objects(&mut self, bucket_number: u32) -> bool {
        let Some(s3) = create_s3_client(
            self.random_gateway_address(),
            bucket_number,
            ROOT_CREDENTIALS,
        ) else {
            return false;
        };
        let create_and_fill = async {
            s3.create_bucket().await?;
            for prefix in SHARED_PREFIXES {
                s3.put(&object_key(prefix), String::new()).await?;
            }
            Ok::<_, ClientError>(())
        };
        matches!(timeout(REQUEST_TIMEOUT, create_and_fill).await, Ok(Ok(())))
    }

    /// Gives the bucket a new random policy, or deletes the policy if the new one would be empty.
    /// Returns whether the change was acknowledged.
    async fn change_policy(&mut self, bucket_number: u32) -> bool {
        let allowed_operations: Vec<VisitorOperation> = VisitorOperation::ALL
            .into_iter()
            .filter(|_| self.random.random_bool(0.5))
            .collect();
        let policy_text = build_policy(
            &bucket_name(bucket_number),
            &allowed_operations,
            self.random.random_bool(0.3),
        );
        let Some(s3) = create_s3_client(
            self.random_gateway_address(),
            bucket_number,
            ROOT_CREDENTIALS,
        ) else {
            return false;
        };
        let method = if policy_text.is_some() {
            "PUT"
        } else {
            "DELETE"
        };
        let start_us = self.journal.now_us();
        let request_future = s3.ask(
            method,
            None,
            &[("policy", "")],
            &[],
            policy_text.unwrap_or_default(),
        );
        let outcome = match timeout(REQUEST_TIMEOUT, request_future).await {
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(error)) => Outcome::Unknown(error.to_string()),
            Err(_) => Outcome::Unknown("the bucket policy change timed out".to_owned()),
        };
        let is_acknowledged = outcome == Outcome::Done;
        self.journal.add(OperationRecord {
            client: ADMIN_CLIENT_ID,
            endpoint: "a gateway".to_owned(),
            key: bucket_name(bucket_number),
            action: Action::Share(allowed_operations),
            start_us,
            end_us: self.journal.now_us(),
            outcome,
        });
        is_acknowledged
    }
}

/// The visitor's client for one gateway.
struct VisitorClient<'a> {
    gateway_number: u16,
    gateway_address: &'a str,
    recorder: &'a HistoryRecorder,
    rng: StdRng,
}

impl VisitorClient<'_> {
    async fn run(mut self, current_bucket_number: &AtomicU32, deadline: Instant) {
        while Instant::now() < deadline {
            sleep(Duration::from_millis(
                self.rng.random_range(REQUEST_PAUSE_RANGE_MS),
            ))
            .await;
            let operation =
                VisitorOperation::ALL[self.rng.random_range(0..VisitorOperation::ALL.len())];
            let bucket_number = current_bucket_number.load(Ordering::Relaxed);
            if let Some(s3) =
                create_s3_client(self.gateway_address, bucket_number, VISITOR_CREDENTIALS)
                    .filter(|_| bucket_number > 0)
            {
                self.perform_and_record(&s3, operation).await;
            }
        }
    }

    async fn perform_and_record(&self, s3: &S3, operation: VisitorOperation) {
        let (method, key) = match operation {
            VisitorOperation::Read(prefix) => ("GET", object_key(prefix)),
            VisitorOperation::Write(prefix) => ("PUT", object_key(prefix)),
        };
        let start_us = self.recorder.now_us();
        let outcome = match timeout(
            REQUEST_TIMEOUT,
            s3.ask(method, Some(&key), &[], &[], String::new()),
        )
        .await
        {
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(error)) => classify_visitor_error(&error),
            Err(_) => Outcome::Failed("the visitor's request timed out".to_owned()),
        };
        self.recorder.add(OperationRecord {
            client: ADMIN_CLIENT_ID + self.gateway_number,
            endpoint: format!("gateway-{}", self.gateway_number),
            key: s3.bucket().to_owned(),
            action: Action::Visit(operation),
            start_us,
            end_us: self.recorder.now_us(),
            outcome,
        });
    }
}

fn classify_visitor_error(error: &ClientError) -> Outcome {
    match error_code(error) {
        "AccessDenied" => Outcome::Rejected,
        _ => Outcome::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_access::{
        ApplicablePolicies, ConditionContext, NamedPolicy, Policy, Principal, PrincipalKind,
        Request, authorize_request,
    };

    #[test]
    fn policies_allow_exactly_the_given_operations() {
        let visitor = Principal {
            kind: PrincipalKind::User,
            arn: "arn:aws:iam::000000000000:user/visitor".to_owned(),
            ..Principal::anonymous()
        };
        for (allowed_mask, use_deny_statements) in
            (0..16).flat_map(|mask| [(mask, false), (mask, true)])
        {
            let allowed_operations: Vec<VisitorOperation> = (0..)
                .zip(VisitorOperation::ALL)
                .filter(|(bit, _)| allowed_mask >> bit & 1 == 1)
                .map(|(_, operation)| operation)
                .collect();
            let policy = build_policy("b", &allowed_operations, use_deny_statements).map(|text| {
                NamedPolicy {
                    name: "the policy".to_owned(),
                    policy: Policy::parse_bucket(&text, "b").unwrap(),
                }
            });
            assert!(policy.is_some() || allowed_operations.is_empty());
            for operation in VisitorOperation::ALL {
                let (action, prefix) = match operation {
                    VisitorOperation::Read(prefix) => ("s3:GetObject", prefix),
                    VisitorOperation::Write(prefix) => ("s3:PutObject", prefix),
                };
                let resource = format!("arn:aws:s3:::b/{}", object_key(prefix));
                let request = Request {
                    principal: &visitor,
                    action,
                    resource: &resource,
                    context: &ConditionContext::default(),
                };
                let policies = ApplicablePolicies {
                    resource_policy: policy.as_ref(),
                    ..ApplicablePolicies::default()
                };
                assert_eq!(
                    authorize_request(&policies, &request).is_allowed,
                    allowed_operations.contains(&operation),
                    "{allowed_operations:?} {use_deny_statements} {operation:?}"
                );
            }
        }
    }
}
