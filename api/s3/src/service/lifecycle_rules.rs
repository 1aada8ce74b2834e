//! Validates lifecycle rules, and converts them between the S3 API types (DTOs) and the stored
//! format. Where the S3 documentation is silent, this module does what Amazon S3 does in practice.

use super::translate::timestamp_to_dto;
use crate::errors::{self, Rejection, invalid_argument, invalid_request};
use s3s::S3ErrorCode;
use s3s::dto::{
    AbortIncompleteMultipartUpload, BucketLifecycleConfiguration, ExpirationStatus,
    LifecycleExpiration, LifecycleRule, LifecycleRuleAndOperator, LifecycleRuleFilter,
    NoncurrentVersionExpiration, Tag, Timestamp,
};
use std::collections::BTreeSet;
use tenfour_ops::lifecycle::{
    Expiration, Filter, FilterForm, LifecycleConfig, NoncurrentExpiration, Rule,
};
use tenfour_types::limits::KEY_BYTES_MAX;
use time::OffsetDateTime;

/// Maximum number of rules per bucket.
const RULES_MAX: usize = 1000;
/// Maximum length of a rule id, in characters.
const RULE_ID_CHARS_MAX: usize = 255;
/// Largest object size that a filter may specify, in bytes.
const FILTER_OBJECT_BYTES_MAX: u64 = 1_099_511_627_776_000;
const SECONDS_PER_DAY: i64 = 86_400;

/// Tests whether a rule has a particular action.
type ActionPredicate = fn(&Rule) -> bool;

fn malformed_xml(reason: &str) -> Rejection {
    let message = format!(
        "The XML you provided was not well-formed or did not validate against our published \
         schema: {reason}."
    );
    errors::rejection(S3ErrorCode::MalformedXML, message)
}

/// Validates and converts the rules of a lifecycle configuration.
pub(super) fn parse_rules(
    configuration: BucketLifecycleConfiguration,
) -> Result<Vec<Rule>, Rejection> {
    if configuration.rules.is_empty() || configuration.rules.len() > RULES_MAX {
        return Err(malformed_xml(&format!(
            "a configuration must have 1 to {RULES_MAX} rules"
        )));
    }
    let rules = configuration
        .rules
        .into_iter()
        .map(parse_rule)
        .collect::<Result<Vec<_>, _>>()?;
    let mut seen_ids = BTreeSet::new();
    if !rules.iter().all(|rule| seen_ids.insert(rule.id.as_str())) {
        return Err(invalid_argument(
            "Rule ID must be unique. Found same ID for more than one rule",
        ));
    }
    check_legacy_rules(&rules)?;
    Ok(rules)
}

fn parse_rule(rule_dto: LifecycleRule) -> Result<Rule, Rejection> {
    let id = rule_dto
        .id
        .filter(|id| !id.is_empty())
        .unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    if id.chars().count() > RULE_ID_CHARS_MAX {
        return Err(invalid_argument(format!(
            "ID length should not exceed allowed limit of {RULE_ID_CHARS_MAX}"
        )));
    }
    let is_enabled = match rule_dto.status.as_str() {
        ExpirationStatus::ENABLED => true,
        ExpirationStatus::DISABLED => false,
        _ => {
            return Err(malformed_xml(
                "the Status of a rule must be Enabled or Disabled",
            ));
        }
    };
    let filter = match (rule_dto.prefix, rule_dto.filter) {
        (Some(prefix), None) => Filter {
            form: FilterForm::Rule,
            prefix: Some(prefix),
            ..Filter::default()
        },
        (None, Some(filter_dto)) => parse_filter(filter_dto)?,
        _ => {
            return Err(malformed_xml(
                "a rule must have a Filter (which may be empty) or a top-level Prefix, but not both",
            ));
        }
    };
    check_filter(&filter)?;
    let current_transition_classes = rule_dto
        .transitions
        .into_iter()
        .flatten()
        .map(|transition| transition.storage_class);
    let noncurrent_transition_classes = rule_dto
        .noncurrent_version_transitions
        .into_iter()
        .flatten()
        .map(|transition| transition.storage_class);
    if let Some(storage_class) = current_transition_classes
        .chain(noncurrent_transition_classes)
        .next()
    {
        let storage_class_name = storage_class
            .as_ref()
            .map_or("another class", |class| class.as_str());
        let message = format!(
            "There is only one storage class, so objects cannot transition to {storage_class_name}. Remove the \
             transitions from the rules."
        );
        return Err(errors::rejection(S3ErrorCode::InvalidStorageClass, message));
    }
    let rule = Rule {
        id,
        is_enabled,
        expiration: rule_dto
            .expiration
            .map(|expiration_dto| parse_expiration(&expiration_dto, &filter))
            .transpose()?,
        noncurrent: rule_dto
            .noncurrent_version_expiration
            .map(|expiration_dto| parse_noncurrent_expiration(&expiration_dto, &filter))
            .transpose()?,
        abort_days: rule_dto
            .abort_incomplete_multipart_upload
            .map(|abort_dto| parse_abort_days(&abort_dto, &filter))
            .transpose()?,
        filter,
    };
    if !rule.expires_objects_or_versions() && !rule.aborts_uploads() {
        return Err(invalid_request(
            "At least one action needs to be specified in a rule",
        ));
    }
    Ok(rule)
}

fn parse_filter(filter_dto: LifecycleRuleFilter) -> Result<Filter, Rejection> {
    let LifecycleRuleFilter {
        and,
        prefix,
        tag,
        object_size_greater_than,
        object_size_less_than,
    } = filter_dto;
    let filter = Filter {
        form: FilterForm::Single,
        prefix,
        tags: parse_tags(tag)?,
        larger_than: parse_size_bound(object_size_greater_than, "ObjectSizeGreaterThan", 0)?,
        smaller_than: parse_size_bound(object_size_less_than, "ObjectSizeLessThan", 1)?,
    };
    match and {
        None if condition_count(&filter) <= 1 => Ok(filter),
        Some(and_dto) if condition_count(&filter) == 0 => {
            let LifecycleRuleAndOperator {
                prefix,
                tags: tag_list,
                object_size_greater_than,
                object_size_less_than,
            } = and_dto;
            let and_filter = Filter {
                form: FilterForm::And,
                prefix,
                tags: parse_tags(tag_list.into_iter().flatten())?,
                larger_than: parse_size_bound(
                    object_size_greater_than,
                    "ObjectSizeGreaterThan",
                    0,
                )?,
                smaller_than: parse_size_bound(object_size_less_than, "ObjectSizeLessThan", 1)?,
            };
            if condition_count(&and_filter) >= 2 {
                Ok(and_filter)
            } else {
                Err(malformed_xml(
                    "an And element must contain at least two conditions",
                ))
            }
        }
        _ => Err(malformed_xml(
            "a Filter can have only one condition; combine several with And",
        )),
    }
}

fn condition_count(filter: &Filter) -> usize {
    let Filter {
        prefix,
        tags,
        larger_than,
        smaller_than,
        ..
    } = filter;
    usize::from(prefix.is_some())
        + tags.len()
        + usize::from(larger_than.is_some())
        + usize::from(smaller_than.is_some())
}

fn parse_tags(tags: impl IntoIterator<Item = Tag>) -> Result<Vec<(String, String)>, Rejection> {
    let parse_tag = |tag: Tag| {
        let key = tag
            .key
            .filter(|key| !key.is_empty())
            .ok_or_else(|| malformed_xml("a Tag must have a Key"))?;
        Ok((key, tag.value.unwrap_or_default()))
    };
    tags.into_iter().map(parse_tag).collect()
}

fn parse_size_bound(
    requested_size: Option<i64>,
    field_name: &str,
    min_bytes: u64,
) -> Result<Option<u64>, Rejection> {
    let Some(requested_size) = requested_size else {
        return Ok(None);
    };
    let size = u64::try_from(requested_size)
        .ok()
        .filter(|size| (min_bytes..=FILTER_OBJECT_BYTES_MAX).contains(size));
    match size {
        Some(size) => Ok(Some(size)),
        None => Err(invalid_request(format!(
            "'{field_name}' should be between {min_bytes} and {FILTER_OBJECT_BYTES_MAX}."
        ))),
    }
}

fn check_filter(filter: &Filter) -> Result<(), Rejection> {
    if filter
        .prefix
        .as_ref()
        .is_some_and(|prefix| prefix.len() > KEY_BYTES_MAX)
    {
        return Err(invalid_request(format!(
            "The maximum size of a prefix is {KEY_BYTES_MAX}."
        )));
    }
    let mut seen_tag_keys = BTreeSet::new();
    if !filter.tags.iter().all(|(key, _)| seen_tag_keys.insert(key)) {
        return Err(invalid_request("Duplicate Tag Keys are not allowed."));
    }
    match (filter.larger_than, filter.smaller_than) {
        (Some(lower_bound), Some(upper_bound)) if upper_bound <= lower_bound => {
            Err(invalid_request(
                "'ObjectSizeLessThan' has to be a value greater than 'ObjectSizeGreaterThan'.",
            ))
        }
        _ => Ok(()),
    }
}

/// Rejects a filter that tests tags or object size. Used for actions on delete markers and
/// incomplete uploads, which have neither.
fn require_prefix_only(filter: &Filter, action_name: &str) -> Result<(), Rejection> {
    if !filter.tags.is_empty() {
        return Err(invalid_request(format!(
            "{action_name} cannot be specified with Tags."
        )));
    }
    if filter.larger_than.is_some() || filter.smaller_than.is_some() {
        return Err(invalid_request(format!(
            "{action_name} cannot be specified with Object Size."
        )));
    }
    Ok(())
}

fn parse_positive_integer(
    value: i32,
    field_name: &str,
    action_name: &str,
) -> Result<u32, Rejection> {
    let number = u32::try_from(value).ok().filter(|number| *number > 0);
    number.ok_or_else(|| {
        invalid_argument(format!(
            "'{field_name}' for {action_name} action must be a positive integer"
        ))
    })
}

fn parse_expiration(
    expiration: &LifecycleExpiration,
    filter: &Filter,
) -> Result<Expiration, Rejection> {
    let LifecycleExpiration {
        date,
        days,
        expired_object_delete_marker: expire_delete_markers,
    } = expiration;
    if usize::from(date.is_some())
        + usize::from(days.is_some())
        + usize::from(expire_delete_markers.is_some())
        != 1
    {
        return Err(malformed_xml(
            "Expiration must have exactly one of Days, Date and ExpiredObjectDeleteMarker",
        ));
    }
    if expire_delete_markers.is_some() {
        require_prefix_only(filter, "ExpiredObjectDeleteMarker")?;
    }
    let days = days
        .map(|days| parse_positive_integer(days, "Days", "Expiration"))
        .transpose()?;
    Ok(Expiration {
        days,
        date_ms: date.clone().map(parse_midnight_ms).transpose()?,
        marker: *expire_delete_markers,
    })
}

fn parse_midnight_ms(date: Timestamp) -> Result<u64, Rejection> {
    let date = OffsetDateTime::from(date);
    let unix_seconds = date.unix_timestamp();
    let is_midnight = unix_seconds.rem_euclid(SECONDS_PER_DAY) == 0 && date.nanosecond() == 0;
    let unix_seconds = u64::try_from(unix_seconds).ok().filter(|_| is_midnight);
    Ok(unix_seconds.ok_or_else(|| invalid_argument("'Date' must be at midnight GMT"))? * 1000)
}

fn parse_noncurrent_expiration(
    expiration: &NoncurrentVersionExpiration,
    filter: &Filter,
) -> Result<NoncurrentExpiration, Rejection> {
    const ACTION_NAME: &str = "NoncurrentVersionExpiration";
    let days = expiration
        .noncurrent_days
        .ok_or_else(|| malformed_xml("NoncurrentVersionExpiration must have NoncurrentDays"))?;
    if expiration.newer_noncurrent_versions.is_some() && filter.form == FilterForm::Rule {
        return Err(invalid_request(
            "NewerNoncurrentVersions element can only be used in Lifecycle V2.",
        ));
    }
    let retained_version_count = expiration.newer_noncurrent_versions;
    Ok(NoncurrentExpiration {
        days: parse_positive_integer(days, "NoncurrentDays", ACTION_NAME)?,
        newer: retained_version_count
            .map(|count| parse_positive_integer(count, "NewerNoncurrentVersions", ACTION_NAME))
            .transpose()?,
    })
}

fn parse_abort_days(
    abort_action: &AbortIncompleteMultipartUpload,
    filter: &Filter,
) -> Result<u32, Rejection> {
    const ACTION: &str = "AbortIncompleteMultipartUpload";
    require_prefix_only(filter, ACTION)?;
    let days = abort_action.days_after_initiation;
    let days = days.ok_or_else(|| {
        malformed_xml("AbortIncompleteMultipartUpload must have DaysAfterInitiation")
    })?;
    parse_positive_integer(days, "DaysAfterInitiation", ACTION)
}

/// Checks that legacy (V1) rules, which have a top-level `Prefix`, are not mixed with rules that
/// have a `Filter`. Also checks that no two legacy rules apply the same action to overlapping
/// prefixes.
fn check_legacy_rules(rules: &[Rule]) -> Result<(), Rejection> {
    let is_legacy = |rule: &Rule| rule.filter.form == FilterForm::Rule;
    let is_first_rule_legacy = rules.first().is_some_and(is_legacy);
    if rules
        .iter()
        .any(|rule| is_legacy(rule) != is_first_rule_legacy)
    {
        return Err(invalid_request(if is_first_rule_legacy {
            "Filter element can only be used in Lifecycle V2."
        } else {
            "Base level prefix cannot be used in Lifecycle V2, prefixes are only supported in the \
             Filter."
        }));
    }
    if !is_first_rule_legacy {
        return Ok(());
    }
    let action_predicates: [(&str, ActionPredicate); 3] = [
        ("Expiration", |rule| rule.expiration.is_some()),
        ("NoncurrentVersionExpiration", |rule| {
            rule.noncurrent.is_some()
        }),
        ("AbortIncompleteMultipartUpload", |rule| {
            rule.abort_days.is_some()
        }),
    ];
    for (action_name, has_action) in action_predicates {
        let rules_with_action = rules
            .iter()
            .filter(|rule| rule.is_enabled && has_action(rule));
        let mut prefixes: Vec<&str> = rules_with_action
            .filter_map(|rule| rule.filter.prefix.as_deref())
            .collect();
        prefixes.sort_unstable();
        // After sorting, it is enough to compare neighbours: if any two prefixes overlap, then so
        // do two adjacent ones.
        if let Some([shorter, longer]) = prefixes
            .array_windows()
            .find(|[shorter, longer]| longer.starts_with(shorter))
        {
            let message = format!(
                "Found overlapping prefixes '{shorter}' and '{longer}' for same action type \
                 '{action_name}'"
            );
            return Err(invalid_request(message));
        }
    }
    Ok(())
}

/// Converts stored rules back to the S3 API types. Each filter keeps the form in which the client
/// submitted it.
pub(super) fn rules_to_dto(lifecycle_config: &LifecycleConfig) -> Vec<LifecycleRule> {
    lifecycle_config.rules.iter().map(rule_to_dto).collect()
}

fn rule_to_dto(rule: &Rule) -> LifecycleRule {
    let status = if rule.is_enabled {
        ExpirationStatus::ENABLED
    } else {
        ExpirationStatus::DISABLED
    };
    let to_i32 = |number: u32| i32::try_from(number).unwrap_or(i32::MAX);
    let size_to_dto = |bytes: Option<u64>| bytes.and_then(|bytes| i64::try_from(bytes).ok());
    let Filter {
        form,
        prefix,
        tags,
        larger_than,
        smaller_than,
    } = &rule.filter;
    let prefix = prefix.clone();
    let mut tags = tags.iter().map(|(key, value)| Tag {
        key: Some(key.clone()),
        value: Some(value.clone()),
    });
    let object_size_greater_than = size_to_dto(*larger_than);
    let object_size_less_than = size_to_dto(*smaller_than);
    let (prefix, filter) = match form {
        FilterForm::Rule => (prefix, None),
        FilterForm::Single => {
            let tag = tags.next();
            let filter = LifecycleRuleFilter {
                and: None,
                prefix,
                tag,
                object_size_greater_than,
                object_size_less_than,
            };
            (None, Some(filter))
        }
        FilterForm::And => {
            let tags = Some(tags.collect::<Vec<_>>()).filter(|tags| !tags.is_empty());
            let and_operator = LifecycleRuleAndOperator {
                prefix,
                tags,
                object_size_greater_than,
                object_size_less_than,
            };
            (
                None,
                Some(LifecycleRuleFilter {
                    and: Some(and_operator),
                    ..LifecycleRuleFilter::default()
                }),
            )
        }
    };
    LifecycleRule {
        id: Some(rule.id.clone()),
        status: ExpirationStatus::from_static(status),
        prefix,
        filter,
        expiration: rule
            .expiration
            .as_ref()
            .map(|expiration| LifecycleExpiration {
                date: expiration.date_ms.map(timestamp_to_dto),
                days: expiration.days.map(to_i32),
                expired_object_delete_marker: expiration.marker,
            }),
        noncurrent_version_expiration: rule.noncurrent.as_ref().map(|noncurrent| {
            NoncurrentVersionExpiration {
                newer_noncurrent_versions: noncurrent.newer.map(to_i32),
                noncurrent_days: Some(to_i32(noncurrent.days)),
            }
        }),
        abort_incomplete_multipart_upload: rule.abort_days.map(|days| {
            AbortIncompleteMultipartUpload {
                days_after_initiation: Some(to_i32(days)),
            }
        }),
        noncurrent_version_transitions: None,
        transitions: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3s::xml::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    fn configuration_from_xml(rules_xml: &str) -> BucketLifecycleConfiguration {
        let xml = format!("<LifecycleConfiguration>{rules_xml}</LifecycleConfiguration>");
        BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(xml.as_bytes()))
            .expect("the test XML should be a valid configuration")
    }

    /// Wraps XML elements in a rule with an id and a status.
    fn rule_xml(inner_xml: &str) -> String {
        format!("<Rule><ID>a</ID><Status>Enabled</Status>{inner_xml}</Rule>")
    }

    const EXPIRE_AFTER_ONE_DAY: &str = "<Expiration><Days>1</Days></Expiration>";
    const EMPTY_FILTER: &str = "<Filter/>";

    #[test]
    fn rules_round_trip() {
        for rule_body_xml in [
            format!("<Prefix>logs/</Prefix>{EXPIRE_AFTER_ONE_DAY}"),
            format!("{EMPTY_FILTER}{EXPIRE_AFTER_ONE_DAY}"),
            format!("<Filter><Prefix/></Filter>{EXPIRE_AFTER_ONE_DAY}"),
            format!(
                "<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>{EXPIRE_AFTER_ONE_DAY}"
            ),
            format!(
                "<Filter><ObjectSizeLessThan>1</ObjectSizeLessThan></Filter>{EXPIRE_AFTER_ONE_DAY}"
            ),
            format!(
                "<Filter><And><Prefix/><Tag><Key>k</Key><Value/></Tag><ObjectSizeGreaterThan>0</ObjectSizeGreaterThan></And></Filter>{EXPIRE_AFTER_ONE_DAY}"
            ),
            format!("{EMPTY_FILTER}<Expiration><Date>2030-01-02T00:00:00.000Z</Date></Expiration>"),
            format!(
                "{EMPTY_FILTER}<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
            ),
            format!(
                "{EMPTY_FILTER}<NoncurrentVersionExpiration><NewerNoncurrentVersions>500</NewerNoncurrentVersions><NoncurrentDays>2</NoncurrentDays></NoncurrentVersionExpiration><AbortIncompleteMultipartUpload><DaysAfterInitiation>7</DaysAfterInitiation></AbortIncompleteMultipartUpload>"
            ),
        ] {
            let original_configuration = configuration_from_xml(&rule_xml(&rule_body_xml));
            let rules = parse_rules(original_configuration.clone())
                .unwrap_or_else(|error| panic!("{rule_body_xml}: {}", error.message()));
            let rules = rules_to_dto(&LifecycleConfig {
                rules,
                transition_minimum: None,
            });
            let to_xml = |configuration: BucketLifecycleConfiguration| {
                let mut bytes = Vec::new();
                configuration
                    .serialize(&mut Serializer::new(&mut bytes))
                    .expect("the configuration should serialize");
                String::from_utf8(bytes).expect("the XML should be UTF-8")
            };
            assert_eq!(
                to_xml(BucketLifecycleConfiguration { rules }),
                to_xml(original_configuration)
            );
        }
    }

    #[test]
    fn invalid_rules_get_s3_error_codes_and_messages() {
        let rule_xml_with_filter = |conditions_xml: &str| {
            rule_xml(&format!(
                "<Filter>{conditions_xml}</Filter>{EXPIRE_AFTER_ONE_DAY}"
            ))
        };
        let rule_xml_with_action =
            |action_xml: &str| rule_xml(&format!("{EMPTY_FILTER}{action_xml}"));
        let tag_xml = "<Tag><Key>k</Key><Value>v</Value></Tag>";
        let size_filter = "<ObjectSizeGreaterThan>5</ObjectSizeGreaterThan>";
        let abort_action = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
        let delete_marker_action =
            "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
        let legacy_rule = |id: &str, prefix: &str| {
            format!(
                "<Rule><ID>{id}</ID><Status>Enabled</Status><Prefix>{prefix}</Prefix>{EXPIRE_AFTER_ONE_DAY}</Rule>"
            )
        };
        let v2_rule = format!(
            "<Rule><ID>new</ID><Status>Enabled</Status>{EMPTY_FILTER}{EXPIRE_AFTER_ONE_DAY}</Rule>"
        );
        let too_many_rules: String = (0..1001)
            .map(|id| legacy_rule(&id.to_string(), &format!("{id:04}")))
            .collect();
        let malformed_xml_code = "MalformedXML";
        let invalid_request_code = "InvalidRequest";
        let invalid_argument_code = "InvalidArgument";
        for (rules_xml, expected_code, expected_message_part) in [
            (too_many_rules, malformed_xml_code, "1000 rules"),
            (
                rule_xml_with_action("").replace("<ID>a", &format!("<ID>{}", "x".repeat(256))),
                invalid_argument_code,
                "ID length should not exceed",
            ),
            (
                v2_rule.repeat(2),
                invalid_argument_code,
                "Rule ID must be unique",
            ),
            (
                rule_xml(&format!("{EMPTY_FILTER}{EXPIRE_AFTER_ONE_DAY}"))
                    .replace("Enabled", "enabled"),
                malformed_xml_code,
                "Enabled or Disabled",
            ),
            (
                rule_xml(EXPIRE_AFTER_ONE_DAY),
                malformed_xml_code,
                "must have a Filter",
            ),
            (
                rule_xml(&format!("<Prefix/>{EMPTY_FILTER}{EXPIRE_AFTER_ONE_DAY}")),
                malformed_xml_code,
                "must have a Filter",
            ),
            (
                rule_xml_with_filter(&format!("<Prefix/>{tag_xml}")),
                malformed_xml_code,
                "combine several with And",
            ),
            (
                rule_xml_with_filter(&format!("<And>{tag_xml}</And>")),
                malformed_xml_code,
                "two conditions",
            ),
            (
                rule_xml_with_filter(&format!("{tag_xml}<And>{tag_xml}{size_filter}</And>")),
                malformed_xml_code,
                "combine several with And",
            ),
            (
                rule_xml_with_filter(&format!("<And>{tag_xml}{tag_xml}</And>")),
                invalid_request_code,
                "Duplicate Tag Keys",
            ),
            (
                rule_xml_with_filter(&format!("<Prefix>{}</Prefix>", "x".repeat(1025))),
                invalid_request_code,
                "size of a prefix is 1024",
            ),
            (
                rule_xml_with_filter("<ObjectSizeLessThan>0</ObjectSizeLessThan>"),
                invalid_request_code,
                "between 1 and 1099511627776000",
            ),
            (
                rule_xml_with_filter("<ObjectSizeGreaterThan>-1</ObjectSizeGreaterThan>"),
                invalid_request_code,
                "between 0 and",
            ),
            (
                rule_xml_with_filter(&format!(
                    "<And>{size_filter}<ObjectSizeLessThan>5</ObjectSizeLessThan></And>"
                )),
                invalid_request_code,
                "has to be a value greater than",
            ),
            (
                rule_xml_with_action(""),
                invalid_request_code,
                "At least one action",
            ),
            (
                rule_xml_with_action("<Expiration/>"),
                malformed_xml_code,
                "one of Days",
            ),
            (
                rule_xml_with_action(
                    &EXPIRE_AFTER_ONE_DAY
                        .replace("</Days>", "</Days><Date>2030-01-02T00:00:00Z</Date>"),
                ),
                malformed_xml_code,
                "one of Days",
            ),
            (
                rule_xml_with_action(
                    &delete_marker_action
                        .replace("</Exp", "<Days>1</Days></Exp")
                        .replacen("<Days>1</Days>", "", 1),
                ),
                malformed_xml_code,
                "one of Days",
            ),
            (
                rule_xml_with_action(&EXPIRE_AFTER_ONE_DAY.replace('1', "0")),
                invalid_argument_code,
                "'Days' for Expiration action must be a positive integer",
            ),
            (
                rule_xml_with_action("<Expiration><Date>2030-01-02T00:00:01Z</Date></Expiration>"),
                invalid_argument_code,
                "'Date' must be at midnight GMT",
            ),
            (
                rule_xml(&format!("<Filter>{tag_xml}</Filter>{delete_marker_action}")),
                invalid_request_code,
                "ExpiredObjectDeleteMarker cannot be specified with Tags.",
            ),
            (
                rule_xml(&format!(
                    "<Filter>{size_filter}</Filter>{delete_marker_action}"
                )),
                invalid_request_code,
                "with Object Size.",
            ),
            (
                rule_xml(&format!("<Filter>{tag_xml}</Filter>{abort_action}")),
                invalid_request_code,
                "AbortIncompleteMultipartUpload cannot be specified with Tags.",
            ),
            (
                rule_xml_with_action(&abort_action.replace('1', "0")),
                invalid_argument_code,
                "'DaysAfterInitiation' for AbortIncomplete",
            ),
            (
                rule_xml_with_action(
                    "<NoncurrentVersionExpiration><NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration>",
                ),
                malformed_xml_code,
                "NoncurrentDays",
            ),
            (
                rule_xml_with_action(
                    "<NoncurrentVersionExpiration><NoncurrentDays>0</NoncurrentDays></NoncurrentVersionExpiration>",
                ),
                invalid_argument_code,
                "'NoncurrentDays' for NoncurrentVersionExpiration action must be a positive \
                 integer",
            ),
            (
                rule_xml_with_action(
                    "<Transition><Days>30</Days><StorageClass>GLACIER</StorageClass></Transition>",
                ),
                "InvalidStorageClass",
                "transition to GLACIER",
            ),
            (
                format!("{}{v2_rule}", legacy_rule("a", "")),
                invalid_request_code,
                "Filter element can only be used in Lifecycle V2.",
            ),
            (
                format!("{v2_rule}{}", legacy_rule("a", "")),
                invalid_request_code,
                "Base level prefix cannot be used",
            ),
            (
                format!("{}{}", legacy_rule("a", "a/b"), legacy_rule("b", "a/")),
                invalid_request_code,
                "overlapping prefixes 'a/' and 'a/b'",
            ),
        ] {
            let error =
                parse_rules(configuration_from_xml(&rules_xml)).expect_err(expected_message_part);
            assert_eq!(error.code(), expected_code, "{rules_xml}");
            assert!(
                error.message().contains(expected_message_part),
                "{expected_message_part}: {}",
                error.message()
            );
        }
    }
}
