//! The part of `tenfour admin quota` that sets and shows users' weights and ceilings.

use super::QuotaLimit;
use crate::commands::admin::user_names::any_access_key;
use crate::commands::session::Session;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tenfour_access::directory::Document as _;
use tenfour_metadata_client::api::Config;
use tenfour_ops::requester::{ANONYMOUS_SHARE_NAME, iam_directory};
use tenfour_ops::share::Share;
use tenfour_report::units::ByteSize;
use tenfour_types::flow::WEIGHT_MAX;

/// At a lower rate, clients would time out between two stripes.
const BYTES_PER_SECOND_MIN: ByteSize = ByteSize::from_mib(1);

#[derive(clap::Args, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShareArguments {
    /// The user's weight when users compete for gateways and disks, from 1 to 100. A user with
    /// `none` has weight 1.
    #[arg(long, value_name = "N", conflicts_with = "bucket")]
    weight: Option<QuotaLimit<u8>>,
    /// Ceiling on what the user reads and writes per second through each gateway, such as 500MiB,
    /// or `none`.
    #[arg(long, value_name = "SIZE", conflicts_with = "bucket")]
    bytes_per_second: Option<QuotaLimit<ByteSize>>,
    /// Ceiling on the user's requests per second to each gateway, or `none`. Each item of a batch
    /// counts.
    #[arg(long, value_name = "N", conflicts_with = "bucket")]
    requests_per_second: Option<QuotaLimit<u64>>,
}

impl ShareArguments {
    pub(super) const REMOVE_ALL: Self = Self {
        weight: Some(QuotaLimit(None)),
        bytes_per_second: Some(QuotaLimit(None)),
        requests_per_second: Some(QuotaLimit(None)),
    };

    /// Returns the user's new document, or `None` if it does not change.
    pub(super) fn changed_document(
        self,
        config: &Config,
        user: &str,
    ) -> Result<Option<(String, Option<String>)>> {
        let account_name = resolve_account_name(config, user)?;
        let current = find_share(config, &account_name).unwrap_or_default();
        let share = Share {
            weight: self.weight.map_or(current.weight, |limit| limit.0),
            bytes_per_second: self
                .bytes_per_second
                .map_or(current.bytes_per_second, |limit| limit.0.map(|size| size.0)),
            requests_per_second: self
                .requests_per_second
                .map_or(current.requests_per_second, |limit| limit.0),
        };
        ensure!(
            share
                .weight
                .is_none_or(|weight| (1..=WEIGHT_MAX).contains(&weight)),
            "--weight must be between 1 and {WEIGHT_MAX}, or `none`"
        );
        ensure!(
            share
                .bytes_per_second
                .is_none_or(|rate| rate >= BYTES_PER_SECOND_MIN.0),
            "--bytes-per-second must be at least {BYTES_PER_SECOND_MIN}, or `none`"
        );
        ensure!(
            share.requests_per_second != Some(0),
            "--requests-per-second must be at least 1, or `none`"
        );
        Ok((share != current).then(|| share.to_document(&account_name)))
    }
}

fn find_share(config: &Config, account_name: &str) -> Option<Share> {
    Share::all(config).find_map(|(name, share)| (name == account_name).then_some(share))
}

/// Returns the name under which gateways count a user or role. Also accepts `*`, and the name of
/// a share whose user was deleted.
pub(super) fn resolve_account_name(config: &Config, user: &str) -> Result<String> {
    let directory = iam_directory(config);
    if user == ANONYMOUS_SHARE_NAME
        || find_share(config, user).is_some()
        || directory.roles().any(|role| role.arn() == user)
    {
        return Ok(user.to_owned());
    }
    let access_key = any_access_key(config, user)?;
    let iam_user_name = || Some(directory.user_for_key(&access_key)?.entity.name.as_str());
    let account_name = directory
        .bucket_owner_id(&access_key)
        .or_else(iam_user_name);
    account_name
        .map(str::to_owned)
        .with_context(|| format!("the access key {access_key} belongs to no user"))
}

/// Prints the shares of the selected accounts, and returns them as JSON.
pub(super) fn print_shares(
    session: &Session,
    config: &Config,
    is_selected: impl Fn(&str) -> bool,
) -> Vec<Value> {
    let mut rows = Vec::new();
    let mut json_rows = Vec::new();
    let unlimited = || "unlimited".to_owned();
    for (account_name, share) in Share::all(config).filter(|(name, _)| is_selected(name)) {
        let user_name = config
            .users
            .get(account_name)
            .map_or(account_name, |user| &user.display_name);
        json_rows.push(json!({
            "user": user_name, "account": account_name, "weight": share.effective_weight(),
            "bytes_per_second": share.bytes_per_second, "requests_per_second": share.requests_per_second,
        }));
        rows.push(vec![
            format!("user {user_name}"),
            share.effective_weight().to_string(),
            share
                .bytes_per_second
                .map_or_else(unlimited, |rate| ByteSize(rate).to_string()),
            share
                .requests_per_second
                .map_or_else(unlimited, |rate| rate.to_string()),
        ]);
    }
    if !rows.is_empty() {
        session.print_table(&["share", "weight", "bytes/s", "requests/s"], &rows);
    }
    json_rows
}
