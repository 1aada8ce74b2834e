//! Errors of IAM operations. If AWS has an equivalent error, its message text is reused.

use crate::PolicyError;
use thiserror::Error;

/// Why an IAM operation failed. The variants are named after Amazon's error codes.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum IamError {
    #[error("{0}")]
    NoSuchEntity(String),
    #[error("{0}")]
    EntityAlreadyExists(String),
    /// The entity is in use, or has dependents that must be removed first.
    #[error("{0}")]
    DeleteConflict(String),
    #[error("{0}")]
    LimitExceeded(String),
    #[error("{0}")]
    MalformedPolicyDocument(String),
    /// The request would modify a built-in policy or the root user.
    #[error("{0}")]
    AccessDenied(String),
    /// The input contradicts itself or the current state.
    #[error("{0}")]
    InvalidInput(String),
    /// A parameter has an invalid value.
    #[error("{0}")]
    ValidationError(String),
}

impl IamError {
    /// Returns Amazon's error code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NoSuchEntity(_) => "NoSuchEntity",
            Self::EntityAlreadyExists(_) => "EntityAlreadyExists",
            Self::DeleteConflict(_) => "DeleteConflict",
            Self::LimitExceeded(_) => "LimitExceeded",
            Self::MalformedPolicyDocument(_) => "MalformedPolicyDocument",
            Self::AccessDenied(_) => "AccessDenied",
            Self::InvalidInput(_) => "InvalidInput",
            Self::ValidationError(_) => "ValidationError",
        }
    }

    pub fn http_status(&self) -> u16 {
        match self {
            Self::NoSuchEntity(_) => 404,
            Self::EntityAlreadyExists(_) | Self::DeleteConflict(_) | Self::LimitExceeded(_) => 409,
            Self::AccessDenied(_) => 403,
            Self::MalformedPolicyDocument(_) | Self::InvalidInput(_) | Self::ValidationError(_) => {
                400
            }
        }
    }

    pub(super) fn quota_exceeded(quota_name: &str, limit: usize) -> Self {
        Self::LimitExceeded(format!("Cannot exceed quota for {quota_name}: {limit}"))
    }
}

impl From<PolicyError> for IamError {
    fn from(error: PolicyError) -> Self {
        Self::MalformedPolicyDocument(error.to_string())
    }
}
