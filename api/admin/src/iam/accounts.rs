//! IAM operations on the account.

use super::ChangeResult;
use super::view::CallContext;
use crate::response::{ApiError, Xml};

pub(super) fn get_account_summary(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let directory = ctx.directory;
    let policy_version_count = directory
        .customer_policies()
        .map(|policy| policy.versions.len())
        .sum();
    let counts_and_quotas = [
        ("Users", directory.users().count()),
        ("Groups", directory.groups().count()),
        ("Roles", directory.roles().count()),
        ("Policies", directory.customer_policies().count()),
        ("PolicyVersionsInUse", policy_version_count),
        ("Providers", directory.providers().count()),
        ("AccountAccessKeysPresent", directory.root_keys().count()),
        ("AccessKeysPerUserQuota", 2),
        ("GroupsPerUserQuota", 10),
        ("AttachedPoliciesPerUserQuota", 20),
        ("AttachedPoliciesPerGroupQuota", 20),
        ("AttachedPoliciesPerRoleQuota", 20),
        ("VersionsPerPolicyQuota", 5),
        ("PolicySizeQuota", 6_144),
        ("UserPolicySizeQuota", 2_048),
        ("GroupPolicySizeQuota", 5_120),
        ("AssumeRolePolicySizeQuota", 2_048),
        ("AccountMFAEnabled", 0),
        ("MFADevices", 0),
        ("MFADevicesInUse", 0),
        ("InstanceProfiles", 0),
        ("ServerCertificates", 0),
        ("AccountSigningCertificatesPresent", 0),
    ];
    let entries = counts_and_quotas
        .iter()
        .fold(Xml::default(), |xml, (name, count)| {
            xml.element(
                "entry",
                Xml::default()
                    .text_element("key", name)
                    .text_element("value", count.to_string()),
            )
        });
    Ok(Xml::default().element("SummaryMap", entries))
}

pub(super) fn list_account_aliases(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(Xml::default()
        .text_member_list("AccountAliases", ctx.directory.account_alias())
        .text_element("IsTruncated", "false"))
}

pub(super) fn create_account_alias(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .set_account_alias(Some(ctx.required_parameter("AccountAlias")?))?,
        Xml::default(),
    ))
}

pub(super) fn delete_account_alias(ctx: &CallContext<'_>) -> ChangeResult {
    let alias = ctx.required_parameter("AccountAlias")?;
    if ctx.directory.account_alias() != Some(alias) {
        let message = format!("The account alias {alias} cannot be found.");
        return Err(ApiError::new("NoSuchEntity", 404, message));
    }
    Ok((ctx.directory.set_account_alias(None)?, Xml::default()))
}

/// Passwords are not supported, so there is never a password policy.
pub(super) fn get_password_policy(_: &CallContext<'_>) -> Result<Xml, ApiError> {
    let message = "The Password Policy with domain name 000000000000 cannot be found.";
    Err(ApiError::new("NoSuchEntity", 404, message))
}

pub(super) fn list_saml_providers(_: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(Xml::default().member_list("SAMLProviderList", []))
}

pub(super) fn list_server_certificates(_: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(super::users::empty_list("ServerCertificateMetadataList"))
}
