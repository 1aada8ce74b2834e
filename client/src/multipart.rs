//! Multipart uploads for the minimal HTTP client, [`S3`].

use crate::{Body, ClientError, S3, read_body, unquote_etag, xml};
use bytes::Bytes;
use http::{Method, StatusCode, header};
use std::fmt::Write as _;

impl S3 {
    /// Starts a multipart upload, and returns its id.
    pub async fn create_upload(&self, key: &str) -> Result<String, ClientError> {
        let mut request = self.object_request(Method::POST, key)?;
        request.query = vec![("uploads", String::new())];
        let response_body = read_body(self.signed_client.send(request).await?.into_body()).await?;
        xml::parse_upload_id(&String::from_utf8_lossy(&response_body))
    }

    /// Uploads part `part_number` (1 to 10,000), and returns its ETag without quotes.
    pub async fn upload_part(
        &self,
        key: &str,
        upload_id: &str,
        part_number: u32,
        body: impl Into<Body>,
    ) -> Result<String, ClientError> {
        let mut request = self.object_request(Method::PUT, key)?;
        request.query = vec![
            ("partNumber", part_number.to_string()),
            ("uploadId", upload_id.to_owned()),
        ];
        request.body = body.into();
        let response = self.signed_client.send(request).await?;
        unquote_etag(response.headers().get(header::ETAG)).ok_or_else(|| {
            ClientError::Malformed("the UploadPart response has no ETag header".to_owned())
        })
    }

    /// Completes the upload. `etags` are the ETags of the parts, in order from part 1.
    pub async fn complete_upload(
        &self,
        key: &str,
        upload_id: &str,
        etags: &[String],
    ) -> Result<(), ClientError> {
        let mut parts_xml = String::new();
        for (part_number, etag) in (1..).zip(etags) {
            // Writing to a `String` cannot fail.
            let _ = write!(
                parts_xml,
                "<Part><PartNumber>{part_number}</PartNumber><ETag>\"{etag}\"</ETag></Part>"
            );
        }
        let mut request = self.object_request(Method::POST, key)?;
        request.query = vec![("uploadId", upload_id.to_owned())];
        request.body = Bytes::from(format!(
            "<CompleteMultipartUpload>{parts_xml}</CompleteMultipartUpload>"
        ))
        .into();
        let response_body = read_body(self.signed_client.send(request).await?.into_body()).await?;
        let response_xml = String::from_utf8_lossy(&response_body);
        // CompleteMultipartUpload can fail with status 200. If completion is slow, the server sends
        // the status early, and reports any error in the body.
        match response_xml.contains("<Error>") {
            true => Err(ClientError::Status {
                status: StatusCode::OK,
                text: response_xml.into_owned(),
            }),
            false => Ok(()),
        }
    }
}
