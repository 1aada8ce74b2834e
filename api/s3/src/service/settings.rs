//! Helpers for bucket settings that are stored as named text documents. Also has the handlers for
//! S3 features that this server does not implement, such as transfer acceleration and request
//! payment.
//!
//! A setting for an unimplemented feature is accepted and stored only if it requires no action from
//! the server. Reading an unset setting returns the same response as AWS S3, because bucket
//! management tools query every setting.

use super::operations::{Operations, extract_access_request};
use crate::errors::{self, HandlerResult, Rejection, custom_rejection};
use s3s::dto::{
    AccelerateConfiguration, BucketAccelerateStatus, GetBucketAccelerateConfigurationInput,
    GetBucketAccelerateConfigurationOutput, GetBucketRequestPaymentInput,
    GetBucketRequestPaymentOutput, Payer, PutBucketAccelerateConfigurationInput,
    PutBucketAccelerateConfigurationOutput, PutBucketRequestPaymentInput,
    PutBucketRequestPaymentOutput, RequestPaymentConfiguration,
};
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3ErrorCode, S3Request, S3Response};
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_ops::buckets;
use tenfour_ops::requester::AccessRequest;

const ACCELERATE_SETTING: &str = "accelerate";
const PAYMENT_SETTING: &str = "requestPayment";
/// The stored value of a setting that was explicitly deleted. An absent setting falls back to its
/// default, but a deleted one does not.
pub(super) const DELETED_SETTING: &str = "";

/// A constant error response, as (S3 error code, HTTP status, message).
pub(super) type FixedError = (&'static str, u16, &'static str);

pub(super) const NO_SUCH_WEBSITE_ERROR: FixedError = (
    "NoSuchWebsiteConfiguration",
    404,
    "The specified bucket does not have a website configuration",
);
pub(super) const NO_SUCH_CONFIGURATION_ERROR: FixedError = (
    "NoSuchConfiguration",
    404,
    "The specified configuration does not exist.",
);
pub(super) const WEBSITES_UNSUPPORTED_ERROR: FixedError = (
    "NotImplemented",
    501,
    "Static website hosting is not supported. Put a web server or a CDN that signs its requests \
     in front of the gateway.",
);
pub(super) const ANALYTICS_UNSUPPORTED_ERROR: FixedError = (
    "NotImplemented",
    501,
    "Bucket analytics, inventory, metrics and tiering configurations are not supported. Use the \
     cluster's metrics and object listings instead.",
);

impl Operations {
    /// Handler that always fails with the given error.
    pub(super) async fn error_response<I, O>(
        &self,
        (code, status, message): FixedError,
        _: S3Request<I>,
    ) -> HandlerResult<O>
    where
        I: Send,
    {
        Err(custom_rejection(code, status, message))
    }

    /// Handler that always succeeds with an empty response.
    pub(super) async fn empty_response<I: Send, O: Default>(
        &self,
        _: S3Request<I>,
    ) -> HandlerResult<O> {
        Ok(S3Response::new(O::default()))
    }

    pub(super) async fn get_setting(
        &self,
        access_request: &AccessRequest,
        name: &str,
    ) -> Result<Option<String>, Rejection> {
        let settings = buckets::authorized_settings(&*self.backend, access_request).await?;
        Ok(settings.documents.get(name).cloned())
    }

    /// Removes a setting, and returns whether it was set.
    ///
    /// If it was not set, nothing is written to the metadata service. The call then succeeds even
    /// if the cluster's feature level is too low to store settings.
    pub(super) async fn remove_setting(
        &self,
        access_request: &AccessRequest,
        name: &str,
    ) -> Result<bool, Rejection> {
        if self.get_setting(access_request, name).await?.is_none() {
            return Ok(false);
        }
        self.set_setting(access_request, name, None).await?;
        Ok(true)
    }

    pub(super) async fn set_setting(
        &self,
        access_request: &AccessRequest,
        name: &str,
        text: Option<String>,
    ) -> Result<(), Rejection> {
        let change = BucketChange::Document {
            name: name.to_owned(),
            text,
        };
        Ok(buckets::change_settings(&*self.backend, access_request, change).await?)
    }

    pub(super) async fn on_get_bucket_accelerate_configuration(
        &self,
        request: S3Request<GetBucketAccelerateConfigurationInput>,
    ) -> HandlerResult<GetBucketAccelerateConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let stored_xml = self
            .get_setting(&access_request, ACCELERATE_SETTING)
            .await?;
        let configuration = stored_xml
            .map(|text| parse_document::<AccelerateConfiguration>(&text))
            .transpose()?;
        let status = configuration.and_then(|configuration| configuration.status);
        Ok(S3Response::new(GetBucketAccelerateConfigurationOutput {
            status,
            request_charged: None,
        }))
    }

    pub(super) async fn on_put_bucket_accelerate_configuration(
        &self,
        request: S3Request<PutBucketAccelerateConfigurationInput>,
    ) -> HandlerResult<PutBucketAccelerateConfigurationOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let configuration = request.input.accelerate_configuration;
        match configuration
            .status
            .as_ref()
            .map(BucketAccelerateStatus::as_str)
        {
            Some(BucketAccelerateStatus::SUSPENDED) => {}
            Some(BucketAccelerateStatus::ENABLED) => {
                let message = "Transfer acceleration is not supported.";
                return Err(errors::rejection(S3ErrorCode::NotImplemented, message));
            }
            _ => {
                return Err(malformed_xml(
                    "the acceleration status must be Enabled or Suspended",
                ));
            }
        }
        self.set_setting(
            &access_request,
            ACCELERATE_SETTING,
            Some(serialize_document(&configuration)?),
        )
        .await?;
        Ok(S3Response::new(
            PutBucketAccelerateConfigurationOutput::default(),
        ))
    }

    pub(super) async fn on_get_bucket_request_payment(
        &self,
        request: S3Request<GetBucketRequestPaymentInput>,
    ) -> HandlerResult<GetBucketRequestPaymentOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let payer = match self.get_setting(&access_request, PAYMENT_SETTING).await? {
            Some(text) => parse_document::<RequestPaymentConfiguration>(&text)?.payer,
            None => Payer::from_static(Payer::BUCKET_OWNER),
        };
        Ok(S3Response::new(GetBucketRequestPaymentOutput {
            payer: Some(payer),
        }))
    }

    /// Stores the request payment setting, which has no effect because there is no billing.
    pub(super) async fn on_put_bucket_request_payment(
        &self,
        request: S3Request<PutBucketRequestPaymentInput>,
    ) -> HandlerResult<PutBucketRequestPaymentOutput> {
        let access_request = extract_access_request(&request, &request.input.bucket)?;
        let configuration = request.input.request_payment_configuration;
        if ![Payer::BUCKET_OWNER, Payer::REQUESTER].contains(&configuration.payer.as_str()) {
            return Err(malformed_xml("the payer must be BucketOwner or Requester"));
        }
        self.set_setting(
            &access_request,
            PAYMENT_SETTING,
            Some(serialize_document(&configuration)?),
        )
        .await?;
        Ok(S3Response::new(PutBucketRequestPaymentOutput::default()))
    }
}

pub(super) fn malformed_xml(reason: &str) -> Rejection {
    errors::rejection(
        S3ErrorCode::MalformedXML,
        format!("The XML you provided was not well-formed: {reason}."),
    )
}

/// Parses the XML of a bucket setting. A failure is reported as an internal error, because the XML
/// is assumed to come from storage.
pub(super) fn parse_document<T: for<'xml> Deserialize<'xml>>(text: &str) -> Result<T, Rejection> {
    let parse_result = T::deserialize(&mut Deserializer::new(text.as_bytes()));
    parse_result.map_err(|error| {
        errors::rejection(
            S3ErrorCode::InternalError,
            format!("Failed to parse a stored bucket setting: {error}"),
        )
    })
}

/// Serializes a bucket setting as XML for storage.
pub(super) fn serialize_document<T: Serialize>(value: &T) -> Result<String, Rejection> {
    let mut xml = Vec::new();
    let serialize_result = value
        .serialize(&mut Serializer::new(&mut xml))
        .map_err(|error| error.to_string());
    let text =
        serialize_result.and_then(|()| String::from_utf8(xml).map_err(|error| error.to_string()));
    text.map_err(|reason| errors::rejection(S3ErrorCode::InternalError, reason))
}
