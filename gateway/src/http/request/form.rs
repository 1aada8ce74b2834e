//! Browsers' forms, written as the library can read them.
//!
//! It does not know `${filename}`, refuses a part with more than two headers (OkHttp and Apache's client send three), and gives up where much of
//! a file looks like the beginning of its end. So all that stands before the file is rewritten, and the file comes in one piece.

use super::form_signature::SignatureV2;
use crate::http::body::expected::refuse_transient;
use crate::http::errors::{self, Refusal};
use crate::http::query::percent_decode;
use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::header::{HeaderName, HeaderValue};
use s3s::{Body, S3ErrorCode};
use std::convert::Infallible;

/// What stands before the file's bytes may be so long.
pub const FIELDS_BYTES_MAX: usize = 256 << 10;
/// So long may the line be that separates the parts. The standard has it at 72.
const BOUNDARY_BYTES_MAX: usize = 256;
/// What stands for the file's name in the fields.
const FILE_NAME: &str = "${filename}";

/// What is read beside the library.
#[derive(Default)]
pub struct Unread {
    /// All fields before the file, for their policy.
    pub fields: Vec<(String, String)>,
    /// A signature of version 2.
    pub signature: Option<SignatureV2>,
    /// Tags, and the token of temporary credentials.
    pub tags: Option<FormTags>,
}

/// What a form says besides in fields that the library leaves out.
#[derive(Clone)]
pub struct FormTags {
    /// The XML in the field `tagging`.
    pub tagging: Option<String>,
    /// A canned access control list. The library knows this field by its header's name only, which forms do not use.
    pub acl: Option<String>,
    /// `x-amz-security-token`.
    pub security_token: Option<String>,
    /// `x-amz-date`.
    pub date: Option<String>,
}

/// The form in a body, for the library, and what is read beside it.
pub async fn readable(body: Body) -> Result<(Body, Unread), Refusal> {
    let text = "The body of your POST request is not well-formed multipart/form-data.";
    let malformed = || errors::refusal(S3ErrorCode::MalformedPOSTRequest, text);
    let bytes = body.collect().await.map_err(|_| malformed())?.to_bytes();
    let begin = &bytes[..bytes.len().min(FIELDS_BYTES_MAX)];
    let (form, file_name) = Form::parse(begin).ok_or_else(malformed)?;
    let form = form.filled(&file_name).ok_or_else(malformed)?;
    form.refuse_checksum()?;
    let tags = FormTags {
        tagging: form.only("tagging")?,
        acl: form.only("acl")?,
        security_token: form.only("x-amz-security-token")?,
        date: form.only("x-amz-date")?,
    };
    let signature = SignatureV2::of(&form.fields)?;
    let pieces = [form.head().into(), bytes.slice(begin.len() - form.file.len()..)];
    let unread = Unread { fields: form.fields, signature, tags: Some(tags) };
    let frames = pieces.map(|piece: Bytes| Ok::<_, Infallible>(Frame::data(piece)));
    Ok((Body::http_body_unsync(StreamBody::new(futures::stream::iter(frames))), unread))
}

#[derive(Debug, PartialEq, Eq)]
pub struct Form<'a> {
    /// Two hyphens, and what separates the parts.
    boundary: &'a [u8],
    fields: Vec<(String, String)>,
    /// The first of its bytes, and what follows them.
    pub file: &'a [u8],
}

impl<'a> Form<'a> {
    /// The form, and its file's name without the folders that some browsers send.
    pub fn parse(bytes: &'a [u8]) -> Option<(Self, String)> {
        let (boundary, mut rest) = split(bytes.strip_prefix(b"\r\n").unwrap_or(bytes), b"\r\n")?;
        // It is looked for at every byte.
        if boundary.len() > BOUNDARY_BYTES_MAX {
            return None;
        }
        let separator = [b"\r\n", boundary, b"\r\n"].concat();
        let mut fields = Vec::new();
        loop {
            let (headers, content) = split(rest, b"\r\n\r\n")?;
            let mut headers =
                std::str::from_utf8(headers).ok()?.lines().filter_map(|line| line.split_once(':'));
            let (_, disposition) =
                headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
            let parameters = Parameters::parse(disposition)?;
            // It is rewritten, and the library knows no escapes.
            let name = parameters.get("name").filter(|name| !name.contains(['"', '\\']))?;
            if name.eq_ignore_ascii_case("file") {
                let form = Self { boundary, fields, file: content };
                return boundary.starts_with(b"--").then_some((form, parameters.file_name()?));
            }
            let (value, next) = split(content, &separator)?;
            fields.push((name.to_owned(), std::str::from_utf8(value).ok()?.to_owned()));
            rest = next;
        }
    }

    /// The form with the file's name in all fields that ask for it.
    pub fn filled(mut self, file_name: &str) -> Option<Self> {
        let asked: usize = self.fields.iter().map(|(_, value)| value.matches(FILE_NAME).count()).sum();
        // A long name, often in the fields, would fill the memory.
        if asked * file_name.len() > FIELDS_BYTES_MAX {
            return None;
        }
        for (_, value) in &mut self.fields {
            *value = value.replace(FILE_NAME, file_name);
            // The library would end the field there.
            if value.split("\r\n").any(|line| line.as_bytes() == self.boundary) {
                return None;
            }
        }
        Some(self)
    }

    /// The value of a field that may be there once: of two, another reader might take the other.
    fn only(&self, sought: &str) -> Result<Option<String>, Refusal> {
        let mut found = self.fields.iter().filter(|(name, _)| name.eq_ignore_ascii_case(sought));
        let value = found.next().map(|(_, value)| value.clone());
        if found.next().is_some() {
            let text = format!("The form has the field {sought} more than once.");
            return Err(errors::refusal(S3ErrorCode::InvalidArgument, text));
        }
        Ok(value)
    }

    /// The library passes on the kinds that objects keep, and no others.
    fn refuse_checksum(&self) -> Result<(), Refusal> {
        let header = |(name, value): &(String, String)| {
            Some((name.parse::<HeaderName>().ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
        };
        refuse_transient(&self.fields.iter().filter_map(header).collect())
    }

    /// What stands before the file's bytes.
    pub fn head(&self) -> Vec<u8> {
        let part = |(name, value): (&str, &str)| {
            let text = format!("\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}");
            [self.boundary, text.as_bytes()].concat()
        };
        let fields = self.fields.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        fields.chain([("file", "")]).map(part).collect::<Vec<_>>().join(&b"\r\n"[..])
    }
}

/// What is before and behind the first such bytes.
fn split<'a>(bytes: &'a [u8], at: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let found = bytes.windows(at.len()).position(|window| window == at)?;
    Some((&bytes[..found], &bytes[found + at.len()..]))
}

/// What a `Content-Disposition` says behind `form-data`.
struct Parameters<'a>(Vec<(&'a str, String)>);

impl<'a> Parameters<'a> {
    /// `; name=value; name="value"`.
    fn parse(disposition: &'a str) -> Option<Self> {
        let (_, mut rest) = disposition.split_once(';')?;
        let mut found = Vec::new();
        while !rest.trim().is_empty() {
            let (name, value) = rest.split_once('=')?;
            let (value, behind) = match value.strip_prefix('"') {
                Some(value) => quoted(value)?,
                None => {
                    let (value, behind) = value.split_at(value.find(';').unwrap_or(value.len()));
                    (value.trim().to_owned(), behind)
                }
            };
            found.push((name.trim(), value));
            let (nothing, next) = behind.split_once(';').unwrap_or((behind, ""));
            if !nothing.trim().is_empty() {
                return None;
            }
            rest = next;
        }
        Some(Self(found))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Empty when none is given.
    fn file_name(&self) -> Option<String> {
        let path = match self.get("filename*") {
            // `utf-8''a%20b`: .NET sends it too, and has the other one in base64 where it is not ASCII.
            Some(encoded) => percent_decode(encoded.splitn(3, '\'').nth(2)?, false)?,
            None => self.get("filename").unwrap_or_default().to_owned(),
        };
        path.rsplit(['/', '\\']).next().map(str::to_owned)
    }
}

/// The value up to the quote that ends it, and what follows. A backslash stands for itself but before a quote or another one: Go
/// escapes these two, and old browsers send `C:\a\b` as it is. Today's send a quote as `%22`.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (mut value, mut rest) = (String::new(), text.chars());
    loop {
        match rest.next()? {
            '"' => return Some((value, rest.as_str())),
            '\\' if rest.as_str().starts_with(['"', '\\']) => value.extend(rest.next()),
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORM: &str = "--x\r\nContent-Disposition: form-data; name=\"key\"\r\nContent-Length: 13\r\n\r\na/${filename}\r\n\
                        --x\r\ncontent-disposition: form-data; name=\"empty\"\r\n\r\n\r\n\
                        --x\r\nContent-Disposition: form-data; name=x-amz-meta-name\r\n\r\n${filename}\r\n\
                        --x\r\nContent-Disposition: form-data; name=\"file\"; filename=\"C:\\b\\c d.png\"\r\n\
                        Content-Type: image/png\r\nContent-Length: 4\r\n\r\n\r\n--\r\n--x--\r\n";

    #[tokio::test]
    async fn all_before_the_file_is_written_anew() {
        let form = readable(Body::from(FORM.to_owned())).await.unwrap().0.collect().await.unwrap().to_bytes();
        let expected = "--x\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\na/c d.png\r\n\
                        --x\r\nContent-Disposition: form-data; name=\"empty\"\r\n\r\n\r\n\
                        --x\r\nContent-Disposition: form-data; name=\"x-amz-meta-name\"\r\n\r\nc d.png\r\n\
                        --x\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\n\r\n--\r\n--x--\r\n";
        assert_eq!(form, expected);
    }

    /// The key of `FORM` when its file is sent so.
    async fn key(file: &str) -> Option<String> {
        let form = FORM.replace("name=\"file\"; filename=\"C:\\b\\c d.png\"", file);
        let read = readable(Body::from(form)).await.ok()?.0.collect().await.unwrap().to_bytes();
        let text = String::from_utf8(read.to_vec()).unwrap();
        Some(text.split("\r\n").nth(3).unwrap().to_owned())
    }

    #[tokio::test]
    async fn every_client_s_way_to_name_a_file_is_known() {
        for (file, expected) in [
            // .NET, Go, browsers of today and of old.
            ("name=file; filename=x.png; filename*=utf-8''x.png", "a/x.png"),
            ("name=file; filename=\"=?utf-8?B?w6QvYg==?=\"; filename*=utf-8''%C3%A4%20b", "a/ä b"),
            (r#"name="file"; filename="a \"b\"; c\\""#, "a/"),
            (r#"name="file"; filename="a \"b\"; c""#, "a/a \"b\"; c"),
            (r#"name="file"; filename="a %22b""#, "a/a %22b"),
            (r#"name="file"; filename="\\host\b\c""#, "a/c"),
            (r#"filename="name=";name="file";"#, "a/name="),
            (r#"name="file"; filename="""#, "a/"),
            (r#"name="file""#, "a/"),
        ] {
            assert_eq!(key(file).await.as_deref(), Some(expected), "{file}");
        }
        for file in [r#"name="file"; filename="a"#, r#"name="file"; filename="a"b""#, "name=file; filename"] {
            assert_eq!(key(file).await, None, "{file}");
        }
    }

    #[tokio::test]
    async fn what_is_no_form_is_refused() {
        let code = async |form: &str| {
            let read = readable(Body::from(form.to_owned())).await;
            read.err().map(|refusal| refusal.code().to_owned())
        };
        let file = FORM.find("name=\"file\"").unwrap();
        for cut in 0..file {
            assert_eq!(code(&FORM[..cut]).await.as_deref(), Some("MalformedPOSTRequest"), "{cut}");
        }
        let long = FORM.replace("--x", &"-".repeat(BOUNDARY_BYTES_MAX + 1));
        assert_eq!(code(&long).await.as_deref(), Some("MalformedPOSTRequest"));
        let public = FORM.replace("\"empty\"\r\n\r\n", "\"acl\"\r\n\r\npublic-read");
        assert_eq!(code(&public).await, None);
        let unkept = FORM.replace("\"empty\"\r\n\r\n", "\"X-Amz-Checksum-SHA512\"\r\n\r\nAAAA");
        assert_eq!(code(&unkept).await.as_deref(), Some("InvalidRequest"));
        // A name that fills the memory, and one that ends its field.
        let long = FORM.replace("c d.png", &"n".repeat(1000)).replace("a/", &FILE_NAME.repeat(1000));
        assert_eq!(code(&long).await.as_deref(), Some("MalformedPOSTRequest"));
        let ends = FORM.replace("c d.png", "x").replace("a/", "a\r\n--");
        assert_eq!(code(&ends).await.as_deref(), Some("MalformedPOSTRequest"));
    }
}
