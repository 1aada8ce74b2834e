//! Conditions: operators and how they hold of a request.

use super::arn::Arn;
use super::error::Fault;
use super::json::Json;
use super::pattern::{Pattern, Syntax};
use super::values::{Network, boolean, date, number};
use crate::condition_keys::normalize;
use crate::request::{Request, Values};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::cmp::Ordering;

/// The condition key with the source of a copy: `bucket/key`. Policies may write it with a slash in front, as some clients send it.
pub const COPY_SOURCE: &str = "s3:x-amz-copy-source";

/// One operator on one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Condition {
    /// In lower case.
    pub(super) key: Box<str>,
    of: Of,
    may_be_missing: bool,
    is_negated: bool,
    pub(super) test: Test,
}

/// Which of the request's values it has to hold of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Of {
    /// The one that there is.
    One,
    All,
    Any,
}

/// What a value is compared with: one of these is enough.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Test {
    Text(Box<[Pattern]>),
    TextAnyCase(Box<[Pattern]>),
    Arn(Box<[Arn]>),
    Number(Order, Box<[i128]>),
    Date(Order, Box<[i128]>),
    Bool(Box<[bool]>),
    Binary(Box<[Box<[u8]>]>),
    Ip(Box<[Network]>),
    /// Whether the key is missing.
    Null(Box<[bool]>),
}

/// How the request's value is to stand to the policy's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Order {
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Order {
    fn holds(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order.is_eq(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
        }
    }
}

impl Condition {
    /// All conditions of one operator.
    pub(super) fn read_all(operator: &str, keys: &Json, has_variables: bool) -> Result<Vec<Self>, Fault> {
        let Json::Object(keys) = keys else {
            return Err(Fault::new("Syntax errors in policy. An operator takes keys with their values"));
        };
        let read = |(key, values): &(String, Json)| {
            Self::read(operator, key, values, has_variables).map_err(|error| error.at(key))
        };
        keys.iter().map(read).collect()
    }

    fn read(operator: &str, key: &str, values: &Json, has_variables: bool) -> Result<Self, Fault> {
        if !key.contains(':') || key.contains('*') {
            let text = "Actions/Conditions must be prefaced by a vendor, e.g., iam, sdb, ec2, etc.";
            return Err(Fault::new(text));
        }
        let (of, name) = match operator.split_once(':') {
            Some(("ForAllValues", name)) => (Of::All, name),
            Some(("ForAnyValue", name)) => (Of::Any, name),
            _ => (Of::One, operator),
        };
        let (may_be_missing, name) = name.strip_suffix("IfExists").map_or((false, name), |name| (true, name));
        let (is_negated, positive) = positive(name);
        let mut values = scalars(values)?;
        if key.eq_ignore_ascii_case(COPY_SOURCE) {
            values.iter_mut().for_each(|value| *value = value.strip_prefix('/').unwrap_or(value));
        }
        let test = Test::read(positive, &values, has_variables)?;
        let test = test.filter(|test| !matches!(test, Test::Null(_)) || of == Of::One && !may_be_missing);
        let test = test.ok_or_else(|| Fault::new(format!("Invalid Condition type : {operator}")))?;
        Ok(Self { key: normalize(key), of, may_be_missing, is_negated, test })
    }

    /// Whether it holds. Of values that are not what the operator compares it is not known, and then an `Allow` does not count, and a
    /// `Deny` does.
    pub(super) fn holds(&self, request: &Request<'_>, allows: bool) -> bool {
        let values = request.values(&self.key).filter(|values| values.iter().next().is_some());
        if let Test::Null(wanted) = &self.test {
            return wanted.contains(&values.is_none());
        }
        // A set of nothing but an empty text is empty.
        let values =
            values.filter(|values| self.of == Of::One || values.iter().any(|value| !value.is_empty()));
        let Some(values) = values else { return self.holds_without_key() };
        self.holds_of(values, request).unwrap_or(!allows)
    }

    /// Whether it holds for a request that lacks its key.
    pub(super) fn holds_without_key(&self) -> bool {
        match (&self.test, self.of) {
            (Test::Null(wanted), _) => wanted.contains(&true),
            (_, Of::All) => true,
            (_, Of::Any) => self.may_be_missing,
            (_, Of::One) => self.may_be_missing || self.is_negated,
        }
    }

    fn holds_of(&self, values: Values<'_>, request: &Request<'_>) -> Option<bool> {
        let holds = |value| self.test.matches(value, request).map(|matches| matches != self.is_negated);
        match self.of {
            Of::One => holds(values.single()?),
            Of::All => values.iter().map(holds).try_fold(true, |all, holds| Some(all & holds?)),
            Of::Any => values.iter().map(holds).try_fold(false, |any, holds| Some(any | holds?)),
        }
    }

    /// Whether it takes nothing but some of the policy's own values.
    pub(super) fn is_positive(&self) -> bool {
        !self.is_negated && !self.may_be_missing && self.of != Of::All
    }
}

/// The operator that this one is the opposite of, if it is one.
fn positive(name: &str) -> (bool, &str) {
    match name {
        "StringNotEquals" => (true, "StringEquals"),
        "StringNotEqualsIgnoreCase" => (true, "StringEqualsIgnoreCase"),
        "StringNotLike" => (true, "StringLike"),
        "NumericNotEquals" => (true, "NumericEquals"),
        "DateNotEquals" => (true, "DateEquals"),
        "NotIpAddress" => (true, "IpAddress"),
        "ArnNotEquals" | "ArnNotLike" => (true, "ArnLike"),
        name => (false, name),
    }
}

/// Values as texts: numbers and booleans may be written without quotation marks.
fn scalars(values: &Json) -> Result<Vec<&str>, Fault> {
    fn scalar(value: &Json) -> Result<&str, Fault> {
        match value {
            Json::Text(text) | Json::Number(text) => Ok(text),
            Json::Bool(true) => Ok("true"),
            Json::Bool(false) => Ok("false"),
            _ => Err(Fault::new("Syntax errors in policy. A key takes texts, numbers or booleans")),
        }
    }
    match values {
        Json::List(values) if values.is_empty() => {
            Err(Fault::new("Syntax errors in policy. A key without a value"))
        }
        Json::List(values) => values.iter().map(scalar).collect(),
        value => Ok(vec![scalar(value)?]),
    }
}

impl Test {
    /// `None`: no such operator.
    fn read(operator: &str, values: &[&str], has_variables: bool) -> Result<Option<Self>, Fault> {
        let patterns = |has_wildcards| {
            let read = |text: &&str| Pattern::read(text, Syntax { has_wildcards, has_variables });
            values.iter().map(read).collect::<Result<Box<[_]>, _>>()
        };
        let order = |name: &str| {
            Some(match name {
                "Equals" => Order::Equal,
                "LessThan" => Order::Less,
                "LessThanEquals" => Order::LessOrEqual,
                "GreaterThan" => Order::Greater,
                "GreaterThanEquals" => Order::GreaterOrEqual,
                _ => return None,
            })
        };
        if let Some(order) = operator.strip_prefix("Numeric").and_then(order) {
            return Ok(Some(Self::Number(order, each(values, "a number", number)?)));
        }
        if let Some(order) = operator.strip_prefix("Date").and_then(order) {
            return Ok(Some(Self::Date(order, each(values, "a date", date)?)));
        }
        let binary = |text: &str| STANDARD.decode(text).ok().map(Into::into);
        Ok(Some(match operator {
            "StringEquals" => Self::Text(patterns(false)?),
            "StringEqualsIgnoreCase" => Self::TextAnyCase(patterns(false)?),
            "StringLike" => Self::Text(patterns(true)?),
            "ArnEquals" | "ArnLike" => {
                let arn = |text: &str| Arn::read(text, has_variables).ok();
                Self::Arn(each(values, "an ARN", arn)?)
            }
            "Bool" => Self::Bool(each(values, "a boolean", boolean)?),
            "BinaryEquals" => Self::Binary(each(values, "base64", binary)?),
            "IpAddress" => Self::Ip(each(values, "an IP address or CIDR range", Network::read)?),
            "Null" => Self::Null(each(values, "a boolean", boolean)?),
            _ => return Ok(None),
        }))
    }

    /// `None`: the value is not what the operator compares.
    fn matches(&self, value: &str, request: &Request<'_>) -> Option<bool> {
        Some(match self {
            Self::Text(patterns) => patterns.iter().any(|pattern| pattern.matches(value, request)),
            Self::TextAnyCase(patterns) => {
                patterns.iter().any(|pattern| pattern.matches_any_case(value, request))
            }
            Self::Arn(arns) => arns.iter().any(|arn| arn.matches(value, request)),
            Self::Number(order, numbers) => {
                let value = number(value)?;
                numbers.iter().any(|number| order.holds(value.cmp(number)))
            }
            Self::Date(order, dates) => {
                let value = date(value)?;
                dates.iter().any(|date| order.holds(value.cmp(date)))
            }
            Self::Bool(booleans) => booleans.contains(&boolean(value)?),
            Self::Binary(binaries) => binaries.iter().any(|binary| **binary == *value.as_bytes()),
            Self::Ip(networks) => {
                let address = value.parse().ok()?;
                networks.iter().any(|network| network.has(address))
            }
            Self::Null(_) => return None,
        })
    }
}

fn each<T>(values: &[&str], what: &str, read: impl Fn(&str) -> Option<T>) -> Result<Box<[T]>, Fault> {
    let read = |text: &&str| {
        read(text)
            .ok_or_else(|| Fault::new(format!("Invalid value in policy condition: {text:?} is not {what}")))
    };
    values.iter().map(read).collect()
}
