//! Validation of IAM names, paths and tags.

use super::error::IamError;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Maximum length of a user or role name, in characters.
pub const USER_OR_ROLE_NAME_CHARS_MAX: usize = 64;
/// Maximum length of a group or policy name, in characters.
pub const GROUP_OR_POLICY_NAME_CHARS_MAX: usize = 128;
/// Maximum length of a path, in characters.
const PATH_CHARS_MAX: usize = 512;
/// Maximum number of tags per entity.
const TAGS_MAX: usize = 50;

fn is_valid_name(name: &str, max_chars: usize) -> bool {
    let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(&byte);
    (1..=max_chars).contains(&name.len()) && name.bytes().all(is_allowed_byte)
}

pub fn is_valid_user_name(name: &str) -> bool {
    is_valid_name(name, USER_OR_ROLE_NAME_CHARS_MAX)
}

/// Escapes characters that are unsafe to print: those that could control a terminal, reorder text
/// or break a line, and those that XML does not allow. Stored display names may contain such
/// characters.
pub fn escape_unprintable(text: &str) -> Cow<'_, str> {
    let needs_escaping = |character: char| {
        character.is_control()
            || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{fffe}' | '\u{ffff}')
    };
    if !text.contains(needs_escaping) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if needs_escaping(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

/// Validates a name. `parameter_name` is the request parameter to mention in the error message.
pub fn check_name(parameter_name: &str, name: &str, max_chars: usize) -> Result<(), IamError> {
    if is_valid_name(name, max_chars) {
        return Ok(());
    }
    let message = format!(
        "The specified value for {parameter_name} is invalid. It must contain only alphanumeric \
         characters and/or the following: +=,.@_- and be 1 to {max_chars} characters long"
    );
    Err(IamError::ValidationError(message))
}

/// Validates a path: `/`, or printable ASCII that starts and ends with a slash.
pub fn check_path(path: &str) -> Result<(), IamError> {
    let is_well_formed =
        path == "/" || path.len() > 2 && path.starts_with('/') && path.ends_with('/');
    if is_well_formed
        && path.len() <= PATH_CHARS_MAX
        && path.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Ok(());
    }
    let message = "The specified value for path is invalid. It must begin and end with / and contain only \
         alphanumeric characters and/or / characters.";
    Err(IamError::ValidationError(message.to_owned()))
}

/// Validates the number, length and characters of tags.
pub fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), IamError> {
    if tags.len() > TAGS_MAX {
        return Err(IamError::quota_exceeded("TagsPerResource", TAGS_MAX));
    }
    let is_allowed_char =
        |character: char| character.is_alphanumeric() || " _.:/=+-@".contains(character);
    let is_valid_tag_text = |text: &str, max_chars: usize| {
        text.chars().count() <= max_chars && text.chars().all(is_allowed_char)
    };
    match tags.iter().find(|(key, value)| {
        key.is_empty() || !is_valid_tag_text(key, 128) || !is_valid_tag_text(value, 256)
    }) {
        Some((key, _)) => {
            let message = format!(
                "The tag '{key}' is invalid: keys must have 1 to 128 characters and values at \
                 most 256, using only letters, digits, spaces and _.:/=+-@"
            );
            Err(IamError::ValidationError(message))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_paths_follow_iam_rules() {
        for name in ["a", "Alice.B+c=d,e@f-g_h", &"x".repeat(64)] {
            assert!(
                check_name("userName", name, USER_OR_ROLE_NAME_CHARS_MAX).is_ok(),
                "{name}"
            );
        }
        for name in ["", "a b", "a/b", "ä", "a:b", "a*", &"x".repeat(65)] {
            assert!(
                check_name("userName", name, USER_OR_ROLE_NAME_CHARS_MAX).is_err(),
                "{name}"
            );
        }
        for path in ["/", "/a/", "/a/b-c/"] {
            assert!(check_path(path).is_ok(), "{path}");
        }
        for path in ["", "a", "/a", "a/", "//", "/a b/", "/ä/"] {
            assert!(check_path(path).is_err(), "{path}");
        }
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escape_unprintable("Ann O'Neil, Büro \\ 1"),
            "Ann O'Neil, Büro \\ 1"
        );
        assert_eq!(
            escape_unprintable("a\x1b[31m\n\u{9b}\u{202e}\u{ffff}"),
            r"a\u{1b}[31m\n\u{9b}\u{202e}\u{ffff}"
        );
    }

    #[test]
    fn invalid_or_excess_tags_are_rejected() {
        let single_tag =
            |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        assert!(check_tags(&single_tag("team", "Büro 1/2")).is_ok());
        assert!(check_tags(&single_tag("", "x")).is_err());
        assert!(check_tags(&single_tag("a", "<b>")).is_err());
        let too_many_tags = (0..51)
            .map(|number| (number.to_string(), String::new()))
            .collect();
        assert_eq!(
            check_tags(&too_many_tags).unwrap_err().code(),
            "LimitExceeded"
        );
    }
}
