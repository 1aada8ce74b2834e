//! A JSON parser for policies. It preserves field order, rejects duplicate fields and limits
//! nesting.

use super::error::ParseError;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// Maximum nesting depth. A valid policy needs six levels: policy, statement list, statement,
/// conditions, operator and value list.
const DEPTH_MAX: u8 = 8;

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Json {
    String(String),
    /// The number in textual form.
    Number(String),
    Bool(bool),
    Null,
    List(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    pub(super) fn parse(text: &str) -> Result<Self, ParseError> {
        let syntax_error =
            |error: serde_json::Error| ParseError::new(format!("Syntax errors in policy. {error}"));
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let value = DepthLimitedVisitor(DEPTH_MAX)
            .deserialize(&mut deserializer)
            .map_err(syntax_error)?;
        deserializer.end().map_err(syntax_error)?;
        Ok(value)
    }

    /// Returns the strings in a list of strings. A single string counts as a list of one. Returns
    /// `None` for any other value.
    pub(super) fn as_strings(&self) -> Option<Vec<&str>> {
        match self {
            Self::String(text) => Some(vec![text]),
            Self::List(list) => list.iter().map(Self::as_str).collect(),
            _ => None,
        }
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }
}

/// Deserializes a `Json` value. The field is the remaining nesting depth.
struct DepthLimitedVisitor(u8);

impl<'de> DeserializeSeed<'de> for DepthLimitedVisitor {
    type Value = Json;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Json, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl DepthLimitedVisitor {
    fn remaining_child_depth<E: Error>(&self) -> Result<u8, E> {
        self.0
            .checked_sub(1)
            .ok_or_else(|| E::custom("nesting is too deep"))
    }
}

impl<'de> Visitor<'de> for DepthLimitedVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Number(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Number(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(Json::Number(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Json, E> {
        Ok(Json::String(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Json, E> {
        Ok(Json::String(value))
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Json, A::Error> {
        let remaining_depth = self.remaining_child_depth()?;
        let mut list = Vec::new();
        while let Some(value) = values.next_element_seed(DepthLimitedVisitor(remaining_depth))? {
            list.push(value);
        }
        Ok(Json::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Json, A::Error> {
        let remaining_depth = self.remaining_child_depth()?;
        let mut fields: Vec<(String, Json)> = Vec::new();
        while let Some(name) = entries.next_key::<String>()? {
            if fields
                .iter()
                .any(|(existing_name, _)| *existing_name == name)
            {
                return Err(A::Error::custom(format_args!("duplicate field {name:?}")));
            }
            fields.push((
                name,
                entries.next_value_seed(DepthLimitedVisitor(remaining_depth))?,
            ));
        }
        Ok(Json::Object(fields))
    }
}
