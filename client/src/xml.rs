//! Reads S3's XML responses with `quick-xml`.
//!
//! Lookups tolerate malformed text after the matching element, because error bodies may be
//! truncated or come from a proxy. Only the check of the root element requires a complete document.

use crate::ClientError;
use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;
use std::borrow::Cow;

/// Returns the raw content of each element with this name, at any depth. Skips empty-element tags.
pub(crate) fn elements<'a>(xml: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    // The reader's positions do not count a byte order mark.
    let xml = xml.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(xml);
    let config = reader.config_mut();
    (
        config.check_end_names,
        config.allow_unmatched_ends,
        config.allow_dangling_amp,
    ) = (false, true, true);
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) if tag.local_name().as_ref() == name.as_bytes() => {
                    let span = reader.read_to_end(tag.name()).ok()?;
                    return xml.get(span.start as usize..span.end as usize);
                }
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

/// The unescaped text of the first element with this name.
pub(crate) fn text_of(xml: &str, name: &str) -> Option<String> {
    let text = elements(xml, name).next()?;
    Some(unescape(text).map_or_else(|_| text.to_owned(), Cow::into_owned))
}

/// Checks that the document's root element has this name, is well-formed and is complete.
pub(crate) fn check_root(xml: &str, name: &str) -> Result<(), ClientError> {
    let malformed_error = |error: quick_xml::Error| ClientError::Malformed(error.to_string());
    let mut reader = Reader::from_str(xml);
    reader.config_mut().expand_empty_elements = true;
    loop {
        match reader.read_event().map_err(malformed_error)? {
            Event::Start(tag) if tag.local_name().as_ref() == name.as_bytes() => {
                return reader
                    .read_to_end(tag.name())
                    .map(drop)
                    .map_err(malformed_error);
            }
            Event::Start(_) | Event::Eof => return Err(missing_element(name)),
            _ => {}
        }
    }
}

fn missing_element(name: &str) -> ClientError {
    ClientError::Malformed(format!("missing or invalid <{name}> element"))
}

/// Decodes text that S3 encoded for `encoding-type=url`, in which `+` is a space.
pub(crate) fn url_decode(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => {
                let digits = [rest.next()?, rest.next()?];
                u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?
            }
            b'+' => b' ',
            byte => byte,
        });
    }
    String::from_utf8(bytes).ok()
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
    let is_encoded = text_of(xml, "EncodingType").as_deref() == Some("url");
    let decoded_key = |entry: &str, name: &str| -> Result<String, ClientError> {
        let text = text_of(entry, name).ok_or_else(|| missing_element(name))?;
        Ok(if is_encoded {
            url_decode(&text).unwrap_or(text)
        } else {
            text
        })
    };
    let parse_object = |entry: &str| -> Result<ListedObject, ClientError> {
        let size = text_of(entry, "Size").map_or(Ok(0), |size| size.trim().parse());
        Ok(ListedObject {
            key: decoded_key(entry, "Key")?,
            size: size.map_err(|_| missing_element("Size"))?,
            etag: text_of(entry, "ETag"),
            last_modified: text_of(entry, "LastModified"),
        })
    };
    let token = text_of(xml, "NextContinuationToken").filter(|token| !token.is_empty());
    let next_token = match text_of(xml, "IsTruncated").as_deref().map(str::trim) {
        Some("false" | "0") => None,
        Some(_) => Some(token.ok_or_else(|| missing_element("NextContinuationToken"))?),
        None => token,
    };
    Ok(ObjectPage {
        objects: elements(xml, "Contents")
            .map(parse_object)
            .collect::<Result<_, _>>()?,
        prefixes: elements(xml, "CommonPrefixes")
            .map(|entry| decoded_key(entry, "Prefix"))
            .collect::<Result<_, _>>()?,
        next_token,
    })
}

/// The upload ID in a CreateMultipartUpload response.
pub(crate) fn parse_upload_id(xml: &str) -> Result<String, ClientError> {
    check_root(xml, "InitiateMultipartUploadResult")?;
    text_of(xml, "UploadId").ok_or_else(|| missing_element("UploadId"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_whitespace_and_resolves_character_references() {
        let xml = "\u{feff}<?xml version=\"1.0\"?><E><!-- <M>no</M> --><M a=\"b\"> &#34;ä&#x22; \
             </M><Cut>x";
        assert_eq!(text_of(xml, "M").as_deref(), Some(" \"ä\" "));
        assert_eq!(text_of(xml, "Cut"), None);
        assert_eq!(
            text_of("<html><hr></p>a & b<M>c & d</M>", "M").as_deref(),
            Some("c & d")
        );
    }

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
