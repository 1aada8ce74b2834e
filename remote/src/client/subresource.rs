//! Reads a bucket's subresources, such as `?versioning`, from another S3 store.

use super::{Method, RemoteClient, RemoteError, invalid_response};
use tenfour_types::xml::has_complete_root;

impl RemoteClient {
    /// Returns the text of a subresource, whose XML root must be `root_element`. An empty
    /// `root_element` stands for JSON.
    ///
    /// Returns `None` only if the store says that the subresource is not configured or not
    /// supported. Any other response is an error, because it proves nothing.
    pub async fn get_subresource(
        &self,
        bucket: &str,
        subresource: &str,
        root_element: &str,
    ) -> Result<Option<String>, RemoteError> {
        let request = self.request(Method::GET, bucket, "").query(subresource, "");
        let result = request.fetch_text().await.map(|(_, text)| text);
        interpret_response(result, root_element)
    }
}

fn interpret_response(
    result: Result<String, RemoteError>,
    root_element: &str,
) -> Result<Option<String>, RemoteError> {
    let is_expected = |text: &str| match root_element {
        "" => text.trim_start().starts_with('{'),
        _ => has_complete_root(text, root_element),
    };
    match result {
        Ok(text) if is_expected(&text) => Ok(Some(text)),
        // A store that does not know the subresource may ignore it, and list the bucket.
        Ok(text) if text.is_empty() || has_complete_root(&text, "ListBucketResult") => Ok(None),
        Ok(_) => Err(invalid_response(
            "the text of a bucket setting is malformed or incomplete",
        )),
        Err(RemoteError::ErrorResponse {
            status: 404, code, ..
        }) if !matches!(code.as_str(), "" | "NoSuchBucket") => Ok(None),
        Err(error) if matches!(error.status(), Some(405 | 501)) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse_error;
    use super::*;

    #[test]
    fn only_the_stores_own_answer_means_absent() {
        let text = |text: &str| interpret_response(Ok(text.to_owned()), "Tagging");
        let error = |status, code: &str| {
            let xml = format!("<Error><Code>{code}</Code></Error>");
            interpret_response(Err(parse_error(status, &xml)), "Tagging")
        };
        assert_eq!(text("<Tagging/>"), Ok(Some("<Tagging/>".to_owned())));
        assert_eq!(text("<ListBucketResult></ListBucketResult>"), Ok(None));
        assert_eq!(error(404, "NoSuchTagSet"), Ok(None));
        assert_eq!(error(501, "NotImplemented"), Ok(None));
        assert!(text("<Tagging><TagSet>").is_err());
        assert!(text("<html>Sign in</html>").is_err());
        assert!(error(404, "").is_err());
        assert!(error(404, "NoSuchBucket").is_err());
        assert!(error(403, "AccessDenied").is_err());
    }
}
