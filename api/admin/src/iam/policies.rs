//! IAM operations on managed policies and their versions.

use super::ChangeResult;
use super::page::render_page;
use super::render;
use super::view::CallContext;
use crate::response::{ApiError, Xml};
use tenfour_access::directory::{Document, Entity, ManagedPolicy, no_such_version_error};

pub(super) fn requested_policy<'a>(ctx: &CallContext<'a>) -> Result<&'a ManagedPolicy, ApiError> {
    Ok(ctx
        .directory
        .managed_policy(ctx.required_parameter("PolicyArn")?)?)
}

pub(super) fn create(ctx: &CallContext<'_>) -> ChangeResult {
    let document = ctx.required_parameter("PolicyDocument")?;
    let description = ctx.optional_parameter("Description");
    let spec = ctx.entity_spec("PolicyName")?;
    let (changes, policy) =
        ctx.directory
            .create_policy(spec, description, document, &ctx.generated_values.creation)?;
    Ok((
        changes,
        Xml::default().element("Policy", render::policy_details(ctx.directory, &policy)),
    ))
}

pub(super) fn get_policy(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    Ok(Xml::default().element(
        "Policy",
        render::policy_details(ctx.directory, requested_policy(ctx)?),
    ))
}

pub(super) fn list_policies(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let path_prefix = ctx.optional_parameter("PathPrefix").unwrap_or("/");
    let scope = ctx.optional_parameter("Scope").unwrap_or("All");
    let only_attached = ctx.optional_parameter("OnlyAttached") == Some("true");
    let policies = ctx.directory.all_managed_policies().filter(|policy| {
        let is_in_scope = match scope {
            "AWS" => policy.is_builtin,
            "Local" => !policy.is_builtin,
            _ => true,
        };
        is_in_scope
            && policy.path().starts_with(path_prefix)
            && (!only_attached || ctx.directory.policy_usage_counts(&policy.arn()).0 > 0)
    });
    // Paginate by ARN, because a customer managed policy may have the same name as an AWS managed
    // policy.
    let policies = policies.map(|policy| (policy.arn(), policy));
    render_page(ctx, "Policies", policies, |policy| {
        render::policy_summary(ctx.directory, policy)
    })
}

pub(super) fn delete(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory
            .delete_policy(ctx.required_parameter("PolicyArn")?)?,
        Xml::default(),
    ))
}

/// Parses the `VersionId` parameter, such as `v1`, into a policy version number.
fn parse_version_number(ctx: &CallContext<'_>) -> Result<u32, ApiError> {
    let version_id = ctx.required_parameter("VersionId")?;
    version_id.strip_prefix('v').and_then(|number| number.parse().ok()).ok_or_else(|| {
        let message = format!(
            "Value '{version_id}' at 'versionId' failed to satisfy constraint: expected a version such \
             as v1"
        );
        ApiError::new("ValidationError", 400, message)
    })
}

pub(super) fn create_version(ctx: &CallContext<'_>) -> ChangeResult {
    let arn = ctx.required_parameter("PolicyArn")?;
    let document = ctx.required_parameter("PolicyDocument")?;
    let is_default = ctx.optional_parameter("SetAsDefault") == Some("true");
    let (changes, version_number) = ctx.directory.add_policy_version(
        arn,
        document,
        is_default,
        &ctx.generated_values.creation,
    )?;
    let xml = Xml::default()
        .text_element("VersionId", render::format_version_id(version_number))
        .text_element("IsDefaultVersion", is_default.to_string())
        .text_element(
            "CreateDate",
            render::format_date(ctx.generated_values.creation.now_s),
        );
    Ok((changes, Xml::default().element("PolicyVersion", xml)))
}

pub(super) fn get_version(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let policy = requested_policy(ctx)?;
    let version_number = parse_version_number(ctx)?;
    let version = policy
        .versions
        .get(&version_number)
        .ok_or_else(|| no_such_version_error(&policy.arn(), version_number))?;
    let xml =
        Xml::default().text_element("Document", render::encode_policy_document(&version.text));
    Ok(Xml::default().element(
        "PolicyVersion",
        xml.append(render::policy_version(policy, version_number, version)),
    ))
}

pub(super) fn list_versions(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let policy = requested_policy(ctx)?;
    // List the newest version first. All versions always fit on one page.
    let versions = policy.versions.iter().rev();
    let versions_xml = versions
        .map(|(version_number, version)| render::policy_version(policy, *version_number, version));
    Ok(Xml::default()
        .member_list("Versions", versions_xml)
        .text_element("IsTruncated", "false"))
}

pub(super) fn set_default_version(ctx: &CallContext<'_>) -> ChangeResult {
    let arn = ctx.required_parameter("PolicyArn")?;
    Ok((
        ctx.directory.set_default_policy_version(
            arn,
            parse_version_number(ctx)?,
            &ctx.generated_values.creation,
        )?,
        Xml::default(),
    ))
}

pub(super) fn delete_version(ctx: &CallContext<'_>) -> ChangeResult {
    Ok((
        ctx.directory.delete_policy_version(
            ctx.required_parameter("PolicyArn")?,
            parse_version_number(ctx)?,
        )?,
        Xml::default(),
    ))
}

/// Lists the users, groups and roles that use a policy.
pub(super) fn list_entities_for_policy(ctx: &CallContext<'_>) -> Result<Xml, ApiError> {
    let directory = ctx.directory;
    let arn = requested_policy(ctx)?.arn();
    let usage_filter = ctx.optional_parameter("PolicyUsageFilter");
    let is_requested = |entity_type: &str| {
        ctx.optional_parameter("EntityFilter")
            .is_none_or(|filter| filter == entity_type)
    };
    let uses_policy = |attached_arns: &std::collections::BTreeSet<String>,
                       boundary_arn: Option<&String>| {
        let is_attached = attached_arns.contains(&arn);
        let is_boundary = boundary_arn == Some(&arn);
        match usage_filter {
            Some("PermissionsBoundary") => is_boundary,
            Some(_) => is_attached,
            None => is_attached || is_boundary,
        }
    };
    let render_entity = |entity_type: &str, entity: &Entity| {
        Xml::default()
            .text_element(&format!("{entity_type}Name"), &entity.name)
            .text_element(&format!("{entity_type}Id"), &entity.id)
    };
    let groups = directory
        .groups()
        .filter(|group| is_requested("Group") && uses_policy(&group.rights.attached, None));
    let users = directory.users().filter(|user| {
        is_requested("User") && uses_policy(&user.rights.attached, user.boundary.as_ref())
    });
    let roles = directory.roles().filter(|role| {
        is_requested("Role") && uses_policy(&role.rights.attached, role.boundary.as_ref())
    });
    Ok(Xml::default()
        .member_list(
            "PolicyGroups",
            groups.map(|group| render_entity("Group", &group.entity)),
        )
        .member_list(
            "PolicyUsers",
            users.map(|user| render_entity("User", &user.entity)),
        )
        .member_list(
            "PolicyRoles",
            roles.map(|role| render_entity("Role", &role.entity)),
        )
        .text_element("IsTruncated", "false"))
}
