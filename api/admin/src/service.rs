//! IAM and STS, the two services that use the AWS query protocol.

/// The service that a call is addressed to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AwsService {
    /// Users, groups, roles and policies.
    Iam,
    /// Temporary credentials.
    Sts,
}

impl AwsService {
    /// Returns the service name as it appears in the credential scope of a SigV4 signature.
    pub fn name(self) -> &'static str {
        match self {
            Self::Iam => "iam",
            Self::Sts => "sts",
        }
    }

    pub fn xml_namespace(self) -> &'static str {
        match self {
            Self::Iam => "https://iam.amazonaws.com/doc/2010-05-08/",
            Self::Sts => "https://sts.amazonaws.com/doc/2011-06-15/",
        }
    }
}
