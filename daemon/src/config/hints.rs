//! Adds the line number and a spelling suggestion to errors about a configuration file's options.
//!
//! A process reads either its own file or the shared file, a `cluster.toml` that all hosts use. It
//! extracts its own settings, applies overrides from the environment, and only then validates the
//! options. Line numbers are lost by then, so this module finds the line by searching the file for
//! the option's name.

use anyhow::anyhow;
use std::path::Path;

/// Disk options of a node that are valid only in the shared file. Serde's list of known fields
/// omits them, because they are converted to `[[target]]` sections before validation.
const SHARED_FILE_DISK_OPTIONS: [&str; 3] = ["disks", "capacity", "disk_ids"];
/// Minimum Jaro-Winkler similarity for a name to be suggested.
const SIMILARITY_MIN: f64 = 0.8;

/// If `error` is a TOML error about an option in the file at `path`, adds the line number and a
/// hint. Returns other errors unchanged.
pub fn add_hints_to_error(error: anyhow::Error, path: &Path) -> anyhow::Error {
    let Some(toml_error) = error.downcast_ref::<toml::de::Error>() else {
        return error;
    };
    let file_text = std::fs::read_to_string(path).unwrap_or_default();
    anyhow!(add_hints_to_message(&toml_error.to_string(), &file_text))
}

fn add_hints_to_message(message: &str, file_text: &str) -> String {
    let message = message.trim_end();
    let (problem, option_path) = message.rsplit_once("\nin ").unwrap_or((message, ""));
    let mut quoted_names = problem.split('`').skip(1).step_by(2);
    if problem.starts_with("unknown field")
        && let Some(unknown_name) = quoted_names.next()
    {
        let mut known_names: Vec<&str> = quoted_names.collect();
        if known_names.contains(&"target") && file_text.contains("[[host]]") {
            known_names.extend(SHARED_FILE_DISK_OPTIONS);
        }
        let similarity_to_unknown =
            |known_name: &str| strsim::jaro_winkler(unknown_name, known_name);
        let most_similar_name = known_names
            .iter()
            .max_by(|a, b| similarity_to_unknown(a).total_cmp(&similarity_to_unknown(b)));
        let hint = match most_similar_name
            .filter(|known_name| similarity_to_unknown(known_name) >= SIMILARITY_MIN)
        {
            Some(known_name) => format!("did you mean `{known_name}`?"),
            None => format!(
                "the valid options in this section are {}",
                known_names.join(", ")
            ),
        };
        return format!(
            "{}unknown option `{unknown_name}`; {hint}",
            line_number_prefix(unknown_name, file_text)
        );
    }
    match option_path.trim_matches('`').rsplit('.').next() {
        Some(name) if name.ends_with("_ms") && problem.starts_with("invalid type") => format!(
            "{}`{name}`: expected milliseconds without quotes or a unit, such as 3000",
            line_number_prefix(name, file_text)
        ),
        Some(name) if !name.is_empty() && !problem.starts_with("missing field") => {
            format!("{}`{name}`: {problem}", line_number_prefix(name, file_text))
        }
        _ => message.replace('\n', " "),
    }
}

/// Returns a message prefix such as `line 7: ` or `line 7 or 9: `, which lists the lines of
/// `file_text` that set `option_name`. Returns an empty string if there are no such lines, or more
/// than three.
fn line_number_prefix(option_name: &str, file_text: &str) -> String {
    let sets_option = |line: &str| {
        let line_without_comment = line.split('#').next().unwrap_or_default().trim();
        let keys = match line_without_comment.strip_prefix('[') {
            Some(header) => vec![header],
            None => line_without_comment.rsplit('=').skip(1).collect(),
        };
        keys.iter()
            .filter_map(|key| key.rsplit(['{', ',']).next())
            .flat_map(|key| key.split('.'))
            .any(|key| key.trim_matches([' ', '\t', '"', '[', ']']) == option_name)
    };
    let matching_lines = (1..)
        .zip(super::strip_bom(file_text).lines())
        .filter(|(_, line)| sets_option(line));
    let line_numbers: Vec<String> = matching_lines
        .map(|(number, _): (u32, _)| number.to_string())
        .collect();
    match line_numbers.len() {
        1..=3 => format!("line {}: ", line_numbers.join(" or ")),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{NodeFile, read_process_config};

    fn error_for_node_options(node_options: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.toml");
        let text = format!(
            "[cluster]\nid = ''\nkey_file = ''\n[node]\n{node_options}\n\
             [[host]]\nname = 'a'\nid = 1\nmeta = true\nnode = true\n"
        );
        std::fs::write(&path, text).unwrap();
        format!(
            "{:#}",
            read_process_config::<NodeFile>(&path, Some("a")).unwrap_err()
        )
    }

    #[test]
    fn millisecond_options_explain_their_format() {
        let message = "invalid type: string \"10m\", expected u64\nin `node_out_after_ms`";
        let error = super::add_hints_to_message(message, "node_out_after_ms = '10m'");
        assert!(error.contains("expected milliseconds"), "{error}");
    }

    #[test]
    fn errors_give_line_number_and_most_similar_option() {
        for (options, expected_message) in [
            (
                "disks = ['/a']\nstagging = '1G'",
                "line 6: unknown option `stagging`; did you mean `staging`?",
            ),
            (
                "disk = ['/a']",
                "line 5: unknown option `disk`; did you mean `disks`?",
            ),
            (
                "disks = ['/a']\ncapacity = 18",
                "line 6: `capacity`: a capacity of 18 bytes",
            ),
            (
                "disks = ['/a']\n[gatewy]",
                "line 6: unknown option `gatewy`; did you mean `gateway`?",
            ),
        ] {
            let error = error_for_node_options(options);
            assert!(error.contains(expected_message), "{error}");
        }
    }
}
