//! Users, groups, roles and policies as answers show them.

use crate::response::Xml;
use std::collections::BTreeMap;
use tenfour_access::Directory;
use tenfour_access::directory::{
    Document as _, Entity, Group, KeyView, ManagedPolicy, PolicyVersion, Role, User,
};
use tenfour_ops::dates::iso_date;
use tenfour_s3::query::percent_encode;

/// A date.
pub fn date(seconds: u64) -> String {
    iso_date(seconds.saturating_mul(1000))
}

/// A policy's text, percent-encoded as IAM has it.
pub fn document(text: &str) -> String {
    percent_encode(text).replace('/', "%2F")
}

/// The version of a policy.
pub fn version(number: u32) -> String {
    format!("v{number}")
}

/// A tag.
pub fn tag((key, value): (&String, &String)) -> Xml {
    Xml::default().text("Key", key).text("Value", value)
}

/// Tags.
pub fn tags(tags: &BTreeMap<String, String>) -> impl Iterator<Item = Xml> {
    tags.iter().map(tag)
}

fn with_tags(xml: Xml, entity: &Entity) -> Xml {
    if entity.tags.is_empty() { xml } else { xml.members("Tags", tags(&entity.tags)) }
}

fn with_boundary(xml: Xml, boundary: Option<&String>) -> Xml {
    let Some(arn) = boundary else { return xml };
    let content = Xml::default()
        .text("PermissionsBoundaryType", "PermissionsBoundaryPolicy")
        .text("PermissionsBoundaryArn", arn);
    xml.element("PermissionsBoundary", content)
}

/// A user, as lists have it.
pub fn user(user: &User) -> Xml {
    Xml::default()
        .text("Path", user.path())
        .text("UserName", &user.entity.name)
        .text("UserId", &user.entity.id)
        .text("Arn", user.arn())
        .text("CreateDate", date(user.entity.created_s))
}

/// The same with all that is known.
pub fn user_details(stored: &User) -> Xml {
    with_tags(with_boundary(user(stored), stored.boundary.as_ref()), &stored.entity)
}

/// A group.
pub fn group(group: &Group) -> Xml {
    Xml::default()
        .text("Path", group.path())
        .text("GroupName", &group.entity.name)
        .text("GroupId", &group.entity.id)
        .text("Arn", group.arn())
        .text("CreateDate", date(group.entity.created_s))
}

/// A role, as lists have it.
pub fn role(role: &Role) -> Xml {
    Xml::default()
        .text("Path", role.path())
        .text("RoleName", &role.entity.name)
        .text("RoleId", &role.entity.id)
        .text("Arn", role.arn())
        .text("CreateDate", date(role.entity.created_s))
        .text("AssumeRolePolicyDocument", document(&role.trust))
        .optional_text("Description", role.description.as_ref())
        .text("MaxSessionDuration", role.session_s_max.to_string())
}

/// The same with all that is known.
pub fn role_details(stored: &Role) -> Xml {
    with_tags(with_boundary(role(stored), stored.boundary.as_ref()), &stored.entity)
}

/// A managed policy, as lists have it.
pub fn policy(directory: &Directory, policy: &ManagedPolicy) -> Xml {
    let arn = policy.arn();
    let (attached, boundary_uses) = directory.usage_counts(&arn);
    Xml::default()
        .text("PolicyName", &policy.entity.name)
        .text("PolicyId", &policy.entity.id)
        .text("Arn", arn)
        .text("Path", policy.path())
        .text("DefaultVersionId", version(policy.default))
        .text("AttachmentCount", attached.to_string())
        .text("PermissionsBoundaryUsageCount", boundary_uses.to_string())
        .text("IsAttachable", "true")
        .text("CreateDate", date(policy.entity.created_s))
        .text("UpdateDate", date(policy.updated_s))
}

/// The same with all that is known.
pub fn policy_details(directory: &Directory, stored: &ManagedPolicy) -> Xml {
    let xml = policy(directory, stored).optional_text("Description", stored.description.as_ref());
    with_tags(xml, &stored.entity)
}

/// One of its versions, without the text.
pub fn policy_version(policy: &ManagedPolicy, number: u32, stored: &PolicyVersion) -> Xml {
    Xml::default()
        .text("VersionId", version(number))
        .text("IsDefaultVersion", (policy.default == number).to_string())
        .text("CreateDate", date(stored.created_s))
}

/// A managed policy that somebody has.
pub fn attached(arn: &str) -> Xml {
    Xml::default().text("PolicyName", arn.rsplit('/').next().unwrap_or_default()).text("PolicyArn", arn)
}

/// An access key, without its secret.
pub fn key(user: Option<&str>, key: KeyView<'_>) -> Xml {
    Xml::default()
        .optional_text("UserName", user)
        .text("AccessKeyId", key.access_key)
        .text("Status", if key.is_enabled { "Active" } else { "Inactive" })
        .text("CreateDate", date(key.created_s))
}
