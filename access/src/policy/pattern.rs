//! Texts with wildcards and variables, and how they match.
//!
//! Matching takes no memory and goes back to the last `*` only, so its time is at most the text's length times the pattern's.

use super::error::Fault;
use crate::condition_keys::normalize;
use crate::request::Request;
use crate::{Context, Principal};

/// More in one text are refused: they make it slow, and nobody needs them.
const WILDCARDS_MAX: usize = 128;

/// What may stand in a text besides itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Syntax {
    /// `*` and `?`.
    pub(super) has_wildcards: bool,
    /// `${aws:username}`.
    pub(super) has_variables: bool,
}

/// A text of a policy, ready to be compared.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Pattern {
    /// `*`
    All,
    /// No wildcard, no variable.
    Exact(Box<str>),
    /// One `*`, at the end.
    Prefix(Box<str>),
    /// Anything else.
    Pieces(Box<[Piece]>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Piece {
    Text(Box<str>),
    /// `*`: any characters, or none.
    Any,
    /// `?`: one character.
    One,
    /// The only value of a condition key, whose name is in lower case, and what stands for it when there is none.
    Variable(Box<str>, Option<Box<str>>),
}

impl Pattern {
    pub(super) fn read(text: &str, syntax: Syntax) -> Result<Self, Fault> {
        let pieces = pieces(text, syntax)?;
        Ok(match &*pieces {
            [] => Self::Exact("".into()),
            [Piece::Any] => Self::All,
            [Piece::Text(text)] => Self::Exact(text.clone()),
            [Piece::Text(text), Piece::Any] => Self::Prefix(text.clone()),
            _ => Self::Pieces(pieces.into()),
        })
    }

    /// Whether it says the same of every request: no wildcard, no variable.
    pub(super) fn is_fixed(&self) -> bool {
        matches!(self, Self::Exact(_))
    }

    pub(super) fn has_variable(&self) -> bool {
        let is_variable = |piece: &Piece| matches!(piece, Piece::Variable(..));
        matches!(self, Self::Pieces(pieces) if pieces.iter().any(is_variable))
    }

    /// What all that match begin with.
    pub(super) fn beginning(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
            Self::Pieces(pieces) => match &**pieces {
                [Piece::Text(text), ..] => text,
                _ => "",
            },
            Self::All => "",
        }
    }

    /// What stands in all that match.
    pub(super) fn literals(&self) -> impl Iterator<Item = &str> {
        let (one, pieces) = match self {
            Self::All => (None, &[][..]),
            Self::Exact(text) | Self::Prefix(text) => (Some(&**text), &[][..]),
            Self::Pieces(pieces) => (None, &**pieces),
        };
        one.into_iter().chain(pieces.iter().filter_map(|piece| match piece {
            Piece::Text(text) => Some(&**text),
            _ => None,
        }))
    }

    /// Whether it is this text. A variable without a value equals nothing.
    pub(super) fn matches(&self, text: &str, request: &Request<'_>) -> bool {
        match self {
            Self::All => true,
            Self::Exact(exact) => **exact == *text,
            Self::Prefix(prefix) => text.starts_with(&**prefix),
            Self::Pieces(pieces) => matches(pieces, text, request),
        }
    }

    /// Whether a pattern of actions matches this one. Such patterns are in lower case and have no variables.
    pub(super) fn matches_action(&self, action: &str) -> bool {
        let (principal, context) = (Principal::anonymous(), Context::default());
        let request = Request { principal: &principal, action: "", resource: "", context: &context };
        self.matches(&action.to_ascii_lowercase(), &request)
    }

    /// Like [`Self::matches`], ignoring case.
    pub(super) fn matches_any_case(&self, text: &str, request: &Request<'_>) -> bool {
        let lower = |text: &str| text.to_lowercase();
        match self {
            Self::Exact(exact) => exact.eq_ignore_ascii_case(text) || lower(exact) == lower(text),
            Self::Pieces(pieces) => {
                let resolved: Option<String> = pieces.iter().map(|piece| resolve(piece, request)).collect();
                resolved.is_some_and(|resolved| lower(&resolved) == lower(text))
            }
            Self::All | Self::Prefix(_) => false,
        }
    }
}

fn resolve<'a>(piece: &'a Piece, request: &Request<'a>) -> Option<&'a str> {
    match piece {
        Piece::Text(text) => Some(text),
        Piece::Variable(key, default) => {
            request.values(key).and_then(super::super::request::Values::single).or(default.as_deref())
        }
        Piece::Any | Piece::One => None,
    }
}

fn pieces(text: &str, syntax: Syntax) -> Result<Vec<Piece>, Fault> {
    let (mut pieces, mut literal, mut rest) = (Vec::new(), String::new(), text);
    let mut wildcards = 0;
    while let Some(character) = rest.chars().next() {
        let after = &rest[character.len_utf8()..];
        let piece = match character {
            '*' if syntax.has_wildcards => Piece::Any,
            '?' if syntax.has_wildcards => Piece::One,
            '$' if syntax.has_variables && after.starts_with('{') => {
                let (variable, after) = variable(rest)?;
                rest = after;
                match variable {
                    Piece::Text(text) => literal.push_str(&text),
                    variable => {
                        flush(&mut pieces, &mut literal);
                        pieces.push(variable);
                        wildcards += 1;
                    }
                }
                continue;
            }
            character => {
                literal.push(character);
                rest = after;
                continue;
            }
        };
        flush(&mut pieces, &mut literal);
        // Several `*` are one.
        if piece != Piece::Any || pieces.last() != Some(&Piece::Any) {
            pieces.push(piece);
            wildcards += 1;
        }
        rest = after;
    }
    flush(&mut pieces, &mut literal);
    if wildcards > WILDCARDS_MAX {
        return Err(Fault::new(format!("More than {WILDCARDS_MAX} wildcards and variables in one value")));
    }
    Ok(pieces)
}

fn flush(pieces: &mut Vec<Piece>, literal: &mut String) {
    if !literal.is_empty() {
        pieces.push(Piece::Text(std::mem::take(literal).into()));
    }
}

/// What `${…}` at the beginning of a text stands for, and what follows it.
fn variable(text: &str) -> Result<(Piece, &str), Fault> {
    let invalid = || Fault::new(format!("Invalid policy variable: {text:?}"));
    let inner = text.strip_prefix("${").ok_or_else(invalid)?;
    if let Some((character, after)) = ["*}", "?}", "$}"]
        .iter()
        .find_map(|special| inner.strip_prefix(special).map(|after| (&special[..1], after)))
    {
        return Ok((Piece::Text(character.into()), after));
    }
    let end = inner.find(['}', ',']).ok_or_else(invalid)?;
    let key = inner[..end].trim();
    let is_key = key.contains(':') && !key.contains(['$', '{', '*', '?', '\'']);
    let key: Box<str> = if is_key { normalize(key) } else { return Err(invalid()) };
    let after = &inner[end..];
    if let Some(after) = after.strip_prefix('}') {
        return Ok((Piece::Variable(key, None), after));
    }
    let quoted = after[1..].trim_start().strip_prefix('\'').ok_or_else(invalid)?;
    let (default, after) = quoted.split_once('\'').ok_or_else(invalid)?;
    let after = after.trim_start().strip_prefix('}').ok_or_else(invalid)?;
    Ok((Piece::Variable(key, Some(default.into())), after))
}

fn matches(pieces: &[Piece], text: &str, request: &Request<'_>) -> bool {
    if let Some(Piece::Text(end)) = pieces.last()
        && !text.ends_with(&**end)
    {
        return false;
    }
    let (mut pieces, mut text) = (pieces, text);
    // What follows the last `*`, and where it was looked for last.
    let mut last: Option<(&[Piece], &str)> = None;
    loop {
        let next = match pieces.split_first() {
            None if text.is_empty() => return true,
            None => None,
            Some((Piece::Any, [])) => return true,
            Some((Piece::Any, rest)) => {
                let Some(from) = from_first(rest, text) else { return false };
                last = Some((rest, from));
                Some((rest, from))
            }
            Some((Piece::One, rest)) => without_first(text).map(|text| (rest, text)),
            Some((piece, rest)) => {
                let Some(expected) = resolve(piece, request) else { return false };
                text.strip_prefix(expected).map(|text| (rest, text))
            }
        };
        (pieces, text) = match (next, last) {
            (Some(next), _) => next,
            (None, Some((after, from))) => {
                let from = without_first(from).and_then(|from| from_first(after, from));
                let Some(from) = from else { return false };
                last = Some((after, from));
                (after, from)
            }
            (None, None) => return false,
        };
    }
}

/// Where these pieces can match at the earliest.
fn from_first<'a>(pieces: &[Piece], text: &'a str) -> Option<&'a str> {
    let Some(Piece::Text(literal)) = pieces.first() else { return Some(text) };
    let first = literal.chars().next()?;
    text.find(first).map(|at| &text[at..])
}

fn without_first(text: &str) -> Option<&str> {
    let mut characters = text.chars();
    characters.next().map(|_| characters.as_str())
}
