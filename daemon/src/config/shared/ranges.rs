//! Expansion of numeric ranges in names: `storage-{1...14}`, `/mnt/disk-{01...12}/tenfour`.

use anyhow::{Context, Result, bail};

/// Maximum number of names that one pattern may expand to. More than this probably means a typo.
const EXPANDED_NAMES_MAX: usize = 10_000;

/// Expands all ranges in `pattern`, in ascending order. A pattern without a range is returned
/// unchanged. If a range's first number has a leading zero, all numbers of that range are
/// zero-padded to the same width.
pub fn expand_ranges(pattern: &str) -> Result<Vec<String>> {
    let Some((prefix, rest)) = pattern.split_once('{') else {
        return Ok(vec![pattern.to_owned()]);
    };
    let (range, suffix) = rest
        .split_once('}')
        .with_context(|| format!("{pattern:?}: `{{` has no matching `}}`"))?;
    let (first_text, last_text) = range
        .split_once("...")
        .with_context(|| format!("{pattern:?}: a range must be written like {{1...14}}"))?;
    let parse_number = |digits: &str| {
        digits
            .parse::<usize>()
            .with_context(|| format!("{pattern:?}: {digits:?} is not a number"))
    };
    let padded_width = if first_text.starts_with('0') {
        first_text.len()
    } else {
        0
    };
    let first = parse_number(first_text)?;
    let last = parse_number(last_text)?;
    if first > last || last - first >= EXPANDED_NAMES_MAX {
        bail!(
            "{pattern:?}: a range must be ascending and have at most {EXPANDED_NAMES_MAX} numbers"
        );
    }
    let mut names = Vec::new();
    for number in first..=last {
        for expanded_suffix in expand_ranges(suffix)? {
            names.push(format!("{prefix}{number:0padded_width$}{expanded_suffix}"));
        }
        if names.len() > EXPANDED_NAMES_MAX {
            bail!("{pattern:?} expands to more than {EXPANDED_NAMES_MAX} names");
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_expanded() {
        let expand_ok = |text| expand_ranges(text).unwrap();
        assert_eq!(expand_ok("storage"), ["storage"]);
        assert_eq!(
            expand_ok("s-{9...11}.lan"),
            ["s-9.lan", "s-10.lan", "s-11.lan"]
        );
        assert_eq!(
            expand_ok("/mnt/{08...10}/t"),
            ["/mnt/08/t", "/mnt/09/t", "/mnt/10/t"]
        );
        assert_eq!(
            expand_ok("r{1...2}-{1...2}"),
            ["r1-1", "r1-2", "r2-1", "r2-2"]
        );
        for invalid_text in [
            "a{1...",
            "a{1..3}",
            "a{3...1}",
            "a{x...3}",
            "a{1...10001}",
            "a{1...200}{1...200}",
        ] {
            assert!(
                expand_ranges(invalid_text)
                    .unwrap_err()
                    .to_string()
                    .contains(invalid_text),
                "{invalid_text}"
            );
        }
    }
}
