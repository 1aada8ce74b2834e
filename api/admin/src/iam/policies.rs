//! Operations on managed policies and their versions.

use super::Changed;
use super::page::page;
use super::show;
use super::view::View;
use crate::answer::{ApiError, Xml};
use tenfour_access::directory::{Document, Entity, ManagedPolicy, no_such_version};

fn policy<'a>(view: &View<'a>) -> Result<&'a ManagedPolicy, ApiError> {
    Ok(view.directory.managed(view.required("PolicyArn")?)?)
}

pub(super) fn create(view: &View<'_>) -> Changed {
    let (text, description) = (view.required("PolicyDocument")?, view.get("Description"));
    let naming = view.naming("PolicyName")?;
    let (changes, policy) = view.directory.create_policy(naming, description, text, &view.fresh.birth)?;
    Ok((changes, Xml::default().element("Policy", show::policy_in_full(view.directory, &policy))))
}

pub(super) fn get(view: &View<'_>) -> Result<Xml, ApiError> {
    Ok(Xml::default().element("Policy", show::policy_in_full(view.directory, policy(view)?)))
}

pub(super) fn list(view: &View<'_>) -> Result<Xml, ApiError> {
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
            && (!is_attached || view.directory.uses(&policy.arn()).0 > 0)
    });
    // One that was made here may have the name of one of Amazon's.
    let policies = policies.map(|policy| (policy.arn(), policy));
    page(view, "Policies", policies, |policy| show::policy(view.directory, policy))
}

pub(super) fn delete(view: &View<'_>) -> Changed {
    Ok((view.directory.delete_policy(view.required("PolicyArn")?)?, Xml::default()))
}

/// The number of the version that the call names.
fn number(view: &View<'_>) -> Result<u32, ApiError> {
    let text = view.required("VersionId")?;
    text.strip_prefix('v').and_then(|number| number.parse().ok()).ok_or_else(|| {
        let text = format!("Value '{text}' at 'versionId' failed to satisfy constraint: it is like v1");
        ApiError::new("ValidationError", 400, text)
    })
}

pub(super) fn create_version(view: &View<'_>) -> Changed {
    let (arn, text) = (view.required("PolicyArn")?, view.required("PolicyDocument")?);
    let is_default = view.get("SetAsDefault") == Some("true");
    let (changes, number) = view.directory.add_version(arn, text, is_default, &view.fresh.birth)?;
    let shown = Xml::default()
        .text("VersionId", show::version(number))
        .text("IsDefaultVersion", is_default.to_string())
        .text("CreateDate", show::date(view.fresh.birth.now_s));
    Ok((changes, Xml::default().element("PolicyVersion", shown)))
}

pub(super) fn get_version(view: &View<'_>) -> Result<Xml, ApiError> {
    let (policy, number) = (policy(view)?, number(view)?);
    let found = policy.versions.get(&number).ok_or_else(|| no_such_version(&policy.arn(), number))?;
    let shown = Xml::default().text("Document", show::document(&found.text));
    Ok(Xml::default().element("PolicyVersion", shown.append(show::policy_version(policy, number, found))))
}

pub(super) fn versions(view: &View<'_>) -> Result<Xml, ApiError> {
    let policy = policy(view)?;
    // The newest first, and never more than fit on a page.
    let versions = policy.versions.iter().rev();
    let shown = versions.map(|(number, version)| show::policy_version(policy, *number, version));
    Ok(Xml::default().members("Versions", shown).text("IsTruncated", "false"))
}

pub(super) fn set_version(view: &View<'_>) -> Changed {
    let arn = view.required("PolicyArn")?;
    Ok((view.directory.set_version(arn, number(view)?, &view.fresh.birth)?, Xml::default()))
}

pub(super) fn delete_version(view: &View<'_>) -> Changed {
    Ok((view.directory.delete_version(view.required("PolicyArn")?, number(view)?)?, Xml::default()))
}

pub(super) fn tag(view: &View<'_>) -> Changed {
    let tags = view.tags()?;
    let arn = view.required("PolicyArn")?;
    Ok((view.directory.tag_policy(arn, |known| known.extend(tags))?, Xml::default()))
}

pub(super) fn untag(view: &View<'_>) -> Changed {
    let keys = view.call.parameters.list("TagKeys");
    let arn = view.required("PolicyArn")?;
    let changes =
        view.directory.tag_policy(arn, |known| known.retain(|key, _| !keys.contains(&key.as_str())))?;
    Ok((changes, Xml::default()))
}

pub(super) fn tags(view: &View<'_>) -> Result<Xml, ApiError> {
    let tags = policy(view)?.entity.tags.iter();
    page(view, "Tags", tags.map(|tag| (tag.0.as_str(), tag)), show::tag)
}

/// Who has a policy.
pub(super) fn entities(view: &View<'_>) -> Result<Xml, ApiError> {
    let (directory, arn) = (view.directory, policy(view)?.arn());
    let bounds = view.get("PolicyUsageFilter") == Some("PermissionsBoundary");
    let wanted = |kind: &str| view.get("EntityFilter").is_none_or(|filter| filter == kind);
    let has = |attached: &std::collections::BTreeSet<String>, boundary: Option<&String>| {
        if bounds { boundary == Some(&arn) } else { attached.contains(&arn) }
    };
    let show = |kind: &str, entity: &Entity| {
        Xml::default().text(&format!("{kind}Name"), &entity.name).text(&format!("{kind}Id"), &entity.id)
    };
    let groups = directory.groups().filter(|group| wanted("Group") && has(&group.rights.attached, None));
    let users =
        directory.users().filter(|user| wanted("User") && has(&user.rights.attached, user.boundary.as_ref()));
    let roles =
        directory.roles().filter(|role| wanted("Role") && has(&role.rights.attached, role.boundary.as_ref()));
    Ok(Xml::default()
        .members("PolicyGroups", groups.map(|group| show("Group", &group.entity)))
        .members("PolicyUsers", users.map(|user| show("User", &user.entity)))
        .members("PolicyRoles", roles.map(|role| show("Role", &role.entity)))
        .text("IsTruncated", "false"))
}
