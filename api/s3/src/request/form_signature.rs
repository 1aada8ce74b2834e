//! Authenticates browser form uploads (S3 POST Object). A form is either anonymous, or carries a
//! POST policy that is signed with SigV4 or SigV2.

use super::auth::conditions::form_signature_conditions;
use super::credentials::fetch_secret_key;
use super::form::FormFields;
use super::normalize::dates;
use super::signature::{RequestRules, SigV2};
use crate::errors::{self, Rejection, invalid_argument};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use s3s::S3ErrorCode;
use s3s::auth::S3Auth;
use tenfour_ops::requester::Requester;
use tenfour_types::sigv4::{ALGORITHM, SigningKey};
use time::{Duration, OffsetDateTime};

/// Maximum age of a form's SigV4 signature, even if its policy expires later. Matches the S3 limit.
const SIGNATURE_AGE_MAX: Duration = Duration::days(7);

/// Verifies a form's signature in constant time, and returns the signer. Returns the anonymous
/// requester for an unsigned form.
pub async fn authenticate_form(
    fields: &FormFields,
    secret_key_provider: &impl S3Auth,
    rules: &RequestRules,
) -> Result<Requester, Rejection> {
    let has_any_field =
        |field_names: &[&str]| field_names.iter().any(|name| fields.contains_key(*name));
    let is_sigv4 = has_any_field(&["x-amz-signature", "x-amz-credential"]);
    let (access_key, secret_key, is_signature_valid) = if is_sigv4 {
        let signature =
            hex::decode(required_field(fields, "x-amz-signature")?.trim()).unwrap_or_default();
        let policy = required_field(fields, "policy")?;
        let (access_key, credential_scope) = parse_and_check_credential(fields, rules)?;
        let secret_key = fetch_secret_key(secret_key_provider, access_key).await?;
        let signing_key =
            SigningKey::derive_for_scope(secret_key.expose(), &credential_scope.join("/"));
        let is_valid = signing_key.verify(policy.as_bytes(), &signature);
        (access_key, secret_key, is_valid)
    } else if has_any_field(&["signature", "awsaccesskeyid"]) {
        if rules.sigv2 == SigV2::Off {
            let message =
                "SigV2 is disabled (`sigv2 = \"off\"`): sign the form with AWS4-HMAC-SHA256.";
            return Err(errors::rejection(S3ErrorCode::AccessDenied, message));
        }
        let signature = STANDARD
            .decode(required_field(fields, "signature")?.trim())
            .unwrap_or_default();
        let access_key = required_field(fields, "AWSAccessKeyId")?.trim();
        let policy = required_field(fields, "policy")?;
        let secret_key = fetch_secret_key(secret_key_provider, access_key).await?;
        let hmac_key = hmac::Key::new(
            hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            secret_key.expose().as_bytes(),
        );
        let is_valid = hmac::verify(&hmac_key, policy.as_bytes(), &signature).is_ok();
        (access_key, secret_key, is_valid)
    } else {
        return Ok(Requester::anonymous());
    };
    if !is_signature_valid {
        let message = "The signature does not match the policy of this form. Check your secret key and \
             signing method.";
        return Err(errors::rejection(
            S3ErrorCode::SignatureDoesNotMatch,
            message,
        ));
    }
    let condition_keys =
        form_signature_conditions(!is_sigv4, fields.get("x-amz-date").map(String::as_str));
    Ok(Requester::new(access_key, secret_key.expose()).with_condition_keys(condition_keys))
}

pub fn required_field<'a>(fields: &'a FormFields, name: &str) -> Result<&'a str, Rejection> {
    fields
        .get(&name.to_ascii_lowercase())
        .map(String::as_str)
        .ok_or_else(|| {
            invalid_argument(format!(
                "Bucket POST must contain a field named '{name}'. If it is specified, please check \
             the order of the fields."
            ))
        })
}

/// Checks the algorithm, region and date of a SigV4 form. Returns its access key and the four
/// components of its credential scope.
fn parse_and_check_credential<'a>(
    fields: &'a FormFields,
    rules: &RequestRules,
) -> Result<(&'a str, [&'a str; 4]), Rejection> {
    if required_field(fields, "x-amz-algorithm")?.trim() != ALGORITHM {
        return Err(invalid_argument(
            "X-Amz-Algorithm only supports \"AWS4-HMAC-SHA256\".".to_owned(),
        ));
    }
    let credential = required_field(fields, "x-amz-credential")?
        .trim()
        .trim_end_matches('/');
    let credential_parts: Vec<&str> = credential.rsplitn(5, '/').collect();
    let [
        terminator @ "aws4_request",
        service @ "s3",
        region,
        credential_date,
        access_key,
    ] = credential_parts[..]
    else {
        let message = "The x-amz-credential field is malformed; expecting \"<access \
             key>/YYYYMMDD/<region>/s3/aws4_request\".";
        return Err(invalid_argument(message.to_owned()));
    };
    if !rules.accepts_region(region) {
        let message = format!(
            "The region '{region}' in x-amz-credential is wrong; expecting '{}'.",
            rules.region
        );
        return Err(
            invalid_argument(message).with_header(errors::BUCKET_REGION_HEADER, &rules.region)
        );
    }
    let signed_at = dates::parse(required_field(fields, "x-amz-date")?);
    let signed_at = signed_at.ok_or_else(|| {
        invalid_argument("The x-amz-date field must be formatted as YYYYMMDDTHHMMSSZ.".to_owned())
    })?;
    // The signing key is derived from the date in the credential, so that date must be recent too.
    let signing_key_date = dates::parse(&format!("{credential_date}T120000Z"));
    let is_recent = |timestamp: OffsetDateTime, extra_tolerance| {
        (OffsetDateTime::now_utc() - timestamp).abs() <= SIGNATURE_AGE_MAX + extra_tolerance
    };
    if !is_recent(signed_at, Duration::ZERO)
        || !signing_key_date.is_some_and(|key_date| is_recent(key_date, Duration::DAY))
    {
        let message =
            "The form's signature date differs from the server's time by more than seven days.";
        return Err(errors::rejection(
            S3ErrorCode::RequestTimeTooSkewed,
            message,
        ));
    }
    Ok((access_key, [credential_date, region, service, terminator]))
}
