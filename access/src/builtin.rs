//! Built-in managed policies. They use Amazon's names and ARNs, so that existing tools find them.

/// An immutable managed policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BuiltinPolicy {
    pub name: &'static str,
    pub description: &'static str,
    /// The JSON policy document.
    pub policy_json: &'static str,
}

const ARN_PREFIX: &str = "arn:aws:iam::aws:policy/";

const BUILTIN_POLICIES: [BuiltinPolicy; 6] = [
    BuiltinPolicy {
        name: "AdministratorAccess",
        description: "Provides full access to all actions and resources.",
        policy_json: r#"{
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": "*",
            "Resource": "*"
        }
    ]
}"#,
    },
    BuiltinPolicy {
        name: "AmazonS3FullAccess",
        description: "Provides full access to all buckets.",
        policy_json: r#"{
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": "s3:*",
            "Resource": "*"
        }
    ]
}"#,
    },
    BuiltinPolicy {
        name: "AmazonS3ReadOnlyAccess",
        description: "Provides read only access to all buckets.",
        policy_json: r#"{
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": [
                "s3:Get*",
                "s3:List*",
                "s3:Describe*"
            ],
            "Resource": "*"
        }
    ]
}"#,
    },
    BuiltinPolicy {
        name: "AmazonS3WriteOnlyAccess",
        description: "Provides write access to objects in all buckets, without read, list or delete \
             access. Not an AWS managed policy.",
        policy_json: r#"{
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": [
                "s3:PutObject",
                "s3:PutObjectTagging",
                "s3:AbortMultipartUpload",
                "s3:ListMultipartUploadParts"
            ],
            "Resource": "*"
        }
    ]
}"#,
    },
    BuiltinPolicy {
        name: "IAMFullAccess",
        description: "Provides full access to users, groups, roles and policies.",
        policy_json: r#"{
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": "iam:*",
            "Resource": "*"
        }
    ]
}"#,
    },
    BuiltinPolicy {
        name: "IAMReadOnlyAccess",
        description: "Provides read only access to users, groups, roles and policies.",
        policy_json: r#"{
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": [
                "iam:GenerateCredentialReport",
                "iam:GenerateServiceLastAccessedDetails",
                "iam:Get*",
                "iam:List*",
                "iam:SimulateCustomPolicy",
                "iam:SimulatePrincipalPolicy"
            ],
            "Resource": "*"
        }
    ]
}"#,
    },
];

/// Returns all built-in policies, sorted by name.
pub fn all() -> &'static [BuiltinPolicy] {
    &BUILTIN_POLICIES
}

/// Looks up a built-in policy by name or ARN.
pub fn find(name_or_arn: &str) -> Option<&'static BuiltinPolicy> {
    let name = name_or_arn.strip_prefix(ARN_PREFIX).unwrap_or(name_or_arn);
    BUILTIN_POLICIES.iter().find(|policy| policy.name == name)
}

impl BuiltinPolicy {
    /// Returns the ARN, `arn:aws:iam::aws:policy/NAME`.
    pub fn arn(&self) -> String {
        format!("{ARN_PREFIX}{}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Policy;

    #[test]
    fn all_builtin_policies_parse_and_resolve() {
        for policy in all() {
            Policy::parse_identity(policy.policy_json).unwrap();
            assert_eq!(find(&policy.arn()), Some(policy));
            assert_eq!(find(policy.name), Some(policy));
        }
        assert!(BUILTIN_POLICIES.is_sorted_by_key(|policy| policy.name));
        assert_eq!(
            find("arn:aws:iam::000000000000:policy/AdministratorAccess"),
            None
        );
    }
}
