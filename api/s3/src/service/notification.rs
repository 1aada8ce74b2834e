//! Handlers for a bucket's event notification configuration.

use super::operations::{Operations, extract_access_request};
use crate::errors::{HandlerResult, Rejection, invalid_argument};
use s3s::dto::{
    Event, FilterRule, FilterRuleName, GetBucketNotificationConfigurationInput,
    GetBucketNotificationConfigurationOutput, NotificationConfiguration,
    NotificationConfigurationFilter, PutBucketNotificationConfigurationInput,
    PutBucketNotificationConfigurationOutput, QueueConfiguration, S3KeyFilter,
};
use s3s::{S3Request, S3Response};
use serde_json::json;
use std::collections::BTreeSet;
use tenfour_ops::dates::iso_date;
use tenfour_ops::notification::{
    DOCUMENT_NAME, NotificationRule, NotificationRules, parse_event_target_arn,
};
use tenfour_ops::requester::RequestContext;
use tenfour_ops::{buckets, now_ms};

impl Operations {
    /// Returns the bucket's notification configuration, which is empty if none is set.
    pub(super) async fn on_get_bucket_notification_configuration(
        &self,
        request: S3Request<GetBucketNotificationConfigurationInput>,
    ) -> HandlerResult<GetBucketNotificationConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let settings = buckets::authorized_settings(&*self.backend, &access_request).await?;
        let notification_rules = settings
            .documents
            .get(DOCUMENT_NAME)
            .map(|rules_json| NotificationRules::from_json(rules_json).0);
        let queue_configurations = notification_rules
            .map(|notification_rules| notification_rules.into_iter().map(rule_to_dto).collect());
        let output = GetBucketNotificationConfigurationOutput {
            queue_configurations,
            ..GetBucketNotificationConfigurationOutput::default()
        };
        Ok(S3Response::new(output))
    }

    /// Sets the bucket's notification rules. Each rule names an event target, which is a
    /// destination defined in the gateway's configuration. As in S3, each target must first accept
    /// a test event, unless the client skips destination validation.
    pub(super) async fn on_put_bucket_notification_configuration(
        &self,
        request: S3Request<PutBucketNotificationConfigurationInput>,
    ) -> HandlerResult<PutBucketNotificationConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        buckets::authorized_bucket(&*self.backend, &access_request).await?;
        let input = request.input;
        let notification_rules = parse_rules(input.notification_configuration)?;
        notification_rules
            .check()
            .map_err(|error| invalid_argument(error.to_string()))?;
        let target_names = self.resolve_event_targets(&notification_rules)?;
        if input.skip_destination_validation != Some(true) {
            let request_id = request
                .extensions
                .get::<RequestContext>()
                .map_or("", |context| &*context.request_id);
            for target_name in &target_names {
                self.send_test_event(target_name, &input.bucket, request_id)
                    .await?;
            }
        }
        let rules_json = (!notification_rules.0.is_empty()).then(|| notification_rules.to_json());
        self.set_setting(&access_request, DOCUMENT_NAME, rules_json)
            .await?;
        Ok(S3Response::new(
            PutBucketNotificationConfigurationOutput::default(),
        ))
    }

    /// Returns the distinct names of the event targets that the rules refer to. Fails if any target
    /// is not in the gateway's configuration.
    fn resolve_event_targets(
        &self,
        notification_rules: &NotificationRules,
    ) -> Result<BTreeSet<String>, Rejection> {
        let configured_targets = self.backend.event_targets();
        let resolve_target = |rule: &NotificationRule| match parse_event_target_arn(&rule.arn) {
            Some((name, kind)) if configured_targets.has_target_of_kind(name, kind) => {
                Ok(name.to_owned())
            }
            Some((name, kind)) => {
                let reason = format!(
                    "the gateway's configuration has no event notification target {name:?} of \
                         type {kind:?}"
                );
                Err(destination_error(&rule.arn, &reason))
            }
            None => Err(invalid_argument(format!(
                "The ARN is not well formed: expected arn:tenfour:sqs::NAME:KIND, got {:?}",
                rule.arn
            ))),
        };
        notification_rules.0.iter().map(resolve_target).collect()
    }

    async fn send_test_event(
        &self,
        target_name: &str,
        bucket: &str,
        request_id: &str,
    ) -> Result<(), Rejection> {
        let event = json!({
            "Service": "Amazon S3",
            "Event": "s3:TestEvent",
            "Time": iso_date(now_ms()),
            "Bucket": bucket,
            "RequestId": request_id,
            "HostId": "",
        });
        let send_result = self
            .backend
            .event_targets()
            .send(target_name, bucket, event.to_string().into())
            .await;
        send_result.map_err(|error| {
            destination_error(
                target_name,
                &format!("failed to deliver a test event: {error}"),
            )
        })
    }
}

fn destination_error(target_name_or_arn: &str, reason: &str) -> Rejection {
    invalid_argument(format!(
        "Unable to validate the following destination configurations: {target_name_or_arn}: {reason}"
    ))
}

fn parse_rules(configuration: NotificationConfiguration) -> Result<NotificationRules, Rejection> {
    let has_unsupported_destination = configuration
        .topic_configurations
        .is_some_and(|list| !list.is_empty())
        || configuration
            .lambda_function_configurations
            .is_some_and(|list| !list.is_empty())
        || configuration.event_bridge_configuration.is_some();
    if has_unsupported_destination {
        let message = "Only QueueConfigurations are supported. The queue ARN must name a target configured on \
             the gateways, in the form arn:tenfour:sqs::NAME:KIND.";
        return Err(invalid_argument(message));
    }
    configuration
        .queue_configurations
        .unwrap_or_default()
        .into_iter()
        .map(parse_rule)
        .collect::<Result<_, _>>()
        .map(NotificationRules)
}

fn parse_rule(queue_configuration: QueueConfiguration) -> Result<NotificationRule, Rejection> {
    let mut rule = NotificationRule {
        id: queue_configuration
            .id
            .filter(|id| !id.is_empty())
            .unwrap_or_else(|| hex::encode(rand::random::<[u8; 16]>())),
        arn: queue_configuration.queue_arn,
        events: queue_configuration
            .events
            .iter()
            .map(|event| AsRef::<str>::as_ref(event).to_owned())
            .collect(),
        ..NotificationRule::default()
    };
    let filter_rules = queue_configuration
        .filter
        .and_then(|filter| filter.key)
        .and_then(|key| key.filter_rules);
    for FilterRule { name, value } in filter_rules.unwrap_or_default() {
        let name = name
            .as_ref()
            .map_or("", FilterRuleName::as_str)
            .to_ascii_lowercase();
        let prefix_or_suffix = match name.as_str() {
            "prefix" => &mut rule.prefix,
            "suffix" => &mut rule.suffix,
            _ => {
                return Err(invalid_argument(
                    "filter rule name must be either prefix or suffix",
                ));
            }
        };
        if prefix_or_suffix
            .replace(value.unwrap_or_default())
            .is_some()
        {
            return Err(invalid_argument(format!(
                "Cannot specify more than one {name} rule in a filter."
            )));
        }
    }
    Ok(rule)
}

fn rule_to_dto(rule: NotificationRule) -> QueueConfiguration {
    let to_filter_rule = |name: &'static str, value: Option<String>| {
        value.map(|value| FilterRule {
            name: Some(FilterRuleName::from_static(name)),
            value: Some(value),
        })
    };
    let filter_rules: Vec<_> = to_filter_rule("Prefix", rule.prefix)
        .into_iter()
        .chain(to_filter_rule("Suffix", rule.suffix))
        .collect();
    let key_filter = (!filter_rules.is_empty()).then_some(S3KeyFilter {
        filter_rules: Some(filter_rules),
    });
    QueueConfiguration {
        id: Some(rule.id),
        queue_arn: rule.arn,
        events: rule.events.into_iter().map(Event::from).collect(),
        filter: key_filter.map(|key_filter| NotificationConfigurationFilter {
            key: Some(key_filter),
        }),
    }
}
