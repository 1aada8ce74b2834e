//! String patterns with wildcards and policy variables.
//!
//! Matching does not allocate and backtracks only to the last `*`, so it takes at most O(text
//! length × pattern length) time.

use super::error::ParseError;
use crate::condition_keys::normalize_key;
use crate::request::Request;
use crate::{ConditionContext, Principal};

/// Maximum number of wildcards and variables in one pattern. Bounds the cost of matching.
const WILDCARDS_AND_VARIABLES_MAX: usize = 128;

/// The special syntax that is enabled in a pattern.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PatternSyntax {
    /// Whether `*` and `?` are wildcards.
    pub(super) supports_wildcards: bool,
    /// Whether policy variables such as `${aws:username}` are substituted.
    pub(super) supports_variables: bool,
}

/// A parsed string pattern.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Pattern {
    /// The pattern `*`, which matches every string.
    AnyString,
    /// No wildcards or variables.
    Exact(Box<str>),
    /// A literal prefix followed by a single `*`.
    Prefix(Box<str>),
    Tokens(Box<[Token]>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Token {
    Literal(Box<str>),
    /// `*`: zero or more characters.
    AnyString,
    /// `?`: one character.
    AnyChar,
    /// A policy variable: a lower-case condition key and an optional default value. The variable
    /// stands for the request's value for that key. If the request has no value or several, the
    /// default is used.
    Variable(Box<str>, Option<Box<str>>),
}

impl Pattern {
    pub(super) fn parse(text: &str, syntax: PatternSyntax) -> Result<Self, ParseError> {
        let parsed_tokens = tokenize(text, syntax)?;
        Ok(match &*parsed_tokens {
            [] => Self::Exact("".into()),
            [Token::AnyString] => Self::AnyString,
            [Token::Literal(text)] => Self::Exact(text.clone()),
            [Token::Literal(text), Token::AnyString] => Self::Prefix(text.clone()),
            _ => Self::Tokens(parsed_tokens.into()),
        })
    }

    /// Whether the pattern has no wildcards or variables.
    pub(super) fn is_literal(&self) -> bool {
        matches!(self, Self::Exact(_))
    }

    pub(super) fn has_variable(&self) -> bool {
        let is_variable = |token: &Token| matches!(token, Token::Variable(..));
        matches!(self, Self::Tokens(tokens) if tokens.iter().any(is_variable))
    }

    /// Returns the literal prefix that every matching string starts with.
    pub(super) fn literal_prefix(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
            Self::Tokens(tokens) => match &**tokens {
                [Token::Literal(text), ..] => text,
                _ => "",
            },
            Self::AnyString => "",
        }
    }

    /// Like [`Self::literal_prefix`], but substitutes variables. The prefix ends at the first
    /// wildcard, or at the first variable without a value.
    pub(super) fn resolved_prefix(&self, request: &Request<'_>) -> String {
        match self {
            Self::Tokens(tokens) => tokens
                .iter()
                .map_while(|token| resolve_token(token, request))
                .collect(),
            _ => self.literal_prefix().to_owned(),
        }
    }

    /// Returns the literals that every matching string contains.
    pub(super) fn literals(&self) -> impl Iterator<Item = &str> {
        let (single_literal, tokens) = match self {
            Self::AnyString => (None, &[][..]),
            Self::Exact(text) | Self::Prefix(text) => (Some(&**text), &[][..]),
            Self::Tokens(tokens) => (None, &**tokens),
        };
        single_literal
            .into_iter()
            .chain(tokens.iter().filter_map(|token| match token {
                Token::Literal(text) => Some(&**text),
                _ => None,
            }))
    }

    /// Whether `text` matches the pattern. A pattern never matches if one of its variables has
    /// neither a value nor a default.
    pub(super) fn matches(&self, text: &str, request: &Request<'_>) -> bool {
        match self {
            Self::AnyString => true,
            Self::Exact(literal) => **literal == *text,
            Self::Prefix(prefix) => text.starts_with(&**prefix),
            Self::Tokens(tokens) => match_tokens(tokens, text, request),
        }
    }

    /// Matches an action name. Action patterns are in lower case and have no variables.
    pub(super) fn matches_action(&self, action: &str) -> bool {
        let principal = Principal::anonymous();
        let context = ConditionContext::default();
        let request = Request {
            principal: &principal,
            action: "",
            resource: "",
            context: &context,
        };
        self.matches(&action.to_ascii_lowercase(), &request)
    }

    /// Like [`Self::matches`], ignoring case. Wildcards are not supported: a pattern that has one
    /// never matches.
    pub(super) fn matches_ignore_case(&self, text: &str, request: &Request<'_>) -> bool {
        let to_lowercase = |text: &str| text.to_lowercase();
        match self {
            Self::Exact(literal) => {
                literal.eq_ignore_ascii_case(text) || to_lowercase(literal) == to_lowercase(text)
            }
            Self::Tokens(tokens) => {
                let resolved_text: Option<String> = tokens
                    .iter()
                    .map(|token| resolve_token(token, request))
                    .collect();
                resolved_text
                    .is_some_and(|resolved_text| to_lowercase(&resolved_text) == to_lowercase(text))
            }
            Self::AnyString | Self::Prefix(_) => false,
        }
    }
}

fn resolve_token<'a>(token: &'a Token, request: &Request<'a>) -> Option<&'a str> {
    match token {
        Token::Literal(text) => Some(text),
        Token::Variable(key, default_value) => request
            .condition_values(key)
            .and_then(super::super::request::ConditionValues::single)
            .or(default_value.as_deref()),
        Token::AnyString | Token::AnyChar => None,
    }
}

fn tokenize(text: &str, syntax: PatternSyntax) -> Result<Vec<Token>, ParseError> {
    let mut parsed_tokens = Vec::new();
    let mut literal = String::new();
    let mut rest = text;
    let mut wildcard_and_variable_count = 0;
    while let Some(character) = rest.chars().next() {
        let after_character = &rest[character.len_utf8()..];
        let token = match character {
            '*' if syntax.supports_wildcards => Token::AnyString,
            '?' if syntax.supports_wildcards => Token::AnyChar,
            '$' if syntax.supports_variables && after_character.starts_with('{') => {
                let (variable, after_variable) = parse_variable(rest)?;
                rest = after_variable;
                match variable {
                    Token::Literal(text) => literal.push_str(&text),
                    variable => {
                        flush_literal(&mut parsed_tokens, &mut literal);
                        parsed_tokens.push(variable);
                        wildcard_and_variable_count += 1;
                    }
                }
                continue;
            }
            character => {
                literal.push(character);
                rest = after_character;
                continue;
            }
        };
        flush_literal(&mut parsed_tokens, &mut literal);
        // Collapse consecutive `*`.
        if token != Token::AnyString || parsed_tokens.last() != Some(&Token::AnyString) {
            parsed_tokens.push(token);
            wildcard_and_variable_count += 1;
        }
        rest = after_character;
    }
    flush_literal(&mut parsed_tokens, &mut literal);
    if wildcard_and_variable_count > WILDCARDS_AND_VARIABLES_MAX {
        return Err(ParseError::new(format!(
            "A policy value may contain at most {WILDCARDS_AND_VARIABLES_MAX} wildcards and variables"
        )));
    }
    Ok(parsed_tokens)
}

fn flush_literal(tokens: &mut Vec<Token>, literal: &mut String) {
    if !literal.is_empty() {
        tokens.push(Token::Literal(std::mem::take(literal).into()));
    }
}

/// Parses the `${…}` at the start of `text`. Returns its token and the remaining text. The escapes
/// `${*}`, `${?}` and `${$}` produce a literal character instead of a variable.
fn parse_variable(text: &str) -> Result<(Token, &str), ParseError> {
    let invalid_variable_error = || ParseError::new(format!("Invalid policy variable: {text:?}"));
    let body = text.strip_prefix("${").ok_or_else(invalid_variable_error)?;
    if let Some((character, rest)) = ["*}", "?}", "$}"]
        .iter()
        .find_map(|escape| body.strip_prefix(escape).map(|rest| (&escape[..1], rest)))
    {
        return Ok((Token::Literal(character.into()), rest));
    }
    let key_end = body.find(['}', ',']).ok_or_else(invalid_variable_error)?;
    let key = body[..key_end].trim();
    let is_valid_key = key.contains(':') && !key.contains(['$', '{', '*', '?', '\'']);
    let key: Box<str> = if is_valid_key {
        normalize_key(key)
    } else {
        return Err(invalid_variable_error());
    };
    let after_key = &body[key_end..];
    if let Some(rest) = after_key.strip_prefix('}') {
        return Ok((Token::Variable(key, None), rest));
    }
    let quoted_default = after_key[1..]
        .trim_start()
        .strip_prefix('\'')
        .ok_or_else(invalid_variable_error)?;
    let (default_value, rest) = quoted_default
        .split_once('\'')
        .ok_or_else(invalid_variable_error)?;
    let rest = rest
        .trim_start()
        .strip_prefix('}')
        .ok_or_else(invalid_variable_error)?;
    Ok((Token::Variable(key, Some(default_value.into())), rest))
}

fn match_tokens(tokens: &[Token], text: &str, request: &Request<'_>) -> bool {
    if let Some(Token::Literal(suffix)) = tokens.last()
        && !text.ends_with(&**suffix)
    {
        return false;
    }
    let mut tokens = tokens;
    let mut text = text;
    // Where to resume after a mismatch: the tokens that follow the most recent `*`, and the text
    // position at which they were last tried.
    let mut backtrack_point: Option<(&[Token], &str)> = None;
    loop {
        let next_state = match tokens.split_first() {
            None if text.is_empty() => return true,
            None => None,
            Some((Token::AnyString, [])) => return true,
            Some((Token::AnyString, remaining_tokens)) => {
                let Some(candidate_text) = skip_to_possible_match(remaining_tokens, text) else {
                    return false;
                };
                backtrack_point = Some((remaining_tokens, candidate_text));
                Some((remaining_tokens, candidate_text))
            }
            Some((Token::AnyChar, remaining_tokens)) => {
                skip_char(text).map(|text| (remaining_tokens, text))
            }
            Some((token, remaining_tokens)) => {
                let Some(literal) = resolve_token(token, request) else {
                    return false;
                };
                text.strip_prefix(literal)
                    .map(|text| (remaining_tokens, text))
            }
        };
        (tokens, text) = match (next_state, backtrack_point) {
            (Some(next_state), _) => next_state,
            (None, Some((backtrack_tokens, attempted_text))) => {
                let candidate_text = skip_char(attempted_text)
                    .and_then(|next_text| skip_to_possible_match(backtrack_tokens, next_text));
                let Some(candidate_text) = candidate_text else {
                    return false;
                };
                backtrack_point = Some((backtrack_tokens, candidate_text));
                (backtrack_tokens, candidate_text)
            }
            (None, None) => return false,
        };
    }
}

/// Returns the suffix of `text` that starts at the first position where `tokens` could match, or
/// `None` if there is no such position.
fn skip_to_possible_match<'a>(tokens: &[Token], text: &'a str) -> Option<&'a str> {
    let Some(Token::Literal(literal)) = tokens.first() else {
        return Some(text);
    };
    let first_char = literal.chars().next()?;
    text.find(first_char).map(|index| &text[index..])
}

fn skip_char(text: &str) -> Option<&str> {
    let mut characters = text.chars();
    characters.next().map(|_| characters.as_str())
}
