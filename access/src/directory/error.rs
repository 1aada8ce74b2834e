//! Why a change of users, groups, roles or policies is refused, in Amazon's words where it has some.

use crate::PolicyError;
use thiserror::Error;

/// Why nothing was changed, or nothing found.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum IamError {
    /// There is none such.
    #[error("{0}")]
    NoSuchEntity(String),
    /// There is one already.
    #[error("{0}")]
    EntityAlreadyExists(String),
    /// Others need it, or it has something that has to go first.
    #[error("{0}")]
    DeleteConflict(String),
    /// There are as many as there may be.
    #[error("{0}")]
    LimitExceeded(String),
    /// A policy is not one.
    #[error("{0}")]
    MalformedPolicyDocument(String),
    /// Amazon's own policies and root stay as they are.
    #[error("{0}")]
    AccessDenied(String),
    /// What was given contradicts itself, or what there is.
    #[error("{0}")]
    InvalidInput(String),
    /// A value is not what its name takes.
    #[error("{0}")]
    ValidationError(String),
}

impl IamError {
    /// Amazon's code.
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

    /// Its HTTP status.
    pub fn status(&self) -> u16 {
        match self {
            Self::NoSuchEntity(_) => 404,
            Self::EntityAlreadyExists(_) | Self::DeleteConflict(_) | Self::LimitExceeded(_) => 409,
            Self::AccessDenied(_) => 403,
            Self::MalformedPolicyDocument(_) | Self::InvalidInput(_) | Self::ValidationError(_) => 400,
        }
    }

    /// `what` has as many `quota` as it may have.
    pub(super) fn quota(quota: &str, limit: usize) -> Self {
        Self::LimitExceeded(format!("Cannot exceed quota for {quota}: {limit}"))
    }
}

impl From<PolicyError> for IamError {
    fn from(error: PolicyError) -> Self {
        Self::MalformedPolicyDocument(error.to_string())
    }
}
