//! Lists the objects and versions of a bucket in another S3 store (a remote).

use super::{Method, RemoteClient, RemoteError, Response, invalid_response};
use std::cmp::Reverse;
use tenfour_ops::conditions::parse_etag;
use tenfour_ops::dates::{parse_http_date, parse_iso_date};
use tenfour_ops::listing::IMPORT_HEADER;
use tenfour_outbound::percent::percent_decode;
use tenfour_types::ETag;
use tenfour_types::xml::{
    element_contents, element_text, elements_with_any_name, has_complete_root,
};

/// A request for one page of a listing.
#[derive(Clone, Debug, Default)]
pub struct ListQuery {
    /// If true, lists all versions and delete markers. If false, lists only current objects.
    pub with_versions: bool,
    pub prefix: String,
    pub delimiter: Option<String>,
    /// The listing starts after this key, and skips all of the key's versions.
    pub start_after: Option<String>,
    /// The previous page's [`ListingPage::continuation_params`]. If it is not empty, `start_after`
    /// is ignored.
    pub continuation_params: Vec<(&'static str, String)>,
    pub max_keys: u32,
    /// Whether the bucket is being listed in order to import it. If so, the request carries
    /// `IMPORT_HEADER`. A remote tenfour cluster rejects such a request while it is itself still
    /// importing that bucket.
    pub is_for_import: bool,
}

/// One page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ListingPage {
    /// Sorted by key, with each key's newest version first.
    pub versions: Vec<ListedVersion>,
    pub common_prefixes: Vec<String>,
    /// The query parameters that request the next page; empty on the last page.
    pub continuation_params: Vec<(&'static str, String)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedVersion {
    pub key: String,
    /// The string `null` unless `ListQuery::with_versions` was set.
    pub version_id: String,
    pub is_latest: bool,
    pub is_delete_marker: bool,
    pub size: u64,
    /// `None` for a delete marker, and for an ETag that is not in S3's usual format.
    pub etag: Option<ETag>,
    /// Milliseconds since the Unix epoch.
    pub modified_ms: u64,
}

impl ListedVersion {
    /// Describes a key's current version. Returns `None` if the response is not that of an object.
    pub fn from_head_response(key: &str, response: &Response) -> Option<Self> {
        Some(Self {
            key: key.to_owned(),
            version_id: response
                .header("x-amz-version-id")
                .unwrap_or("null")
                .to_owned(),
            is_latest: true,
            is_delete_marker: false,
            size: response.header("content-length")?.parse().ok()?,
            etag: Some(parse_etag(response.header("etag")?.trim_matches('"'))?),
            modified_ms: parse_http_date(response.header("last-modified")?)?,
        })
    }
}

impl RemoteClient {
    /// Lists one page, with ListObjectVersions or ListObjectsV2.
    pub async fn list(&self, bucket: &str, query: &ListQuery) -> Result<ListingPage, RemoteError> {
        let (operation_parameter, operation_value, start_parameter) = match query.with_versions {
            true => ("versions", "", "key-marker"),
            false => ("list-type", "2", "start-after"),
        };
        let mut request = self
            .request(Method::GET, bucket, "")
            .query(operation_parameter, operation_value)
            .query("encoding-type", "url")
            .query("prefix", &query.prefix)
            .query("max-keys", &query.max_keys.to_string())
            .optional_query("delimiter", query.delimiter.as_deref())
            .optional_query(
                start_parameter,
                query
                    .start_after
                    .as_deref()
                    .filter(|_| query.continuation_params.is_empty()),
            );
        if query.is_for_import {
            request = request.header(IMPORT_HEADER, "1");
        }
        for (name, value) in &query.continuation_params {
            request = request.query(name, value);
        }
        let page = parse_listing(&request.fetch_text().await?.1, query.with_versions).ok_or_else(
            || invalid_response("the XML of the bucket listing is malformed or incomplete"),
        )?;
        if !page.continuation_params.is_empty()
            && page.continuation_params == query.continuation_params
        {
            return Err(invalid_response(
                "the bucket listing makes no progress: it returned the same continuation marker twice",
            ));
        }
        Ok(page)
    }
}

fn parse_listing(xml: &str, with_versions: bool) -> Option<ListingPage> {
    let root_element = if with_versions {
        "ListVersionsResult"
    } else {
        "ListBucketResult"
    };
    if !has_complete_root(xml, root_element) {
        return None;
    }
    let is_url_encoded = element_text(xml, "EncodingType").as_deref() == Some("url");
    let decode_key = |entry_xml: &str, element_name: &str| {
        let text = element_text(entry_xml, element_name)?;
        if is_url_encoded {
            percent_decode(&text, true)
        } else {
            Some(text)
        }
    };
    let parse_version = |(element_name, entry_xml): (&str, &str)| {
        let child_text = |child_name: &str| element_text(entry_xml, child_name);
        let is_delete_marker = element_name == "DeleteMarker";
        Some(ListedVersion {
            key: decode_key(entry_xml, "Key")?,
            version_id: child_text("VersionId")
                .filter(|id| !id.is_empty())
                .unwrap_or_else(|| "null".to_owned()),
            is_latest: child_text("IsLatest").is_none_or(|flag| flag == "true"),
            is_delete_marker,
            size: if is_delete_marker {
                0
            } else {
                child_text("Size")?.parse().ok()?
            },
            etag: child_text("ETag")
                .and_then(|etag| parse_etag(etag.trim_matches('"')))
                .filter(|_| !is_delete_marker),
            modified_ms: parse_iso_date(&child_text("LastModified")?)?,
        })
    };
    let entries = elements_with_any_name(xml, ["Contents", "Version", "DeleteMarker"]);
    let mut versions: Vec<ListedVersion> = entries.map(parse_version).collect::<Option<_>>()?;
    sort_newest_first(&mut versions);
    let common_prefixes: Vec<String> = element_contents(xml, "CommonPrefixes")
        .map(|entry| decode_key(entry, "Prefix"))
        .collect::<Option<_>>()?;
    let mut continuation_params = Vec::new();
    match element_text(xml, "IsTruncated")?.as_str() {
        "false" => {}
        _ if with_versions => {
            // The next page must connect to this one. Some stores do not encode the marker although
            // they encode keys, so accept it only in a form that names this page's last entry.
            let last_key = versions.last().map(|version| &version.key);
            let last_entry = last_key.max(common_prefixes.last());
            let connects = |marker: &String| {
                last_entry.is_none_or(|entry| {
                    let suffix = marker.strip_prefix(entry.as_str());
                    suffix.is_some_and(|text| text.is_empty() || text.starts_with("[minio_cache"))
                })
            };
            let markers = [
                decode_key(xml, "NextKeyMarker"),
                element_text(xml, "NextKeyMarker"),
            ];
            let (key_marker, version_id_marker) = match markers.into_iter().flatten().find(connects)
            {
                Some(marker) => (marker, element_text(xml, "NextVersionIdMarker")),
                None => {
                    let last_version = versions.last().filter(|_| last_key == last_entry);
                    (
                        last_entry?.clone(),
                        last_version.map(|version| version.version_id.clone()),
                    )
                }
            };
            continuation_params.push(("key-marker", key_marker));
            let version_id_marker = version_id_marker.filter(|id| !id.is_empty());
            continuation_params.extend(version_id_marker.map(|id| ("version-id-marker", id)));
        }
        _ => continuation_params.push((
            "continuation-token",
            element_text(xml, "NextContinuationToken")?,
        )),
    }
    Some(ListingPage {
        versions,
        common_prefixes,
        continuation_params,
    })
}

/// Sorts a page by key, with each key's newest version first. Timestamps decide only where the
/// store's own order does not, because they come from the clocks of different servers.
fn sort_newest_first(versions: &mut [ListedVersion]) {
    let is_same_kind =
        |a: &ListedVersion, b: &ListedVersion| a.is_delete_marker == b.is_delete_marker;
    // Some stores list all delete markers after all versions.
    let may_be_grouped_by_kind = versions.chunk_by(is_same_kind).count() == 2;
    versions.sort_by(|a, b| a.key.cmp(&b.key));
    for history in versions.chunk_by_mut(|a, b| a.key == b.key) {
        let has_both_kinds = history.chunk_by(is_same_kind).count() > 1;
        let is_latest_misplaced = history.iter().skip(1).any(|version| version.is_latest);
        if is_latest_misplaced || (may_be_grouped_by_kind && has_both_kinds) {
            history.sort_by_key(|version| (!version.is_latest, Reverse(version.modified_ms)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSIONS_PAGE_XML: &str = "<ListVersionsResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
        <NextKeyMarker>a+b%2B</NextKeyMarker><NextVersionIdMarker>1</NextVersionIdMarker>\
        <Version><Key>a+b%2B</Key><VersionId>1</VersionId><IsLatest>false</IsLatest><Size>3</Size>\
        <LastModified>2020-01-01T00:00:00.000Z</LastModified></Version>\
        <DeleteMarker><Key>a+b%2B</Key><VersionId>2</VersionId><IsLatest>true</IsLatest>\
        <LastModified>2020-01-01T00:00:00.000Z</LastModified></DeleteMarker></ListVersionsResult>";

    #[test]
    fn delete_markers_sort_among_versions() {
        let page = parse_listing(VERSIONS_PAGE_XML, true).unwrap();
        let keys_and_marker_flags: Vec<_> = page
            .versions
            .iter()
            .map(|version| (version.key.as_str(), version.is_delete_marker))
            .collect();
        assert_eq!(keys_and_marker_flags, [("a b+", true), ("a b+", false)]);
        assert_eq!(
            page.continuation_params,
            [
                ("key-marker", "a b+".to_owned()),
                ("version-id-marker", "1".to_owned())
            ]
        );
    }

    #[test]
    fn order_of_the_store_wins_over_timestamps() {
        // Each entry is whether it is a delete marker, and its timestamp.
        let sorted_timestamps = |entries: &[(bool, u64)]| {
            let to_version = |(index, &(is_delete_marker, modified_ms))| ListedVersion {
                key: "k".to_owned(),
                version_id: format!("{index}"),
                is_latest: index == 0,
                is_delete_marker,
                size: 0,
                etag: None,
                modified_ms,
            };
            let mut versions = Vec::from_iter(entries.iter().enumerate().map(to_version));
            sort_newest_first(&mut versions);
            Vec::from_iter(versions.iter().map(|version| version.modified_ms))
        };
        let only_objects = [(false, 9), (false, 1), (false, 5)];
        assert_eq!(sorted_timestamps(&only_objects), [9, 1, 5]);
        let interleaved = [(false, 9), (true, 1), (false, 5)];
        assert_eq!(sorted_timestamps(&interleaved), [9, 1, 5]);
        let markers_last = [(false, 9), (false, 1), (true, 5)];
        assert_eq!(sorted_timestamps(&markers_last), [9, 5, 1]);
    }

    #[test]
    fn malformed_page_is_not_parsed_as_empty() {
        for xml in [
            "",
            "<html></html>",
            &VERSIONS_PAGE_XML.replace("</ListVersionsResult>", ""),
            &VERSIONS_PAGE_XML.replace(">3<", ">x<"),
        ] {
            assert_eq!(parse_listing(xml, true), None, "{xml}");
        }
    }

    #[test]
    fn next_page_starts_after_the_last_entry_whatever_the_marker_says() {
        for (marker, expected_key, expected_id) in [
            ("a%2Bb%2541", "a+b%41", "next"),
            ("a+b%41", "a+b%41", "next"),
            (
                "a%2Bb%2541[minio_cache:v2]",
                "a+b%41[minio_cache:v2]",
                "next",
            ),
            ("zebra", "a+b%41", "last"),
            ("", "a+b%41", "last"),
        ] {
            let xml = format!(
                "<ListVersionsResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
                 <NextKeyMarker>{marker}</NextKeyMarker><NextVersionIdMarker>next</NextVersionIdMarker>\
                 <Version><Key>a%2Bb%2541</Key><VersionId>last</VersionId><Size>1</Size>\
                 <LastModified>2025-01-01T00:00:00.000Z</LastModified></Version></ListVersionsResult>"
            );
            let expected = [
                ("key-marker", expected_key),
                ("version-id-marker", expected_id),
            ];
            assert_eq!(
                parse_listing(&xml, true).unwrap().continuation_params,
                expected.map(|(name, value)| (name, value.to_owned())),
                "{marker}"
            );
        }
    }
}
