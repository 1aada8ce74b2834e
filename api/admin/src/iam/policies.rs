//! IAM operations on managed policies and their versions.

use super::ChangeResult;
use super::page::page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document, Entity, ManagedPolicy, no_such_version};

fn policy<'a>(view: &CallContext<'a>) -> Result<&'a ManagedPolicy, ApiError> {
    Ok(view.directory.managed(view.required("PolicyArn")?)?)
}

pub(super) fn create(view: &CallContext<'_>) -> ChangeResult {
    let (text, description) = (view.required("PolicyDocument")?, view.get("Description"));
    let naming = view.entity_spec("PolicyName")?;
    let (changes, policy) =
        view.directory
            .create_policy(naming, description, text, &view.generated.creation)?;
    Ok((
        changes,
        Xml::default().element("Policy", render::policy_details(view.directory, &policy)),
    ))
}

pub(super) fn get(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(Xml::default().element(
        "Policy",
        render::policy_details(view.directory, policy(view)?),
    ))
}

pub(super) fn list(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let prefix = view.get("PathPrefix").unwrap_or("/");
    let scope = view.get("Scope").unwrap_or("All");
    let is_attached = view.get("OnlyAttached") == Some("true");
    let policies = view.directory.all_managed().filter(|policy| {
        let is_in_scope = match scope {
            "AWS" => policy.is_builtin,
            "Local" => !policy.is_builtin,
            _ => true,
        };
        is_in_scope
            && policy.path().starts_with(prefix)
            && (!is_attached || view.directory.usage_counts(&policy.arn()).0 > 0)
    });
    // Paginate by ARN, because a customer policy may have the same name as an AWS managed one.
    let policies = policies.map(|policy| (policy.arn(), policy));
    page(view, "Policies", policies, |policy| {
        render::policy(view.directory, policy)
    })
}

pub(super) fn delete(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory.delete_policy(view.required("PolicyArn")?)?,
        Xml::default(),
    ))
}

/// Parses the `VersionId` parameter.
fn version_number(view: &CallContext<'_>) -> Result<u32, ApiError> {
    let text = view.required("VersionId")?;
    text.strip_prefix('v').and_then(|number| number.parse().ok()).ok_or_else(|| {
        let text = format!(
            "Value '{text}' at 'versionId' failed to satisfy constraint: expected a version such \
             as v1"
        );
        ApiError::new("ValidationError", 400, text)
    })
}

pub(super) fn create_version(view: &CallContext<'_>) -> ChangeResult {
    let (arn, text) = (
        view.required("PolicyArn")?,
        view.required("PolicyDocument")?,
    );
    let is_default = view.get("SetAsDefault") == Some("true");
    let (changes, version_number) =
        view.directory
            .add_version(arn, text, is_default, &view.generated.creation)?;
    let xml = Xml::default()
        .text("VersionId", render::version(version_number))
        .text("IsDefaultVersion", is_default.to_string())
        .text("CreateDate", render::date(view.generated.creation.now_s));
    Ok((changes, Xml::default().element("PolicyVersion", xml)))
}

pub(super) fn get_version(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let (policy, number) = (policy(view)?, version_number(view)?);
    let found = policy
        .versions
        .get(&number)
        .ok_or_else(|| no_such_version(&policy.arn(), number))?;
    let xml = Xml::default().text("Document", render::document(&found.text));
    Ok(Xml::default().element(
        "PolicyVersion",
        xml.append(render::policy_version(policy, number, found)),
    ))
}

pub(super) fn versions(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let policy = policy(view)?;
    // Newest first. All versions always fit on one page.
    let versions = policy.versions.iter().rev();
    let xml = versions
        .map(|(version_number, version)| render::policy_version(policy, *version_number, version));
    Ok(Xml::default()
        .members("Versions", xml)
        .text("IsTruncated", "false"))
}

pub(super) fn set_default_version(view: &CallContext<'_>) -> ChangeResult {
    let arn = view.required("PolicyArn")?;
    Ok((
        view.directory
            .set_default_version(arn, version_number(view)?, &view.generated.creation)?,
        Xml::default(),
    ))
}

pub(super) fn delete_version(view: &CallContext<'_>) -> ChangeResult {
    Ok((
        view.directory
            .delete_version(view.required("PolicyArn")?, version_number(view)?)?,
        Xml::default(),
    ))
}

pub(super) fn tag(view: &CallContext<'_>) -> ChangeResult {
    let tags = view.tags()?;
    let arn = view.required("PolicyArn")?;
    Ok((
        view.directory.tag_policy(arn, |known| known.extend(tags))?,
        Xml::default(),
    ))
}

pub(super) fn untag(view: &CallContext<'_>) -> ChangeResult {
    let keys = view.call.parameters.list("TagKeys");
    let arn = view.required("PolicyArn")?;
    let changes = view.directory.tag_policy(arn, |known| {
        known.retain(|key, _| !keys.contains(&key.as_str()));
    })?;
    Ok((changes, Xml::default()))
}

pub(super) fn tags(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let tags = policy(view)?.entity.tags.iter();
    page(
        view,
        "Tags",
        tags.map(|tag| (tag.0.as_str(), tag)),
        render::tag,
    )
}

/// `ListEntitiesForPolicy`: lists the users, groups and roles that use a policy.
pub(super) fn entities(view: &CallContext<'_>) -> Result<Xml, ApiError> {
    let (directory, arn) = (view.directory, policy(view)?.arn());
    let by_boundary = view.get("PolicyUsageFilter") == Some("PermissionsBoundary");
    let requested = |kind: &str| view.get("EntityFilter").is_none_or(|filter| filter == kind);
    let has = |attached: &std::collections::BTreeSet<String>, boundary: Option<&String>| {
        if by_boundary {
            boundary == Some(&arn)
        } else {
            attached.contains(&arn)
        }
    };
    let show = |kind: &str, entity: &Entity| {
        Xml::default()
            .text(&format!("{kind}Name"), &entity.name)
            .text(&format!("{kind}Id"), &entity.id)
    };
    let groups = directory
        .groups()
        .filter(|group| requested("Group") && has(&group.rights.attached, None));
    let users = directory
        .users()
        .filter(|user| requested("User") && has(&user.rights.attached, user.boundary.as_ref()));
    let roles = directory
        .roles()
        .filter(|role| requested("Role") && has(&role.rights.attached, role.boundary.as_ref()));
    Ok(Xml::default()
        .members(
            "PolicyGroups",
            groups.map(|group| show("Group", &group.entity)),
        )
        .members("PolicyUsers", users.map(|user| show("User", &user.entity)))
        .members("PolicyRoles", roles.map(|role| show("Role", &role.entity)))
        .text("IsTruncated", "false"))
}
