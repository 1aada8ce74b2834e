//! STS: issues temporary credentials for users and assumed roles.

mod assume;
mod issue;
pub mod oidc;
mod params;
mod user;
mod web_identity;

use crate::ApiHandler;
use crate::call::Call;
use crate::response::{ApiError, Xml};

/// Handles an STS call.
pub async fn handle(api: &ApiHandler, call: &Call) -> Result<Xml, ApiError> {
    match call.operation_name.as_str() {
        "AssumeRole" => assume::assume_role(api, call).await,
        "AssumeRoleWithWebIdentity" => web_identity::assume_with_web_identity(api, call).await,
        "GetCallerIdentity" => user::get_caller_identity(call),
        "GetSessionToken" => user::get_session_token(api, call).await,
        "GetFederationToken" => user::get_federation_token(api, call).await,
        "GetAccessKeyInfo" => user::get_access_key_info(call),
        operation_name => {
            let message =
                format!("Could not find operation {operation_name} for version 2011-06-15");
            Err(ApiError::new("InvalidAction", 400, message))
        }
    }
}
