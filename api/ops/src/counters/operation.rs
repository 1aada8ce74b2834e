//! What requests do, as S3 calls it: the names under which they are counted. There are few of them, whatever clients ask for.

use tenfour_types::native;

/// What a request does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// An object, or a part of it.
    GetObject,
    /// What is known of an object.
    HeadObject,
    /// An object as a whole.
    PutObject,
    /// An object from a browser's form.
    PostObject,
    /// An object from another one.
    CopyObject,
    /// One object goes.
    DeleteObject,
    /// Many go.
    DeleteObjects,
    /// An upload in parts begins.
    CreateMultipartUpload,
    /// A part comes.
    UploadPart,
    /// A part from another object.
    UploadPartCopy,
    /// The parts become an object.
    CompleteMultipartUpload,
    /// They go.
    AbortMultipartUpload,
    /// The parts that have come.
    ListParts,
    /// The uploads that are not complete.
    ListMultipartUploads,
    /// Objects of a bucket, by either version of the call.
    ListObjects,
    /// All their versions.
    ListObjectVersions,
    /// Buckets.
    ListBuckets,
    /// A new one.
    CreateBucket,
    /// Whether there is one.
    HeadBucket,
    /// One goes.
    DeleteBucket,
    /// What belongs to an object beside its bytes: tags, locks, grants, attributes.
    ObjectSettings,
    /// What belongs to a bucket: policies, rules, its location and the like.
    BucketSettings,
    /// What a browser asks before the request that a page makes.
    Preflight,
    /// IAM and STS.
    Iam,
    /// Nothing that S3 has.
    Other,
}

/// What a request names: a bucket by its host or its path, and a key in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResourceKind {
    /// Neither.
    Service,
    /// A bucket.
    Bucket,
    /// An object.
    Object,
}

impl Operation {
    /// All of them, in their order.
    pub const ALL: [Self; 25] = [
        Self::GetObject,
        Self::HeadObject,
        Self::PutObject,
        Self::PostObject,
        Self::CopyObject,
        Self::DeleteObject,
        Self::DeleteObjects,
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

    /// That of a request over HTTP. `is_copy`: it names another object as its source.
    pub fn from_http(method: &str, resource: ResourceKind, query: Option<&str>, is_copy: bool) -> Self {
        if method == "OPTIONS" {
            return Self::Preflight;
        }
        let names =
            query.unwrap_or_default().split('&').map(|pair| pair.split('=').next().unwrap_or_default());
        match resource {
            ResourceKind::Service => match method {
                "GET" if names.clone().any(|name| name == "Action") => Self::Iam,
                "GET" => Self::ListBuckets,
                "POST" => Self::Iam,
                _ => Self::Other,
            },
            ResourceKind::Bucket => names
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
            ResourceKind::Object => names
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

    /// That of a request over RDMA, of an object or of a bucket itself.
    pub fn from_native(operation: &native::Operation, is_bucket_request: bool) -> Self {
        match operation {
            native::Operation::List { .. } if is_bucket_request => Self::ListBuckets,
            native::Operation::Put { .. } if is_bucket_request => Self::CreateBucket,
            native::Operation::Delete { .. } if is_bucket_request => Self::DeleteBucket,
            _ if is_bucket_request => Self::Other,
            native::Operation::Get { .. } => Self::GetObject,
            native::Operation::Head(_) => Self::HeadObject,
            native::Operation::Put { .. } => Self::PutObject,
            native::Operation::Delete { .. } => Self::DeleteObject,
            native::Operation::List { .. } => Self::ListObjects,
            native::Operation::CreateUpload { .. } => Self::CreateMultipartUpload,
            native::Operation::UploadPart { .. } => Self::UploadPart,
            native::Operation::CompleteUpload { .. } => Self::CompleteMultipartUpload,
            native::Operation::AbortUpload { .. } => Self::AbortMultipartUpload,
        }
    }

    /// Its name.
    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

/// What a member of the query makes of a request to a bucket.
fn bucket_subresource_operation(method: &str, name: &str) -> Option<Operation> {
    Some(match name {
        "uploads" => Operation::ListMultipartUploads,
        "versions" => Operation::ListObjectVersions,
        "delete" if method == "POST" => Operation::DeleteObjects,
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
        | "website" => Operation::BucketSettings,
        _ => return None,
    })
}

/// The same of one to an object.
fn object_subresource_operation(method: &str, name: &str, is_copy: bool) -> Option<Operation> {
    Some(match (name, method) {
        ("uploads", "POST") => Operation::CreateMultipartUpload,
        ("uploadId", "PUT") if is_copy => Operation::UploadPartCopy,
        ("uploadId", "PUT") => Operation::UploadPart,
        ("uploadId", "POST") => Operation::CompleteMultipartUpload,
        ("uploadId", "DELETE") => Operation::AbortMultipartUpload,
        ("uploadId", _) => Operation::ListParts,
        ("acl" | "attributes" | "legal-hold" | "retention" | "tagging", _) => Operation::ObjectSettings,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_map_to_s3_operation_names() {
        use ResourceKind::{Bucket, Object, Service};
        for (method, resource, query, expected) in [
            ("GET", Object, None, "GetObject"),
            ("GET", Object, Some("x-id=GetObject&X-Amz-Signature=ab"), "GetObject"),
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
            ("GET", Service, Some("Action=GetCallerIdentity&Version=2011-06-15"), "Iam"),
            ("POST", Service, None, "Iam"),
            ("BREW", Object, None, "Other"),
            ("OPTIONS", Object, None, "Preflight"),
        ] {
            assert_eq!(
                Operation::from_http(method, resource, query, false).name(),
                expected,
                "{method} {query:?}"
            );
        }
        assert_eq!(Operation::from_http("PUT", Object, None, true), Operation::CopyObject);
        assert_eq!(Operation::from_http("PUT", Object, Some("uploadId=x"), true), Operation::UploadPartCopy);
    }

    #[test]
    fn all_operations_are_in_discriminant_order() {
        assert!(Operation::ALL.iter().enumerate().all(|(index, operation)| *operation as usize == index));
    }
}
