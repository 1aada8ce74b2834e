//! The S3 operation names under which requests are counted. The set is small and fixed, so that
//! clients cannot increase the cardinality of the metrics.

use tenfour_types::native;

/// The operation of a request, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MetricsOperation {
    GetObject,
    HeadObject,
    PutObject,
    PostObject,
    CopyObject,
    DeleteObject,
    DeleteObjects,
    /// `POST ?bundle`, an S3 extension that reads many objects in one request. Each object in the
    /// request is also counted as a `GetObject` of zero bytes.
    Bundle,
    CreateMultipartUpload,
    UploadPart,
    UploadPartCopy,
    CompleteMultipartUpload,
    AbortMultipartUpload,
    ListParts,
    ListMultipartUploads,
    /// Both ListObjects and ListObjectsV2.
    ListObjects,
    ListObjectVersions,
    ListBuckets,
    CreateBucket,
    HeadBucket,
    DeleteBucket,
    /// Object subresources: tags, locks, ACLs and attributes.
    ObjectSettings,
    /// Bucket subresources: policy, lifecycle, location and so on.
    BucketSettings,
    /// A CORS preflight request.
    Preflight,
    /// IAM and STS.
    Iam,
    /// Any request that matches no other operation.
    Other,
}

/// The kind of resource that a request addresses, derived from its host and path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResourceKind {
    /// Neither a bucket nor an object.
    Service,
    Bucket,
    Object,
}

impl MetricsOperation {
    /// All operations, in discriminant order.
    pub const ALL: [Self; 26] = [
        Self::GetObject,
        Self::HeadObject,
        Self::PutObject,
        Self::PostObject,
        Self::CopyObject,
        Self::DeleteObject,
        Self::DeleteObjects,
        Self::Bundle,
        Self::CreateMultipartUpload,
        Self::UploadPart,
        Self::UploadPartCopy,
        Self::CompleteMultipartUpload,
        Self::AbortMultipartUpload,
        Self::ListParts,
        Self::ListMultipartUploads,
        Self::ListObjects,
        Self::ListObjectVersions,
        Self::ListBuckets,
        Self::CreateBucket,
        Self::HeadBucket,
        Self::DeleteBucket,
        Self::ObjectSettings,
        Self::BucketSettings,
        Self::Preflight,
        Self::Iam,
        Self::Other,
    ];

    /// Classifies an HTTP request. `is_copy` is true if the request names a copy source.
    pub fn from_http(
        method: &str,
        resource_kind: ResourceKind,
        query: Option<&str>,
        is_copy: bool,
    ) -> Self {
        if method == "OPTIONS" {
            return Self::Preflight;
        }
        let parameter_names = query
            .unwrap_or_default()
            .split('&')
            .map(|pair| pair.split('=').next().unwrap_or_default());
        match resource_kind {
            ResourceKind::Service => match method {
                "GET" if parameter_names.clone().any(|name| name == "Action") => Self::Iam,
                "GET" => Self::ListBuckets,
                "POST" => Self::Iam,
                _ => Self::Other,
            },
            ResourceKind::Bucket => parameter_names
                .filter_map(|name| bucket_subresource_operation(method, name))
                .next()
                .unwrap_or(match method {
                    "GET" => Self::ListObjects,
                    "HEAD" => Self::HeadBucket,
                    "PUT" => Self::CreateBucket,
                    "DELETE" => Self::DeleteBucket,
                    "POST" => Self::PostObject,
                    _ => Self::Other,
                }),
            ResourceKind::Object => parameter_names
                .filter_map(|name| object_subresource_operation(method, name, is_copy))
                .next()
                .unwrap_or(match method {
                    "GET" => Self::GetObject,
                    "HEAD" => Self::HeadObject,
                    "PUT" if is_copy => Self::CopyObject,
                    "PUT" => Self::PutObject,
                    "DELETE" => Self::DeleteObject,
                    _ => Self::Other,
                }),
        }
    }

    /// Classifies a request of the native RDMA protocol.
    pub fn from_native(operation: &native::Operation, is_bucket_request: bool) -> Self {
        match operation {
            native::Operation::List { .. } if is_bucket_request => Self::ListBuckets,
            native::Operation::Put { .. } if is_bucket_request => Self::CreateBucket,
            native::Operation::Delete { .. } if is_bucket_request => Self::DeleteBucket,
            _ if is_bucket_request => Self::Other,
            native::Operation::Get { .. }
            | native::Operation::GetCrc64 { .. }
            | native::Operation::GetMany { .. } => Self::GetObject,
            native::Operation::Head(_) | native::Operation::HeadMany { .. } => Self::HeadObject,
            native::Operation::Handle(_) => Self::Other,
            native::Operation::Put { .. } | native::Operation::PutMany { .. } => Self::PutObject,
            native::Operation::Delete { .. } => Self::DeleteObject,
            native::Operation::List { .. } => Self::ListObjects,
            native::Operation::CreateUpload { .. } => Self::CreateMultipartUpload,
            native::Operation::UploadPart { .. } => Self::UploadPart,
            native::Operation::CompleteUpload { .. } => Self::CompleteMultipartUpload,
            native::Operation::AbortUpload { .. } => Self::AbortMultipartUpload,
        }
    }

    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

/// Returns the operation selected by a query parameter of a bucket request, if any.
fn bucket_subresource_operation(method: &str, parameter_name: &str) -> Option<MetricsOperation> {
    Some(match parameter_name {
        "uploads" => MetricsOperation::ListMultipartUploads,
        "versions" => MetricsOperation::ListObjectVersions,
        "delete" if method == "POST" => MetricsOperation::DeleteObjects,
        "bundle" if method == "POST" => MetricsOperation::Bundle,
        "accelerate"
        | "acl"
        | "analytics"
        | "cors"
        | "encryption"
        | "intelligent-tiering"
        | "inventory"
        | "lifecycle"
        | "location"
        | "logging"
        | "metrics"
        | "notification"
        | "object-lock"
        | "ownershipControls"
        | "policy"
        | "policyStatus"
        | "publicAccessBlock"
        | "quota"
        | "replication"
        | "requestPayment"
        | "tagging"
        | "versioning"
        | "website" => MetricsOperation::BucketSettings,
        _ => return None,
    })
}

/// Returns the operation selected by a query parameter of an object request, if any.
fn object_subresource_operation(
    method: &str,
    parameter_name: &str,
    is_copy: bool,
) -> Option<MetricsOperation> {
    Some(match (parameter_name, method) {
        ("uploads", "POST") => MetricsOperation::CreateMultipartUpload,
        ("uploadId", "PUT") if is_copy => MetricsOperation::UploadPartCopy,
        ("uploadId", "PUT") => MetricsOperation::UploadPart,
        ("uploadId", "POST") => MetricsOperation::CompleteMultipartUpload,
        ("uploadId", "DELETE") => MetricsOperation::AbortMultipartUpload,
        ("uploadId", _) => MetricsOperation::ListParts,
        ("acl" | "attributes" | "legal-hold" | "retention" | "tagging", _) => {
            MetricsOperation::ObjectSettings
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_map_to_s3_operation_names() {
        use ResourceKind::{Bucket, Object, Service};
        for (method, resource_kind, query, expected) in [
            ("GET", Object, None, "GetObject"),
            (
                "GET",
                Object,
                Some("x-id=GetObject&X-Amz-Signature=ab"),
                "GetObject",
            ),
            ("GET", Object, Some("versionId=1&tagging"), "ObjectSettings"),
            ("GET", Object, Some("uploadId=x"), "ListParts"),
            ("PUT", Object, Some("partNumber=1&uploadId=x"), "UploadPart"),
            ("POST", Object, Some("uploads="), "CreateMultipartUpload"),
            ("POST", Object, Some("restore"), "Other"),
            ("GET", Bucket, Some("list-type=2&prefix=acl"), "ListObjects"),
            ("GET", Bucket, Some("location"), "BucketSettings"),
            ("POST", Bucket, Some("delete"), "DeleteObjects"),
            ("POST", Bucket, None, "PostObject"),
            ("PUT", Bucket, None, "CreateBucket"),
            ("GET", Service, None, "ListBuckets"),
            (
                "GET",
                Service,
                Some("Action=GetCallerIdentity&Version=2011-06-15"),
                "Iam",
            ),
            ("POST", Service, None, "Iam"),
            ("BREW", Object, None, "Other"),
            ("OPTIONS", Object, None, "Preflight"),
        ] {
            assert_eq!(
                MetricsOperation::from_http(method, resource_kind, query, false).name(),
                expected,
                "{method} {query:?}"
            );
        }
        assert_eq!(
            MetricsOperation::from_http("PUT", Object, None, true),
            MetricsOperation::CopyObject
        );
        assert_eq!(
            MetricsOperation::from_http("PUT", Object, Some("uploadId=x"), true),
            MetricsOperation::UploadPartCopy
        );
    }

    #[test]
    fn all_operations_are_in_discriminant_order() {
        assert!(
            MetricsOperation::ALL
                .iter()
                .enumerate()
                .all(|(index, operation)| *operation as usize == index)
        );
    }
}
