//! Loads credentials, an endpoint and CA certificates from the same places as the AWS CLI: the
//! environment, `~/.aws/credentials` and `~/.aws/config`. It runs no program and uses no network, so
//! instance metadata, roles and single sign-on are not supported.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A file is unreadable, or a required setting is missing.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(String);

/// The keys of a user or session.
#[non_exhaustive]
pub struct AwsCredentials {
    /// `AWS_ACCESS_KEY_ID`.
    pub access_key: String,
    /// `AWS_SECRET_ACCESS_KEY`.
    pub secret_key: String,
    /// `AWS_SESSION_TOKEN`.
    pub session_token: Option<String>,
}

/// The settings of the environment and of one profile.
pub struct AwsSettings {
    profile_name: String,
    credentials: Option<AwsCredentials>,
    /// `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, or `endpoint_url` in the profile or its `services`.
    pub endpoint_url: Option<String>,
    /// `AWS_REGION`, `AWS_DEFAULT_REGION`, or the profile's `region`.
    pub region: Option<String>,
    /// `AWS_CA_BUNDLE`, or the profile's `ca_bundle`.
    pub ca_bundle_path: Option<PathBuf>,
}

impl AwsSettings {
    /// Loads the settings. As in the AWS CLI, credentials in the environment take precedence over a
    /// profile's credentials, unless the profile was selected with `profile_argument`.
    pub fn load(
        profile_argument: Option<&str>,
        lookup_env_var: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, SettingsError> {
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
                    return Err(SettingsError(format!(
                        "failed to read {}: {error}",
                        path.display()
                    )));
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
            region: read_env_var("AWS_REGION")
                .or_else(|| read_env_var("AWS_DEFAULT_REGION"))
                .or_else(|| read_profile_option("region")),
            ca_bundle_path: read_env_var("AWS_CA_BUNDLE")
                .or_else(|| read_profile_option("ca_bundle"))
                .map(PathBuf::from),
            profile_name,
        })
    }

    /// Returns the keys, or an error that says how to configure them.
    pub fn credentials(&self) -> Result<&AwsCredentials, SettingsError> {
        let Some(credentials) = &self.credentials else {
            return Err(SettingsError(format!(
                "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or put keys into \
                 the AWS profile {:?}. For a profile with a role or single sign-on, run `eval \
                 \"$(aws configure export-credentials --format env --profile NAME)\"` instead",
                self.profile_name
            )));
        };
        Ok(credentials)
    }
}

fn parse_profile_options(text: &str, profile_name: &str) -> BTreeMap<String, String> {
    let mut options = parse_section(text, profile_name);
    if let Some(services) = options.get("services")
        && let Some(url) =
            parse_section(text, &format!("services {services}")).remove("s3.endpoint_url")
    {
        options.insert("endpoint_url".to_owned(), url);
    }
    options
}

/// Options that are indented below a line such as `s3 =` get the prefix `s3.`.
fn parse_section(text: &str, section_name: &str) -> BTreeMap<String, String> {
    let mut options = BTreeMap::new();
    let mut is_in_section = false;
    let mut prefix = String::new();
    for line in text.trim_start_matches('\u{feff}').lines() {
        if let Some((header, _)) = line
            .trim()
            .strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
        {
            is_in_section =
                header.strip_prefix("profile ").unwrap_or(header).trim() == section_name;
            prefix.clear();
        } else if let Some((name, value)) = line.split_once('=')
            && is_in_section
            && !name.trim().starts_with(['#', ';'])
        {
            if !line.starts_with([' ', '\t']) {
                prefix.clear();
            }
            let name = name.trim().to_lowercase();
            match value.trim() {
                "" => prefix = format!("{name}."),
                value => _ = options.insert(format!("{prefix}{name}"), value.to_owned()),
            }
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_precedence_matches_aws_cli() {
        let home_dir =
            std::env::temp_dir().join(format!("tenfour-home-{:x}", rand::random::<u64>()));
        let aws_dir = home_dir.join(".aws");
        std::fs::create_dir_all(&aws_dir).unwrap();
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
            env_vars.insert("HOME", home_dir.to_str().unwrap());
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
        std::fs::remove_dir_all(home_dir).unwrap();
    }

    #[test]
    fn services_section_is_read_from_a_windows_file() {
        let text = "\u{feff}[default]\r\nservices = local\r\nendpoint_url = http://a\r\n\
                    [services local]\r\ns3 =\r\n# a = b\r\n  endpoint_url = http://b\r\n";
        assert_eq!(
            parse_profile_options(text, "default")["endpoint_url"],
            "http://b"
        );
    }
}
