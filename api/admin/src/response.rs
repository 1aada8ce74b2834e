//! XML responses and errors of the AWS query protocol, which IAM and STS use. All text is escaped
//! as it is written.

use crate::service::AwsService;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use quick_xml::escape::escape;
use s3s::{Body, HttpResponse};
use std::borrow::Cow;
use tenfour_access::directory::IamError;
use tenfour_ops::OpError;
use tenfour_s3::errors::{Rejection, to_s3_error};
use tenfour_s3::response::xml;

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-amzn-requestid");

/// Builds a sequence of sibling XML elements, for use as the content of a response or of a parent
/// element.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Xml(String);

impl Xml {
    /// Creates a text node. Characters that XML forbids are replaced with U+FFFD. Otherwise, one
    /// such character in a stored description would make a whole listing unparsable.
    pub fn text_node(text: &str) -> Self {
        let is_forbidden = |character| matches!(character, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}');
        Self(escape(text).replace(is_forbidden, "\u{fffd}"))
    }

    /// Appends an element with text content.
    pub fn text_element(self, name: &str, text: impl AsRef<str>) -> Self {
        self.element(name, Self::text_node(text.as_ref()))
    }

    /// Appends an element with text content. Does nothing if the content is `None`.
    pub fn optional_text_element(self, name: &str, text: Option<impl AsRef<str>>) -> Self {
        match text {
            Some(text) => self.text_element(name, text),
            None => self,
        }
    }

    /// Appends the elements of `other`.
    pub fn append(mut self, other: Self) -> Self {
        self.0.push_str(&other.0);
        self
    }

    /// Appends an element with nested content.
    pub fn element(mut self, name: &str, content: Self) -> Self {
        self.0.push_str(&format!("<{name}>{}</{name}>", content.0));
        self
    }

    /// Appends a list element with one `member` child per item.
    pub fn member_list(self, name: &str, members: impl IntoIterator<Item = Self>) -> Self {
        let list = members.into_iter().fold(Self::default(), |list, member| {
            list.element("member", member)
        });
        self.element(name, list)
    }

    /// Appends a list element with one text `member` per item.
    pub fn text_member_list(
        self,
        name: &str,
        texts: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Self {
        self.member_list(
            name,
            texts.into_iter().map(|text| Self::text_node(text.as_ref())),
        )
    }
}

/// An error response of the IAM, STS or admin API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApiError {
    code: Cow<'static, str>,
    status: u16,
    message: Cow<'static, str>,
}

impl ApiError {
    /// Creates an error from an AWS error code, HTTP status and message.
    pub fn new(
        code: impl Into<Cow<'static, str>>,
        status: u16,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            code: code.into(),
            status,
            message: message.into(),
        }
    }

    /// Returns the error code, HTTP status and message.
    pub fn code_status_and_message(&self) -> (&str, u16, &str) {
        (&self.code, self.status, &self.message)
    }

    #[cfg(test)]
    pub fn code(&self) -> &str {
        &self.code
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let code = rejection.code().to_owned();
        let message = rejection.message().to_owned();
        let status = to_s3_error(rejection)
            .status_code()
            .map_or(400, |status| status.as_u16());
        match code.as_str() {
            "InternalError" => Self::new("ServiceFailure", 500, message),
            "SlowDown" => Self::new("Throttling", 400, message),
            _ => Self::new(code, status, message),
        }
    }
}

impl From<IamError> for ApiError {
    fn from(error: IamError) -> Self {
        Self::new(error.code(), error.http_status(), error.to_string())
    }
}

impl From<OpError> for ApiError {
    fn from(error: OpError) -> Self {
        Rejection::from(error).into()
    }
}

pub(super) fn success_response(
    service: AwsService,
    operation_name: &str,
    result: &Xml,
    request_id: &str,
) -> HttpResponse {
    let response_metadata = Xml::default().text_element("RequestId", request_id);
    let content = Xml::default()
        .element(&format!("{operation_name}Result"), result.clone())
        .element("ResponseMetadata", response_metadata);
    xml_response(
        service,
        &format!("{operation_name}Response"),
        &content,
        StatusCode::OK,
        request_id,
    )
}

pub(super) fn error_response(
    service: AwsService,
    error: &ApiError,
    request_id: &str,
) -> HttpResponse {
    let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::BAD_REQUEST);
    let fault_type = if status.is_server_error() {
        "Receiver"
    } else {
        "Sender"
    };
    let error_xml = Xml::default()
        .text_element("Type", fault_type)
        .text_element("Code", &error.code)
        .text_element("Message", &error.message);
    let content = Xml::default()
        .element("Error", error_xml)
        .text_element("RequestId", request_id);
    xml_response(service, "ErrorResponse", &content, status, request_id)
}

fn xml_response(
    service: AwsService,
    root_element: &str,
    content: &Xml,
    status: StatusCode,
    request_id: &str,
) -> HttpResponse {
    let document = format!(
        "<{root_element} xmlns=\"{}\">{}</{root_element}>\n",
        service.xml_namespace(),
        content.0
    );
    let mut response = HttpResponse::new(Body::from(xml::escape_unsafe_characters(Bytes::from(
        document,
    ))));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/xml"));
    if let Ok(request_id) = HeaderValue::from_str(request_id) {
        response.headers_mut().insert(REQUEST_ID_HEADER, request_id);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped() {
        let user = Xml::default().text_element("UserName", "a<b>&\"'\r");
        let listing = Xml::default()
            .member_list("Users", [user])
            .text_member_list("Names", ["</member>"]);
        let response = success_response(AwsService::Iam, "ListUsers", &listing, "ID");
        let text = String::from_utf8(response.body().bytes().unwrap().to_vec()).unwrap();
        assert_eq!(
            text,
            "<ListUsersResponse xmlns=\"https://iam.amazonaws.com/doc/2010-05-08/\"><ListUsersResult><Users><member>\
             <UserName>a&lt;b&gt;&amp;&quot;&apos;&#xD;</UserName></member></Users><Names><member>&lt;/member&gt;</member></Names>\
             </ListUsersResult><ResponseMetadata><RequestId>ID</RequestId></ResponseMetadata></ListUsersResponse>\n"
        );
    }
}
