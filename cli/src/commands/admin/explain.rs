//! `tenfour admin explain`: shows whether a user may perform an action, and which policy statement
//! determines the result. Uses the same policy evaluation as gateways.

use crate::commands::session::{Session, outln};
use anyhow::Result;
use serde_json::json;
use tenfour_access::Decision;
use tenfour_daemon::exit::CheckFailed;
use tenfour_ops::explain::{ExplainQuery, explain, validate_condition_key};
use tenfour_ops::requester::Verdict;

/// Options of `tenfour admin explain`.
#[derive(clap::Args, Clone, Debug)]
pub struct ExplainArguments {
    /// User name or access key.
    #[arg(long, value_name = "USER")]
    user: String,
    /// Action to check, such as s3:GetObject.
    #[arg(long, value_name = "ACTION")]
    action: String,
    /// Resource ARN, such as arn:aws:s3:::bucket/key; * for actions without a resource.
    #[arg(long, value_name = "ARN")]
    resource: String,
    /// Condition keys of the simulated request, such as aws:SourceIp=10.0.0.1 or
    /// s3:ExistingObjectTag/team=red. The source address defaults to 127.0.0.1. The request time
    /// cannot be set, and is always the current time.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    context: Vec<(String, String)>,
}

fn parse_key_value(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').unwrap_or_default();
    validate_condition_key(key)?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Prints the decision, and fails if access is denied.
pub async fn run(session: &Session, arguments: ExplainArguments) -> Result<()> {
    let config = session.metadata().await?.refresh_config().await?;
    let ExplainArguments {
        user: user_or_access_key,
        action,
        resource,
        context: condition_keys,
    } = arguments;
    let Verdict {
        principal_arn,
        action,
        resource_arn,
        decision,
    } = explain(
        &config,
        &ExplainQuery {
            user_or_access_key,
            action,
            resource_arn: resource,
            condition_keys,
        },
    )?;
    let Decision { is_allowed, reason } = &decision;
    session.set_result(json!({
        "allowed": is_allowed, "reason": reason, "principal": principal_arn, "action": action, "resource": resource_arn,
    }));
    outln!(session, "{decision}");
    if *is_allowed {
        Ok(())
    } else {
        Err(CheckFailed.into())
    }
}
