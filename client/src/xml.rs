//! Builds and parses the S3 documents that the SDK needs.

use crate::ClientError;
use tenfour_types::sigv4::percent_decode;
pub(crate) use tenfour_types::xml::{element_contents, element_text};

/// Checks that the document is well-formed and complete, and that its root element is called
/// `root_name`.
pub(crate) fn check_root(xml: &str, root_name: &str) -> Result<(), ClientError> {
    tenfour_types::xml::has_complete_root(xml, root_name)
        .then_some(())
        .ok_or_else(|| missing_element_error(root_name))
}

fn missing_element_error(element_name: &str) -> ClientError {
    ClientError::Malformed(format!(
        "missing or invalid <{element_name}> element in the XML response"
    ))
}

pub(crate) fn part_element(number: u32, etag: &str, checksum_xml: &str) -> String {
    format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{etag}\"</ETag>{checksum_xml}</Part>")
}

pub(crate) fn complete_upload_body(part_elements: &str) -> String {
    format!("<CompleteMultipartUpload>{part_elements}</CompleteMultipartUpload>")
}

/// A ListObjectsV2 response.
pub(crate) struct ObjectPage {
    pub(crate) objects: Vec<ListedObject>,
    pub(crate) prefixes: Vec<String>,
    pub(crate) next_token: Option<String>,
}

pub(crate) struct ListedObject {
    pub(crate) key: String,
    pub(crate) size: u64,
    pub(crate) etag: Option<String>,
    pub(crate) last_modified: Option<String>,
}

pub(crate) fn parse_object_page(xml: &str) -> Result<ObjectPage, ClientError> {
    check_root(xml, "ListBucketResult")?;
    let is_url_encoded = element_text(xml, "EncodingType").as_deref() == Some("url");
    let decode_key_or_prefix =
        |entry_xml: &str, element_name: &str| -> Result<String, ClientError> {
            let text = element_text(entry_xml, element_name)
                .ok_or_else(|| missing_element_error(element_name))?;
            Ok(if is_url_encoded {
                percent_decode(&text, true).unwrap_or(text)
            } else {
                text
            })
        };
    let parse_object = |entry_xml: &str| -> Result<ListedObject, ClientError> {
        let size = element_text(entry_xml, "Size").map_or(Ok(0), |size| size.trim().parse());
        Ok(ListedObject {
            key: decode_key_or_prefix(entry_xml, "Key")?,
            size: size.map_err(|_| missing_element_error("Size"))?,
            etag: element_text(entry_xml, "ETag"),
            last_modified: element_text(entry_xml, "LastModified"),
        })
    };
    let token_in_response =
        element_text(xml, "NextContinuationToken").filter(|token| !token.is_empty());
    let next_token = match element_text(xml, "IsTruncated").as_deref().map(str::trim) {
        Some("false" | "0") => None,
        Some(_) => {
            Some(token_in_response.ok_or_else(|| missing_element_error("NextContinuationToken"))?)
        }
        None => token_in_response,
    };
    Ok(ObjectPage {
        objects: element_contents(xml, "Contents")
            .map(parse_object)
            .collect::<Result<_, _>>()?,
        prefixes: element_contents(xml, "CommonPrefixes")
            .map(|prefix_xml| decode_key_or_prefix(prefix_xml, "Prefix"))
            .collect::<Result<_, _>>()?,
        next_token,
    })
}

/// Returns the upload id in a CreateMultipartUpload response.
pub(crate) fn parse_upload_id(xml: &str) -> Result<String, ClientError> {
    check_root(xml, "InitiateMultipartUploadResult")?;
    element_text(xml, "UploadId").ok_or_else(|| missing_element_error("UploadId"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_pages_are_decoded_and_must_be_complete() {
        let xml = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Prefix>a</Prefix>\
                   <IsTruncated>true</IsTruncated><NextContinuationToken>t+</NextContinuationToken>\
                   <Contents><Key>a+b%2B</Key><Size>3</Size></Contents>\
                   <CommonPrefixes><Prefix>a%2F</Prefix></CommonPrefixes>\
                   <EncodingType>url</EncodingType></ListBucketResult>";
        let page = parse_object_page(xml).unwrap();
        assert_eq!(
            (page.objects[0].key.as_str(), page.objects[0].size),
            ("a b+", 3)
        );
        assert_eq!(page.prefixes, ["a/"]);
        assert_eq!(page.next_token.as_deref(), Some("t+"));
        assert_eq!(
            parse_object_page(&xml.replace(">url<", "><"))
                .unwrap()
                .objects[0]
                .key,
            "a+b%2B"
        );
        assert_eq!(
            parse_object_page(&xml.replace("true", "false"))
                .unwrap()
                .next_token,
            None
        );
        for malformed_xml in [
            &xml.replace("t+", ""),
            &xml.replace("</ListBucketResult>", ""),
            "<Error/>",
            "",
        ] {
            assert!(parse_object_page(malformed_xml).is_err(), "{malformed_xml}");
        }
    }

    #[test]
    fn upload_id_requires_the_expected_root() {
        let xml =
            "<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>";
        assert_eq!(parse_upload_id(xml).unwrap(), "7");
        assert!(parse_upload_id("<Error><UploadId>7</UploadId></Error>").is_err());
    }
}
