//! Renders users, groups, roles and policies as IAM response XML.

use crate::response::Xml;
use std::collections::BTreeMap;
use tenfour_access::Directory;
use tenfour_access::directory::{
    AccessKeyInfo, Document as _, Entity, Group, ManagedPolicy, PolicyVersion, Role, User,
};
use tenfour_ops::dates::iso_date;
use tenfour_s3::query::percent_encode;

/// Formats a time in Unix seconds as an ISO 8601 timestamp.
pub fn format_date(unix_time_s: u64) -> String {
    iso_date(unix_time_s.saturating_mul(1000))
}

/// Percent-encodes a policy document, as IAM does.
pub fn encode_policy_document(text: &str) -> String {
    percent_encode(text).replace('/', "%2F")
}

/// Formats a policy version id, such as `v1`.
pub fn format_version_id(version_number: u32) -> String {
    format!("v{version_number}")
}

pub fn tag((key, value): (&String, &String)) -> Xml {
    Xml::default()
        .text_element("Key", key)
        .text_element("Value", value)
}

pub fn tags(tags: &BTreeMap<String, String>) -> impl Iterator<Item = Xml> {
    tags.iter().map(tag)
}

fn append_tags(xml: Xml, entity: &Entity) -> Xml {
    if entity.tags.is_empty() {
        xml
    } else {
        xml.member_list("Tags", tags(&entity.tags))
    }
}

fn append_boundary(xml: Xml, boundary_arn: Option<&String>) -> Xml {
    let Some(arn) = boundary_arn else { return xml };
    let boundary_xml = Xml::default()
        .text_element("PermissionsBoundaryType", "PermissionsBoundaryPolicy")
        .text_element("PermissionsBoundaryArn", arn);
    xml.element("PermissionsBoundary", boundary_xml)
}

/// Renders a user in the short form that list responses use.
pub fn user_summary(user: &User) -> Xml {
    Xml::default()
        .text_element("Path", user.path())
        .text_element("UserName", &user.entity.name)
        .text_element("UserId", &user.entity.id)
        .text_element("Arn", user.arn())
        .text_element("CreateDate", format_date(user.entity.created_s))
}

/// Renders a user with its permissions boundary and tags.
pub fn user_details(user: &User) -> Xml {
    append_tags(
        append_boundary(user_summary(user), user.boundary.as_ref()),
        &user.entity,
    )
}

pub fn group(group: &Group) -> Xml {
    Xml::default()
        .text_element("Path", group.path())
        .text_element("GroupName", &group.entity.name)
        .text_element("GroupId", &group.entity.id)
        .text_element("Arn", group.arn())
        .text_element("CreateDate", format_date(group.entity.created_s))
}

/// Renders a role in the short form that list responses use.
pub fn role_summary(role: &Role) -> Xml {
    Xml::default()
        .text_element("Path", role.path())
        .text_element("RoleName", &role.entity.name)
        .text_element("RoleId", &role.entity.id)
        .text_element("Arn", role.arn())
        .text_element("CreateDate", format_date(role.entity.created_s))
        .text_element(
            "AssumeRolePolicyDocument",
            encode_policy_document(&role.trust),
        )
        .optional_text_element("Description", role.description.as_ref())
        .text_element("MaxSessionDuration", role.session_s_max.to_string())
}

/// Renders a role with its permissions boundary and tags.
pub fn role_details(role: &Role) -> Xml {
    append_tags(
        append_boundary(role_summary(role), role.boundary.as_ref()),
        &role.entity,
    )
}

/// Renders a managed policy in the short form that list responses use.
pub fn policy_summary(directory: &Directory, policy: &ManagedPolicy) -> Xml {
    let arn = policy.arn();
    let (attachment_count, boundary_usage_count) = directory.policy_usage_counts(&arn);
    Xml::default()
        .text_element("PolicyName", &policy.entity.name)
        .text_element("PolicyId", &policy.entity.id)
        .text_element("Arn", arn)
        .text_element("Path", policy.path())
        .text_element("DefaultVersionId", format_version_id(policy.default))
        .text_element("AttachmentCount", attachment_count.to_string())
        .text_element(
            "PermissionsBoundaryUsageCount",
            boundary_usage_count.to_string(),
        )
        .text_element("IsAttachable", "true")
        .text_element("CreateDate", format_date(policy.entity.created_s))
        .text_element("UpdateDate", format_date(policy.updated_s))
}

/// Renders a managed policy with its description and tags.
pub fn policy_details(directory: &Directory, policy: &ManagedPolicy) -> Xml {
    let xml = policy_summary(directory, policy)
        .optional_text_element("Description", policy.description.as_ref());
    append_tags(xml, &policy.entity)
}

/// Renders a policy version, without its document.
pub fn policy_version(
    policy: &ManagedPolicy,
    version_number: u32,
    stored_version: &PolicyVersion,
) -> Xml {
    Xml::default()
        .text_element("VersionId", format_version_id(version_number))
        .text_element(
            "IsDefaultVersion",
            (policy.default == version_number).to_string(),
        )
        .text_element("CreateDate", format_date(stored_version.created_s))
}

/// Renders an attached managed policy.
pub fn attached_policy(arn: &str) -> Xml {
    Xml::default()
        .text_element("PolicyName", arn.rsplit('/').next().unwrap_or_default())
        .text_element("PolicyArn", arn)
}

/// Renders an access key, without its secret.
pub fn access_key_metadata(user_name: Option<&str>, key: AccessKeyInfo<'_>) -> Xml {
    Xml::default()
        .optional_text_element("UserName", user_name)
        .text_element("AccessKeyId", key.access_key)
        .text_element("Status", if key.is_enabled { "Active" } else { "Inactive" })
        .text_element("CreateDate", format_date(key.created_s))
}
