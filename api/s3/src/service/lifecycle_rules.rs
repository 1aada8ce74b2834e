//! Lifecycle rules as S3 writes them, and its checks of them. What its documentation leaves open is as the service itself answers.

use super::translate::timestamp;
use crate::errors::{self, Refusal};
use s3s::S3ErrorCode;
use s3s::dto::{
    AbortIncompleteMultipartUpload, BucketLifecycleConfiguration, ExpirationStatus, LifecycleExpiration,
    LifecycleRule, LifecycleRuleAndOperator, LifecycleRuleFilter, NoncurrentVersionExpiration, Tag,
    Timestamp,
};
use std::collections::BTreeSet;
use tenfour_ops::lifecycle::{Expiration, Filter, Form, Lifecycle, Noncurrent, Rule};
use tenfour_types::limits::KEY_BYTES_MAX;
use time::OffsetDateTime;

/// Most rules of a bucket.
const RULES_MAX: usize = 1000;
/// Longest id of a rule, characters.
const ID_MAX: usize = 255;
/// Largest size that a filter can name, bytes.
const SIZE_MAX: u64 = 1_099_511_627_776_000;
const DAY_SECONDS: i64 = 86_400;

/// Whether a rule has an action.
type HasAction = fn(&Rule) -> bool;

fn malformed(what: &str) -> Refusal {
    let text = format!(
        "The XML you provided was not well-formed or did not validate against our published schema: {what}."
    );
    errors::refusal(S3ErrorCode::MalformedXML, text)
}

fn invalid(text: impl Into<std::borrow::Cow<'static, str>>) -> Refusal {
    errors::refusal(S3ErrorCode::InvalidRequest, text)
}

fn argument(text: impl Into<std::borrow::Cow<'static, str>>) -> Refusal {
    errors::refusal(S3ErrorCode::InvalidArgument, text)
}

/// The rules that a client gives, if they can be so.
pub(super) fn read(given: BucketLifecycleConfiguration) -> Result<Vec<Rule>, Refusal> {
    if given.rules.is_empty() || given.rules.len() > RULES_MAX {
        return Err(malformed(&format!("a configuration has 1 to {RULES_MAX} rules")));
    }
    let rules = given.rules.into_iter().map(rule).collect::<Result<Vec<_>, _>>()?;
    let mut ids = BTreeSet::new();
    if !rules.iter().all(|rule| ids.insert(rule.id.as_str())) {
        return Err(argument("Rule ID must be unique. Found same ID for more than one rule"));
    }
    check_forms(&rules)?;
    Ok(rules)
}

fn rule(given: LifecycleRule) -> Result<Rule, Refusal> {
    let id =
        given.id.filter(|id| !id.is_empty()).unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    if id.chars().count() > ID_MAX {
        return Err(argument(format!("ID length should not exceed allowed limit of {ID_MAX}")));
    }
    let is_enabled = match given.status.as_str() {
        ExpirationStatus::ENABLED => true,
        ExpirationStatus::DISABLED => false,
        _ => return Err(malformed("the Status of a rule is Enabled or Disabled")),
    };
    let filter = match (given.prefix, given.filter) {
        (Some(prefix), None) => Filter { form: Form::Rule, prefix: Some(prefix), ..Filter::default() },
        (None, Some(given)) => filter(given)?,
        _ => return Err(malformed("a rule has a Filter, which may be empty")),
    };
    check_filter(&filter)?;
    let of_current = given.transitions.into_iter().flatten().map(|given| given.storage_class);
    let of_others =
        given.noncurrent_version_transitions.into_iter().flatten().map(|given| given.storage_class);
    if let Some(class) = of_current.chain(of_others).next() {
        let class = class.as_ref().map_or("another class", |class| class.as_str());
        let text = format!(
            "All objects are in one class of storage here, so that none can be moved to {class}: leave transitions out of the rules."
        );
        return Err(errors::refusal(S3ErrorCode::InvalidStorageClass, text));
    }
    let rule = Rule {
        id,
        is_enabled,
        expiration: given.expiration.map(|given| expiration(&given, &filter)).transpose()?,
        noncurrent: given
            .noncurrent_version_expiration
            .map(|given| noncurrent(&given, &filter))
            .transpose()?,
        abort_days: given
            .abort_incomplete_multipart_upload
            .map(|given| abort_days(&given, &filter))
            .transpose()?,
        filter,
    };
    if !rule.is_of_versions() && !rule.is_of_uploads() {
        return Err(invalid("At least one action needs to be specified in a rule"));
    }
    Ok(rule)
}

fn filter(given: LifecycleRuleFilter) -> Result<Filter, Refusal> {
    let LifecycleRuleFilter { and, prefix, tag, object_size_greater_than, object_size_less_than } = given;
    let filter = Filter {
        form: Form::Single,
        prefix,
        tags: tags(tag)?,
        larger_than: size(object_size_greater_than, "ObjectSizeGreaterThan", 0)?,
        smaller_than: size(object_size_less_than, "ObjectSizeLessThan", 1)?,
    };
    match and {
        None if conditions(&filter) <= 1 => Ok(filter),
        Some(given) if conditions(&filter) == 0 => {
            let LifecycleRuleAndOperator {
                prefix,
                tags: all,
                object_size_greater_than,
                object_size_less_than,
            } = given;
            let filter = Filter {
                form: Form::And,
                prefix,
                tags: tags(all.into_iter().flatten())?,
                larger_than: size(object_size_greater_than, "ObjectSizeGreaterThan", 0)?,
                smaller_than: size(object_size_less_than, "ObjectSizeLessThan", 1)?,
            };
            if conditions(&filter) >= 2 {
                Ok(filter)
            } else {
                Err(malformed("an And has two conditions or more"))
            }
        }
        _ => Err(malformed("a Filter has one condition: put several into an And")),
    }
}

fn conditions(filter: &Filter) -> usize {
    let Filter { prefix, tags, larger_than, smaller_than, .. } = filter;
    usize::from(prefix.is_some())
        + tags.len()
        + usize::from(larger_than.is_some())
        + usize::from(smaller_than.is_some())
}

fn tags(given: impl IntoIterator<Item = Tag>) -> Result<Vec<(String, String)>, Refusal> {
    let tag = |tag: Tag| {
        let key = tag.key.filter(|key| !key.is_empty()).ok_or_else(|| malformed("a Tag has a Key"))?;
        Ok((key, tag.value.unwrap_or_default()))
    };
    given.into_iter().map(tag).collect()
}

fn size(given: Option<i64>, name: &str, least: u64) -> Result<Option<u64>, Refusal> {
    let Some(given) = given else { return Ok(None) };
    let size = u64::try_from(given).ok().filter(|size| (least..=SIZE_MAX).contains(size));
    match size {
        Some(size) => Ok(Some(size)),
        None => Err(invalid(format!("'{name}' should be between {least} and {SIZE_MAX}."))),
    }
}

fn check_filter(filter: &Filter) -> Result<(), Refusal> {
    if filter.prefix.as_ref().is_some_and(|prefix| prefix.len() > KEY_BYTES_MAX) {
        return Err(invalid(format!("The maximum size of a prefix is {KEY_BYTES_MAX}.")));
    }
    let mut names = BTreeSet::new();
    if !filter.tags.iter().all(|(name, _)| names.insert(name)) {
        return Err(invalid("Duplicate Tag Keys are not allowed."));
    }
    match (filter.larger_than, filter.smaller_than) {
        (Some(larger), Some(smaller)) if smaller <= larger => {
            Err(invalid("'ObjectSizeLessThan' has to be a value greater than 'ObjectSizeGreaterThan'."))
        }
        _ => Ok(()),
    }
}

/// Refuses a filter by tags or sizes for what has neither.
fn only_by_prefix(filter: &Filter, action: &str) -> Result<(), Refusal> {
    if !filter.tags.is_empty() {
        return Err(invalid(format!("{action} cannot be specified with Tags.")));
    }
    if filter.larger_than.is_some() || filter.smaller_than.is_some() {
        return Err(invalid(format!("{action} cannot be specified with Object Size.")));
    }
    Ok(())
}

fn positive(given: i32, name: &str, action: &str) -> Result<u32, Refusal> {
    let number = u32::try_from(given).ok().filter(|number| *number > 0);
    number.ok_or_else(|| argument(format!("'{name}' for {action} action must be a positive integer")))
}

fn expiration(given: &LifecycleExpiration, filter: &Filter) -> Result<Expiration, Refusal> {
    let LifecycleExpiration { date, days, expired_object_delete_marker: marker } = given;
    if usize::from(date.is_some()) + usize::from(days.is_some()) + usize::from(marker.is_some()) != 1 {
        return Err(malformed("an Expiration has one of Days, Date and ExpiredObjectDeleteMarker"));
    }
    if marker.is_some() {
        only_by_prefix(filter, "ExpiredObjectDeleteMarker")?;
    }
    let days = days.map(|days| positive(days, "Days", "Expiration")).transpose()?;
    Ok(Expiration { days, date_ms: date.clone().map(midnight).transpose()?, marker: *marker })
}

fn midnight(date: Timestamp) -> Result<u64, Refusal> {
    let date = OffsetDateTime::from(date);
    let seconds = date.unix_timestamp();
    let is_midnight = seconds.rem_euclid(DAY_SECONDS) == 0 && date.nanosecond() == 0;
    let seconds = u64::try_from(seconds).ok().filter(|_| is_midnight);
    Ok(seconds.ok_or_else(|| argument("'Date' must be at midnight GMT"))? * 1000)
}

fn noncurrent(given: &NoncurrentVersionExpiration, filter: &Filter) -> Result<Noncurrent, Refusal> {
    const ACTION: &str = "NoncurrentVersionExpiration";
    let days =
        given.noncurrent_days.ok_or_else(|| malformed("a NoncurrentVersionExpiration has NoncurrentDays"))?;
    if given.newer_noncurrent_versions.is_some() && filter.form == Form::Rule {
        return Err(invalid("NewerNoncurrentVersions element can only be used in Lifecycle V2."));
    }
    let newer = given.newer_noncurrent_versions;
    Ok(Noncurrent {
        days: positive(days, "NoncurrentDays", ACTION)?,
        newer: newer.map(|newer| positive(newer, "NewerNoncurrentVersions", ACTION)).transpose()?,
    })
}

fn abort_days(given: &AbortIncompleteMultipartUpload, filter: &Filter) -> Result<u32, Refusal> {
    const ACTION: &str = "AbortIncompleteMultipartUpload";
    only_by_prefix(filter, ACTION)?;
    let days = given.days_after_initiation;
    let days = days.ok_or_else(|| malformed("an AbortIncompleteMultipartUpload has DaysAfterInitiation"))?;
    positive(days, "DaysAfterInitiation", ACTION)
}

/// Rules of the older form stand alone, and no two of them do the same to one object.
fn check_forms(rules: &[Rule]) -> Result<(), Refusal> {
    let is_old = |rule: &Rule| rule.filter.form == Form::Rule;
    let first_is_old = rules.first().is_some_and(is_old);
    if rules.iter().any(|rule| is_old(rule) != first_is_old) {
        return Err(invalid(if first_is_old {
            "Filter element can only be used in Lifecycle V2."
        } else {
            "Base level prefix cannot be used in Lifecycle V2, prefixes are only supported in the Filter."
        }));
    }
    if !first_is_old {
        return Ok(());
    }
    let actions: [(&str, HasAction); 3] = [
        ("Expiration", |rule| rule.expiration.is_some()),
        ("NoncurrentVersionExpiration", |rule| rule.noncurrent.is_some()),
        ("AbortIncompleteMultipartUpload", |rule| rule.abort_days.is_some()),
    ];
    for (action, has) in actions {
        let rules = rules.iter().filter(|rule| rule.is_enabled && has(rule));
        let mut prefixes: Vec<&str> = rules.filter_map(|rule| rule.filter.prefix.as_deref()).collect();
        prefixes.sort_unstable();
        // What begins with another one stands right behind it, or behind more of the kind.
        if let Some([one, other]) = prefixes.array_windows().find(|[one, other]| other.starts_with(one)) {
            let text =
                format!("Found overlapping prefixes '{one}' and '{other}' for same action type '{action}'");
            return Err(invalid(text));
        }
    }
    Ok(())
}

/// The rules as they were given.
pub(super) fn write(lifecycle: &Lifecycle) -> Vec<LifecycleRule> {
    lifecycle.rules.iter().map(written).collect()
}

fn written(rule: &Rule) -> LifecycleRule {
    let status = if rule.is_enabled { ExpirationStatus::ENABLED } else { ExpirationStatus::DISABLED };
    let number = |number: u32| i32::try_from(number).unwrap_or(i32::MAX);
    let bytes = |bytes: Option<u64>| bytes.and_then(|bytes| i64::try_from(bytes).ok());
    let Filter { form, prefix, tags, larger_than, smaller_than } = &rule.filter;
    let prefix = prefix.clone();
    let mut tags = tags.iter().map(|(key, value)| Tag { key: Some(key.clone()), value: Some(value.clone()) });
    let (object_size_greater_than, object_size_less_than) = (bytes(*larger_than), bytes(*smaller_than));
    let (prefix, filter) = match form {
        Form::Rule => (prefix, None),
        Form::Single => {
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
        Form::And => {
            let tags = Some(tags.collect::<Vec<_>>()).filter(|tags| !tags.is_empty());
            let and =
                LifecycleRuleAndOperator { prefix, tags, object_size_greater_than, object_size_less_than };
            (None, Some(LifecycleRuleFilter { and: Some(and), ..LifecycleRuleFilter::default() }))
        }
    };
    LifecycleRule {
        id: Some(rule.id.clone()),
        status: ExpirationStatus::from_static(status),
        prefix,
        filter,
        expiration: rule.expiration.as_ref().map(|expiration| LifecycleExpiration {
            date: expiration.date_ms.map(timestamp),
            days: expiration.days.map(number),
            expired_object_delete_marker: expiration.marker,
        }),
        noncurrent_version_expiration: rule.noncurrent.as_ref().map(|noncurrent| {
            NoncurrentVersionExpiration {
                newer_noncurrent_versions: noncurrent.newer.map(number),
                noncurrent_days: Some(number(noncurrent.days)),
            }
        }),
        abort_incomplete_multipart_upload: rule
            .abort_days
            .map(|days| AbortIncompleteMultipartUpload { days_after_initiation: Some(number(days)) }),
        noncurrent_version_transitions: None,
        transitions: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3s::xml::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    fn given(rules: &str) -> BucketLifecycleConfiguration {
        let text = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
        BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(text.as_bytes()))
            .expect("a configuration")
    }

    /// With an id and a status.
    fn rule(rest: &str) -> String {
        format!("<Rule><ID>a</ID><Status>Enabled</Status>{rest}</Rule>")
    }

    const DAYS: &str = "<Expiration><Days>1</Days></Expiration>";
    const ALL: &str = "<Filter/>";

    #[test]
    fn rules_are_told_back_as_they_were_given() {
        for rest in [
            format!("<Prefix>logs/</Prefix>{DAYS}"),
            format!("{ALL}{DAYS}"),
            format!("<Filter><Prefix/></Filter>{DAYS}"),
            format!("<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>{DAYS}"),
            format!("<Filter><ObjectSizeLessThan>1</ObjectSizeLessThan></Filter>{DAYS}"),
            format!(
                "<Filter><And><Prefix/><Tag><Key>k</Key><Value/></Tag><ObjectSizeGreaterThan>0</ObjectSizeGreaterThan></And></Filter>{DAYS}"
            ),
            format!("{ALL}<Expiration><Date>2030-01-02T00:00:00.000Z</Date></Expiration>"),
            format!(
                "{ALL}<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
            ),
            format!(
                "{ALL}<NoncurrentVersionExpiration><NewerNoncurrentVersions>500</NewerNoncurrentVersions><NoncurrentDays>2</NoncurrentDays></NoncurrentVersionExpiration><AbortIncompleteMultipartUpload><DaysAfterInitiation>7</DaysAfterInitiation></AbortIncompleteMultipartUpload>"
            ),
        ] {
            let given = given(&rule(&rest));
            let rules = read(given.clone()).unwrap_or_else(|refusal| panic!("{rest}: {}", refusal.message()));
            let rules = write(&Lifecycle { rules, transition_minimum: None });
            let text = |configuration: BucketLifecycleConfiguration| {
                let mut bytes = Vec::new();
                configuration.serialize(&mut Serializer::new(&mut bytes)).expect("XML");
                String::from_utf8(bytes).expect("text")
            };
            assert_eq!(text(BucketLifecycleConfiguration { rules }), text(given));
        }
    }

    #[test]
    fn what_s3_refuses_is_refused_with_its_code_and_text() {
        let filter = |inner: &str| rule(&format!("<Filter>{inner}</Filter>{DAYS}"));
        let action = |inner: &str| rule(&format!("{ALL}{inner}"));
        let tag = "<Tag><Key>k</Key><Value>v</Value></Tag>";
        let larger = "<ObjectSizeGreaterThan>5</ObjectSizeGreaterThan>";
        let abort = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
        let marker = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
        let old = |id: &str, prefix: &str| {
            format!("<Rule><ID>{id}</ID><Status>Enabled</Status><Prefix>{prefix}</Prefix>{DAYS}</Rule>")
        };
        let new = format!("<Rule><ID>new</ID><Status>Enabled</Status>{ALL}{DAYS}</Rule>");
        let many: String = (0..1001).map(|id| old(&id.to_string(), &format!("{id:04}"))).collect();
        let (malformed, invalid, argument) = ("MalformedXML", "InvalidRequest", "InvalidArgument");
        for (rules, code, text) in [
            (many, malformed, "1000 rules"),
            (
                action("").replace("<ID>a", &format!("<ID>{}", "x".repeat(256))),
                argument,
                "ID length should not exceed",
            ),
            (new.repeat(2), argument, "Rule ID must be unique"),
            (rule(&format!("{ALL}{DAYS}")).replace("Enabled", "enabled"), malformed, "Enabled or Disabled"),
            (rule(DAYS), malformed, "has a Filter"),
            (rule(&format!("<Prefix/>{ALL}{DAYS}")), malformed, "has a Filter"),
            (filter(&format!("<Prefix/>{tag}")), malformed, "into an And"),
            (filter(&format!("<And>{tag}</And>")), malformed, "two conditions"),
            (filter(&format!("{tag}<And>{tag}{larger}</And>")), malformed, "into an And"),
            (filter(&format!("<And>{tag}{tag}</And>")), invalid, "Duplicate Tag Keys"),
            (filter(&format!("<Prefix>{}</Prefix>", "x".repeat(1025))), invalid, "size of a prefix is 1024"),
            (filter("<ObjectSizeLessThan>0</ObjectSizeLessThan>"), invalid, "between 1 and 1099511627776000"),
            (filter("<ObjectSizeGreaterThan>-1</ObjectSizeGreaterThan>"), invalid, "between 0 and"),
            (
                filter(&format!("<And>{larger}<ObjectSizeLessThan>5</ObjectSizeLessThan></And>")),
                invalid,
                "has to be a value greater than",
            ),
            (action(""), invalid, "At least one action"),
            (action("<Expiration/>"), malformed, "one of Days"),
            (
                action(&DAYS.replace("</Days>", "</Days><Date>2030-01-02T00:00:00Z</Date>")),
                malformed,
                "one of Days",
            ),
            (
                action(&marker.replace("</Exp", "<Days>1</Days></Exp").replacen("<Days>1</Days>", "", 1)),
                malformed,
                "one of Days",
            ),
            (
                action(&DAYS.replace('1', "0")),
                argument,
                "'Days' for Expiration action must be a positive integer",
            ),
            (
                action("<Expiration><Date>2030-01-02T00:00:01Z</Date></Expiration>"),
                argument,
                "'Date' must be at midnight GMT",
            ),
            (
                rule(&format!("<Filter>{tag}</Filter>{marker}")),
                invalid,
                "ExpiredObjectDeleteMarker cannot be specified with Tags.",
            ),
            (rule(&format!("<Filter>{larger}</Filter>{marker}")), invalid, "with Object Size."),
            (
                rule(&format!("<Filter>{tag}</Filter>{abort}")),
                invalid,
                "AbortIncompleteMultipartUpload cannot be specified with Tags.",
            ),
            (action(&abort.replace('1', "0")), argument, "'DaysAfterInitiation' for AbortIncomplete"),
            (
                action(
                    "<NoncurrentVersionExpiration><NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration>",
                ),
                malformed,
                "NoncurrentDays",
            ),
            (
                action(
                    "<NoncurrentVersionExpiration><NoncurrentDays>0</NoncurrentDays></NoncurrentVersionExpiration>",
                ),
                argument,
                "'NoncurrentDays' for NoncurrentVersionExpiration action must be a positive integer",
            ),
            (
                action("<Transition><Days>30</Days><StorageClass>GLACIER</StorageClass></Transition>"),
                "InvalidStorageClass",
                "moved to GLACIER",
            ),
            (format!("{}{new}", old("a", "")), invalid, "Filter element can only be used in Lifecycle V2."),
            (format!("{new}{}", old("a", "")), invalid, "Base level prefix cannot be used"),
            (
                format!("{}{}", old("a", "a/b"), old("b", "a/")),
                invalid,
                "overlapping prefixes 'a/' and 'a/b'",
            ),
        ] {
            let refusal = read(given(&rules)).expect_err(text);
            assert_eq!(refusal.code(), code, "{rules}");
            assert!(refusal.message().contains(text), "{text}: {}", refusal.message());
        }
    }
}
