//! Multipart uploads.

use crate::{Body, ClientError, S3, read_body, unquote_etag, xml};
use bytes::Bytes;
use http::{Method, StatusCode, header};
use std::fmt::Write as _;

impl S3 {
    /// Starts a multipart upload, and returns its id.
    pub async fn create_upload(&self, key: &str) -> Result<String, ClientError> {
        let mut call = self.object_call(Method::POST, key)?;
        call.query = vec![("uploads", String::new())];
        let response = read_body(self.service.send(call).await?.into_body()).await?;
        xml::parse_upload_id(&String::from_utf8_lossy(&response))
    }

    /// Uploads part `number` (1 to 10,000), and returns its ETag without quotes.
    pub async fn upload_part(
        &self,
        key: &str,
        upload_id: &str,
        number: u32,
        body: impl Into<Body>,
    ) -> Result<String, ClientError> {
        let mut call = self.object_call(Method::PUT, key)?;
        call.query = vec![
            ("partNumber", number.to_string()),
            ("uploadId", upload_id.to_owned()),
        ];
        call.body = body.into();
        let response = self.service.send(call).await?;
        unquote_etag(response.headers().get(header::ETAG))
            .ok_or_else(|| ClientError::Malformed("missing ETag".to_owned()))
    }

    /// Completes the upload. `etags` are the ETags of the parts, in order from part 1.
    pub async fn complete_upload(
        &self,
        key: &str,
        upload_id: &str,
        etags: &[String],
    ) -> Result<(), ClientError> {
        let mut parts = String::new();
        for (number, etag) in (1..).zip(etags) {
            // Writing to a `String` cannot fail.
            let _ = write!(
                parts,
                "<Part><PartNumber>{number}</PartNumber><ETag>\"{etag}\"</ETag></Part>"
            );
        }
        let mut call = self.object_call(Method::POST, key)?;
        call.query = vec![("uploadId", upload_id.to_owned())];
        call.body = Bytes::from(format!(
            "<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        ))
        .into();
        let response = read_body(self.service.send(call).await?.into_body()).await?;
        let text = String::from_utf8_lossy(&response);
        // A slow completion returns status 200 early, and reports any error in the body.
        match text.contains("<Error>") {
            true => Err(ClientError::Status {
                status: StatusCode::OK,
                text: text.into_owned(),
            }),
            false => Ok(()),
        }
    }
}
