//! Multipart uploads for the minimal HTTP client, [`S3`].

use crate::{Body, ClientError, S3, xml};
use http::{Method, StatusCode};

impl S3 {
    /// Starts a multipart upload, and returns its id.
    pub async fn create_upload(&self, key: &str) -> Result<String, ClientError> {
        let request = self.object_request(Method::POST, key)?.query("uploads", "");
        xml::parse_upload_id(&self.fetch_text(request).await?)
    }

    /// Uploads part `part_number` (1 to 10,000), and returns its ETag without quotes.
    pub async fn upload_part(
        &self,
        key: &str,
        upload_id: &str,
        part_number: u32,
        body: impl Into<Body>,
    ) -> Result<String, ClientError> {
        let request = self
            .object_request(Method::PUT, key)?
            .query("partNumber", &part_number.to_string())
            .query("uploadId", upload_id);
        self.upload(request.body(body.into())).await
    }

    /// Completes the upload. `etags` are the ETags of the parts, in order from part 1.
    pub async fn complete_upload(
        &self,
        key: &str,
        upload_id: &str,
        etags: &[String],
    ) -> Result<(), ClientError> {
        let parts = (1..)
            .zip(etags)
            .map(|(number, etag)| xml::part_element(number, etag, ""));
        let body = xml::complete_upload_body(&parts.collect::<String>());
        let request = self
            .object_request(Method::POST, key)?
            .query("uploadId", upload_id);
        let response_xml = self.fetch_text(request.body(body.into())).await?;
        // CompleteMultipartUpload can fail with status 200. If completion is slow, the server sends
        // the status early, and reports any error in the body.
        match response_xml.contains("<Error>") {
            true => Err(ClientError::Status {
                status: StatusCode::OK,
                text: response_xml,
            }),
            false => Ok(()),
        }
    }
}
