//! Configuration overrides from environment variables, such as `TENFOUR__GATEWAY__POOL=512MiB`.
//! They are intended for containers.

use anyhow::{Context, Result, bail};
use toml::{Table, Value};

const ENV_VAR_PREFIX: &str = "TENFOUR__";

/// Sets options in `table` from the variables named `TENFOUR__<ROLE>__<OPTION>` or
/// `TENFOUR__CLUSTER__<OPTION>`. Variables for roles other than `role` are ignored. Another `__`
/// selects a nested option: `TENFOUR__GATEWAY__TLS__KEY` sets `tls.key`.
pub(super) fn apply_overrides(
    table: &mut Table,
    role: &str,
    env_vars: impl Iterator<Item = (String, String)>,
) -> Result<()> {
    let mut override_vars: Vec<_> = env_vars
        .filter_map(|(name, text)| Some((name.strip_prefix(ENV_VAR_PREFIX)?.to_owned(), text)))
        .collect();
    override_vars.sort();
    for (name, text) in override_vars {
        let option_path: Vec<String> = name.split("__").map(str::to_lowercase).collect();
        let option_path = match option_path.split_first() {
            Some((section, rest)) if section == role && !rest.is_empty() => rest,
            Some((section, rest)) if section == "cluster" && !rest.is_empty() => &option_path,
            Some((section, _)) if ["meta", "node", "gateway"].contains(&section.as_str()) => {
                continue;
            }
            _ => bail!(
                "the environment variable {ENV_VAR_PREFIX}{name} does not name an option: use the form \
                 {ENV_VAR_PREFIX}GATEWAY__POOL or {ENV_VAR_PREFIX}CLUSTER__ID"
            ),
        };
        set_option(table, option_path, parse_value(&text))
            .with_context(|| format!("invalid environment variable {ENV_VAR_PREFIX}{name}"))?;
    }
    Ok(())
}

/// Parses a TOML value such as a number, boolean or list. Any other text is treated as a plain
/// string.
fn parse_value(text: &str) -> Value {
    let value = format!("value = {text}")
        .parse::<Table>()
        .ok()
        .and_then(|mut table| table.remove("value"));
    value.unwrap_or_else(|| Value::String(text.to_owned()))
}

fn set_option(table: &mut Table, option_path: &[String], value: Value) -> Result<()> {
    match option_path {
        [] => bail!("the environment variable has no option name"),
        [name] => drop(table.insert(name.clone(), value)),
        [name, rest @ ..] => {
            let section = table
                .entry(name)
                .or_insert_with(|| Value::Table(Table::new()));
            let section = section.as_table_mut().with_context(|| {
                format!(
                    "cannot set a nested option under {name}: it is a single option, not a section"
                )
            })?;
            set_option(section, rest, value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_with_overrides(env_vars: &[(&str, &str)]) -> Result<String> {
        let mut table: Table = "pool = \"1GiB\"\ndrain = \"5s\"".parse()?;
        let env_vars = env_vars
            .iter()
            .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
        apply_overrides(&mut table, "gateway", env_vars)?;
        Ok(table.to_string())
    }

    #[test]
    fn environment_variables_set_options() {
        let text = config_with_overrides(&[
            ("TENFOUR__GATEWAY__POOL", "512MiB"),
            ("TENFOUR__GATEWAY__CONNECTIONS_MAX", "64"),
            ("TENFOUR__GATEWAY__RDMA_LISTEN", "[\"10.0.0.4:9100\"]"),
            ("TENFOUR__GATEWAY__TLS__KEY", "/key.pem"),
            ("TENFOUR__CLUSTER__ID", "5f"),
            ("TENFOUR__NODE__STAGING", "1GiB"),
            ("TENFOUR_LOG", "debug"),
        ]);
        let expected = "pool = \"512MiB\"\ndrain = \"5s\"\nconnections_max = 64\nrdma_listen = \
             [\"10.0.0.4:9100\"]\ntls = { key = \"/key.pem\" }\ncluster = { id = \"5f\" }";
        assert_eq!(
            text.unwrap().parse::<Table>().unwrap(),
            expected.parse::<Table>().unwrap()
        );
        for invalid_name in [
            "TENFOUR__POOL",
            "TENFOUR__GATEWAY__POOL__SIZE",
            "TENFOUR__CLUSTER",
        ] {
            let error = format!(
                "{:#}",
                config_with_overrides(&[(invalid_name, "1")]).unwrap_err()
            );
            assert!(error.contains(invalid_name), "{error}");
        }
    }
}
