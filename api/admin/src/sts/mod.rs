//! STS: temporary credentials, for users and for who may assume a role.

mod asked;
mod assume;
mod issue;
pub mod oidc;
mod user;
mod web_identity;

use crate::Api;
use crate::answer::{ApiError, Xml};
use crate::call::Call;

/// Answers a call of STS.
pub async fn answer(api: &Api, call: &Call) -> Result<Xml, ApiError> {
    match call.action.as_str() {
        "AssumeRole" => assume::assume_role(api, call).await,
        "AssumeRoleWithWebIdentity" => web_identity::assume_role(api, call).await,
        "GetCallerIdentity" => user::caller(call),
        "GetSessionToken" => user::session(api, call).await,
        "GetFederationToken" => user::federation(api, call).await,
        "GetAccessKeyInfo" => user::access_key_info(call),
        action => {
            let text = format!("Could not find operation {action} for version 2011-06-15");
            Err(ApiError::new("InvalidAction", 400, text))
        }
    }
}
