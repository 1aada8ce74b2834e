//! Loads credentials, an endpoint and CA certificates from the same places as the AWS CLI: the
//! environment, `~/.aws/credentials` and `~/.aws/config`.

use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub(super) struct AwsCredentials {
    pub(super) access_key: String,
    pub(super) secret_key: String,
    pub(super) session_token: Option<String>,
}

pub(super) struct AwsSettings {
    profile_name: String,
    credentials: Option<AwsCredentials>,
    pub(super) endpoint_url: Option<String>,
    pub(super) ca_bundle_path: Option<PathBuf>,
}

impl AwsSettings {
    /// Loads the settings. As in the AWS CLI, credentials in the environment take precedence over a
    /// profile's credentials, unless the profile was selected with the --profile option.
    pub(super) fn load(
        profile_argument: Option<&str>,
        lookup_env_var: impl Fn(&str) -> Option<String>,
    ) -> Result<Self> {
        let read_env_var = |name: &str| lookup_env_var(name).filter(|value| !value.is_empty());
        let profile_name = profile_argument
            .map(str::to_owned)
            .or_else(|| read_env_var("AWS_PROFILE"));
        let profile_name = profile_name.unwrap_or_else(|| "default".to_owned());
        let mut profile_options = BTreeMap::new();
        for (path_env_var, default_path) in [
            ("AWS_CONFIG_FILE", ".aws/config"),
            ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials"),
        ] {
            let default_path_in_home =
                || Some(Path::new(&read_env_var("HOME")?).join(default_path));
            let Some(path) = read_env_var(path_env_var)
                .map(PathBuf::from)
                .or_else(default_path_in_home)
            else {
                continue;
            };
            match std::fs::read_to_string(&path) {
                Ok(text) => profile_options.extend(parse_profile_options(&text, &profile_name)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    return Err(error)
                        .with_context(|| format!("failed to read {}", path.display()));
                }
            }
        }
        let read_profile_option = |name: &str| profile_options.get(&name.to_lowercase()).cloned();
        let credentials_from = |lookup_value: &dyn Fn(&str) -> Option<String>| {
            Some(AwsCredentials {
                access_key: lookup_value("AWS_ACCESS_KEY_ID")?,
                secret_key: lookup_value("AWS_SECRET_ACCESS_KEY")?,
                session_token: lookup_value("AWS_SESSION_TOKEN"),
            })
        };
        // Ignore the keys of a profile with `role_arn`: they are meant only for assuming that role.
        let profile_credentials = credentials_from(&read_profile_option)
            .filter(|_| read_profile_option("role_arn").is_none());
        let endpoint_from_environment =
            read_env_var("AWS_ENDPOINT_URL_S3").or_else(|| read_env_var("AWS_ENDPOINT_URL"));
        Ok(Self {
            credentials: credentials_from(&read_env_var)
                .filter(|_| profile_argument.is_none())
                .or(profile_credentials),
            endpoint_url: endpoint_from_environment.or_else(|| read_profile_option("endpoint_url")),
            ca_bundle_path: read_env_var("AWS_CA_BUNDLE")
                .or_else(|| read_profile_option("ca_bundle"))
                .map(PathBuf::from),
            profile_name,
        })
    }

    pub(super) fn credentials(&self) -> Result<&AwsCredentials> {
        let Some(credentials) = &self.credentials else {
            bail!(
                "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or put keys into \
                 the AWS profile {:?}. For a profile with a role or single sign-on, run `eval \
                 \"$(aws configure export-credentials --format env --profile NAME)\"` instead",
                self.profile_name
            );
        };
        Ok(credentials)
    }
}

/// Parses the options of `profile_name` from the text of an AWS config or credentials file. Skips
/// service-specific options, which are indented below a line such as `s3 =`.
fn parse_profile_options(text: &str, profile_name: &str) -> BTreeMap<String, String> {
    let mut options = BTreeMap::new();
    let mut is_in_profile = false;
    let mut is_in_service_subsection = false;
    for line in text.trim_start_matches('\u{feff}').lines() {
        if let Some((header, _)) = line
            .trim()
            .strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
        {
            is_in_profile =
                header.strip_prefix("profile ").unwrap_or(header).trim() == profile_name;
            is_in_service_subsection = false;
        } else if let Some((name, value)) = line.split_once('=')
            && is_in_profile
            && !(is_in_service_subsection && line.starts_with([' ', '\t']))
        {
            is_in_service_subsection = value.trim().is_empty();
            options.insert(name.trim().to_lowercase(), value.trim().to_owned());
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_precedence_matches_aws_cli() {
        let home_dir = tempfile::tempdir().unwrap();
        let aws_dir = home_dir.path().join(".aws");
        std::fs::create_dir(&aws_dir).unwrap();
        let profile_section = |name: &str| {
            format!("[{name}]\naws_access_key_id = {name}-key\naws_secret_access_key = s\n")
        };
        std::fs::write(
            aws_dir.join("credentials"),
            ["default", "ops", "role"].map(profile_section).concat(),
        )
        .unwrap();
        let config_text = "[profile ops]\nendpoint_url = http://a\ns3 =\n  endpoint_url = http://b\n[profile role]\nrole_arn = r\n";
        std::fs::write(aws_dir.join("config"), config_text).unwrap();
        let load_key_and_endpoint = |profile_argument, env_vars: &[(&str, &str)]| {
            let mut env_vars = BTreeMap::from_iter(env_vars.iter().copied());
            env_vars.insert("HOME", home_dir.path().to_str().unwrap());
            let settings = AwsSettings::load(profile_argument, |name| {
                env_vars.get(name).map(ToString::to_string)
            })
            .unwrap();
            (
                settings
                    .credentials
                    .map(|credentials| credentials.access_key)
                    .unwrap_or_default(),
                settings.endpoint_url,
            )
        };
        let environment_keys = [
            ("AWS_ACCESS_KEY_ID", "env-key"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
        ];
        let ops_key_and_endpoint = ("ops-key".to_owned(), Some("http://a".to_owned()));
        assert_eq!(
            load_key_and_endpoint(None, &[]),
            ("default-key".to_owned(), None)
        );
        assert_eq!(
            load_key_and_endpoint(None, &[("AWS_PROFILE", "ops")]),
            ops_key_and_endpoint
        );
        assert_eq!(load_key_and_endpoint(None, &environment_keys).0, "env-key");
        assert_eq!(
            load_key_and_endpoint(Some("ops"), &environment_keys),
            ops_key_and_endpoint
        );
        assert_eq!(
            (
                load_key_and_endpoint(Some("role"), &[]).0,
                load_key_and_endpoint(Some("other"), &[]).0
            ),
            (String::new(), String::new())
        );
    }
}
