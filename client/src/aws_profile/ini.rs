//! Parses the AWS CLI's files. Their syntax is that of Python's `configparser`, and the names in
//! section headers are quoted as in a shell.

use std::collections::BTreeMap;

/// Options by their lower-case names. A value keeps its continuation lines, each after a `\n`.
pub(super) type Options = BTreeMap<String, String>;

/// The section whose options all others inherit.
const INHERITED_SECTION: &str = "DEFAULT";

/// The sections of a file, in order.
#[derive(Default)]
pub(super) struct IniFile(Vec<(String, Options)>);

impl IniFile {
    /// An error gives the number of the line but not its text, which may hold a secret.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut sections: Vec<(String, Options)> = Vec::new();
        // The name and indentation of the option that a more deeply indented line continues.
        let mut open_option: Option<(String, usize)> = None;
        for (index, raw_line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            let error = |reason: &str| format!("line {} {reason}", index + 1);
            let line = raw_line.trim();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            let indentation = raw_line.len() - raw_line.trim_start().len();
            if let Some((name, option_indentation)) = &open_option
                && indentation > *option_indentation
                && let Some((_, options)) = sections.last_mut()
                && let Some(value) = options.get_mut(name)
            {
                value.push('\n');
                value.push_str(line);
                continue;
            }
            let header = line
                .strip_prefix('[')
                .and_then(|rest| rest.rsplit_once(']'));
            if let Some((header, _)) = header {
                if header != INHERITED_SECTION && sections.iter().any(|(name, _)| name == header) {
                    return Err(error("repeats a section"));
                }
                sections.push((header.to_owned(), Options::new()));
                open_option = None;
                continue;
            }
            let Some((_, options)) = sections.last_mut() else {
                return Err(error("comes before the first section"));
            };
            let Some((name, value)) = line.split_once(['=', ':']) else {
                return Err(error("is neither a section nor `name = value`"));
            };
            let name = name.trim().to_lowercase();
            if options
                .insert(name.clone(), value.trim().to_owned())
                .is_some()
            {
                return Err(error("repeats an option"));
            }
            open_option = Some((name, indentation));
        }
        Ok(Self(sections))
    }

    /// Returns the options of the last section whose header matches.
    pub(super) fn section(&self, matches: impl Fn(&str) -> bool) -> Option<Options> {
        let (_, own) = self.0.iter().rfind(|(header, _)| matches(header))?;
        let inherited = self.0.iter().filter(|(name, _)| name == INHERITED_SECTION);
        let mut options: Options = inherited.flat_map(|(_, options)| options.clone()).collect();
        options.extend(own.clone());
        Some(options)
    }
}

/// Returns whether a header is `kind name`, as in `profile "west site"`.
pub(super) fn is_header_of(header: &str, kind: &str, name: &str) -> bool {
    header.starts_with(kind)
        && matches!(split_words(header).as_deref(), Some([_, word]) if word == name)
}

/// Returns an option that is indented below a line such as `s3 =`, whose value is `parent`.
pub(super) fn nested_option<'a>(parent: &'a str, name: &str) -> Option<&'a str> {
    let lines = parent.strip_prefix('\n')?.lines();
    let mut options = lines.filter_map(|line| line.split_once('='));
    let (_, value) = options.rfind(|(option, _)| option.trim() == name)?;
    Some(value.trim())
}

/// Splits as Python's `shlex.split` does. Returns `None` if a quote or an escape is incomplete.
fn split_words(text: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if quote.is_none() && character.is_ascii_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match (quote, character) {
            (None, '"' | '\'') => quote = Some(character),
            (Some(opening), _) if opening == character => quote = None,
            (None | Some('"'), '\\') => {
                let escaped = characters.next()?;
                if quote.is_some() && !matches!(escaped, '"' | '\\') {
                    word.push('\\');
                }
                word.push(escaped);
            }
            _ => word.push(character),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}
