//! STS operations that do not involve a role. They return the caller's identity, or temporary
//! credentials derived from that identity.

use super::super::ApiHandler;
use super::super::call::Call;
use super::super::caller;
use super::super::response::{ApiError, Xml};
use super::assume::requested_session_policies;
use super::issue::{self, CredentialsRequest};
use super::params::{self, SessionTags};
use tenfour_access::session::{SessionSubject, UNAUTHORIZED_NAME_KEY};
use tenfour_access::{ACCOUNT_ID, PrincipalKind};
use tenfour_ops::OpError;
use tenfour_ops::requester::iam_directory;

const SESSION_SECONDS_MIN: u64 = 900;
const SESSION_SECONDS_DEFAULT: u64 = 43_200;
const SESSION_SECONDS_MAX: u64 = 129_600;
/// Maximum session duration for root.
const ROOT_SESSION_SECONDS_MAX: u64 = 3600;

/// Handles `GetCallerIdentity`, which any authenticated caller may use.
pub fn get_caller_identity(call: &Call) -> Result<Xml, ApiError> {
    let (_, identity) = call.require_signer()?;
    let principal = &identity.principal;
    Ok(Xml::default()
        .text_element("Arn", &principal.arn)
        .text_element("UserId", &principal.id)
        .text_element("Account", ACCOUNT_ID))
}

/// Handles `GetAccessKeyInfo`. All keys belong to the cluster's single account.
pub fn get_access_key_info(call: &Call) -> Result<Xml, ApiError> {
    call.require_signer()?;
    call.parameters.get_required("AccessKeyId")?;
    Ok(Xml::default().text_element("Account", ACCOUNT_ID))
}

/// Checks that the call is signed with a long-term access key, not with temporary credentials.
/// Returns the requested session duration in seconds, capped at `ROOT_SESSION_SECONDS_MAX` for
/// root.
fn check_signer_and_duration(call: &Call) -> Result<u64, ApiError> {
    let (_, identity) = call.require_signer()?;
    if call.session.is_some() {
        let message = format!(
            "Cannot call {} with session credentials",
            call.operation_name
        );
        return Err(ApiError::new("AccessDenied", 403, message));
    }
    let is_root = identity.principal.kind == PrincipalKind::Root;
    let max_seconds = if is_root {
        ROOT_SESSION_SECONDS_MAX
    } else {
        SESSION_SECONDS_MAX
    };
    Ok(params::parse_duration_seconds(
        &call.parameters,
        SESSION_SECONDS_DEFAULT,
        SESSION_SECONDS_MIN..=SESSION_SECONDS_MAX,
    )?
    .min(max_seconds))
}

/// Handles `GetSessionToken`, which issues temporary credentials for the calling user.
pub async fn get_session_token(api: &ApiHandler, call: &Call) -> Result<Xml, ApiError> {
    let (requester, _) = call.require_signer()?;
    let lifetime_seconds = check_signer_and_duration(call)?;
    if call.parameters.get("SerialNumber").is_some() || call.parameters.get("TokenCode").is_some() {
        let message = "MultiFactorAuthentication failed with invalid MFA one time pass code.";
        return Err(ApiError::new("AccessDenied", 403, message));
    }
    let (config, keyring) = issue::ensure_session_keyring(api.backend()).await?;
    let secret_digest = keyring.digest_user_secret(requester.secret_key());
    let subject = SessionSubject::User {
        access_key: requester.access_key.clone(),
        secret_digest,
    };
    let credentials_request = CredentialsRequest {
        subject,
        lifetime_seconds,
        session_policies: Vec::new(),
        session_condition_keys: Vec::new(),
    };
    Ok(Xml::default().element(
        "Credentials",
        issue::issue_credentials(&config, &keyring, credentials_request)?.credentials_xml,
    ))
}

/// Handles `GetFederationToken`, which issues credentials for a federated user. The credentials
/// allow only what both the caller's policies and the session policies allow.
pub async fn get_federation_token(api: &ApiHandler, call: &Call) -> Result<Xml, ApiError> {
    const ACTION: &str = "sts:GetFederationToken";
    let (requester, _) = call.require_signer()?;
    let lifetime_seconds = check_signer_and_duration(call)?;
    let federated_user_name = params::parse_name_parameter(&call.parameters, "Name", 2..=32)?;
    let tags = SessionTags::from_parameters(&call.parameters)?;
    let (config, keyring) = issue::ensure_session_keyring(api.backend()).await?;
    let federated_user_arn =
        format!("arn:aws:sts::{ACCOUNT_ID}:federated-user/{federated_user_name}");
    let federated_user_id = format!("{ACCOUNT_ID}:{federated_user_name}");
    let identity = requester.identity(&config).map_err(OpError::from)?;
    let mut condition_keys =
        caller::condition_keys(call, &iam_directory(&config), &identity.principal);
    tags.add_request_condition_keys(&mut condition_keys);
    let session_policies = requested_session_policies(&config, &call.parameters)?;
    let mut session_condition_keys = tags.new_session_condition_keys(&[])?;
    if let Err(denial_error) = caller::authorize_and_record(
        call,
        &identity,
        ACTION,
        &federated_user_arn,
        &condition_keys,
    ) {
        // The caller's policies do not allow this action. As an exception, a user that can own
        // buckets needs no explicit `Allow`, provided that the call includes session policies. This
        // lets the user delegate some of its own permissions.
        //
        // Such a user could pick a federated user name to which some policy grants access. Mark the
        // name as unauthorized, so that those grants do not apply to the session.
        if session_policies.is_empty()
            || requester
                .authorize_account_action(&config, ACTION, &federated_user_arn)
                .is_err()
        {
            return Err(denial_error);
        }
        session_condition_keys.push((UNAUTHORIZED_NAME_KEY.to_owned(), "true".to_owned()));
    }
    // Session tags override the user's own tags, so setting them always requires permission.
    if !tags.key_value_pairs.is_empty() {
        caller::authorize_and_record(
            call,
            &identity,
            "sts:TagSession",
            &federated_user_arn,
            &condition_keys,
        )?;
    }
    let secret_digest = keyring.digest_user_secret(requester.secret_key());
    let subject = SessionSubject::Federated {
        access_key: requester.access_key.clone(),
        secret_digest,
        name: federated_user_name.to_owned(),
    };
    let issued_credentials = issue::issue_credentials(
        &config,
        &keyring,
        CredentialsRequest {
            subject,
            lifetime_seconds,
            session_policies,
            session_condition_keys,
        },
    )?;
    Ok(Xml::default()
        .element("Credentials", issued_credentials.credentials_xml)
        .element(
            "FederatedUser",
            Xml::default()
                .text_element("FederatedUserId", federated_user_id)
                .text_element("Arn", federated_user_arn),
        )
        .text_element(
            "PackedPolicySize",
            issued_credentials.packed_size_percent.to_string(),
        ))
}
