//! Loads credentials, an endpoint and CA certificates from the same places as the AWS CLI: the
//! environment, `~/.aws/credentials` and `~/.aws/config`. It runs no program and uses no network, so
//! instance metadata, roles and single sign-on are not supported.

mod ini;

use self::ini::{IniFile, Options, is_header_of, nested_option};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A file is unreadable or malformed, or a required setting is missing.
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
    credentials: Result<AwsCredentials, SettingsError>,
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
        let selected_name = profile_argument
            .map(str::to_owned)
            .or_else(|| read_env_var("AWS_PROFILE"))
            .or_else(|| read_env_var("AWS_DEFAULT_PROFILE"));
        let read = |path_env_var: &str, default_path: &str| {
            let path = read_env_var(path_env_var).unwrap_or_else(|| default_path.to_owned());
            match (path.strip_prefix("~/"), read_env_var("HOME")) {
                (None, _) => read_file(Path::new(&path)),
                (Some(relative_path), Some(home)) => {
                    read_file(&Path::new(&home).join(relative_path))
                }
                (Some(_), None) => Ok(IniFile::default()),
            }
        };
        let config = read("AWS_CONFIG_FILE", "~/.aws/config")?;
        let credentials = read("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")?;
        let profile = Profile::find(selected_name.as_deref(), &config, &credentials)?;
        let setting =
            |env_var: &str, option: &str| read_env_var(env_var).or_else(|| profile.get(option));
        let ignores_endpoints = setting(
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
            "ignore_configured_endpoint_urls",
        )
        .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let endpoint_url = match read_env_var("AWS_ENDPOINT_URL_S3")
            .or_else(|| read_env_var("AWS_ENDPOINT_URL"))
        {
            _ if ignores_endpoints => None,
            None => profile.endpoint_url(&config)?,
            url => url,
        };
        Ok(Self {
            credentials: credentials_from("the environment", read_env_var)
                .filter(|_| profile_argument.is_none())
                .unwrap_or_else(|| profile.credentials()),
            endpoint_url,
            region: read_env_var("AWS_REGION").or_else(|| setting("AWS_DEFAULT_REGION", "region")),
            ca_bundle_path: setting("AWS_CA_BUNDLE", "ca_bundle").map(PathBuf::from),
        })
    }

    /// Returns the keys, or an error that says how to configure them.
    pub fn credentials(&self) -> Result<&AwsCredentials, SettingsError> {
        self.credentials.as_ref().map_err(Clone::clone)
    }
}

/// A profile's sections in the two files.
struct Profile {
    name: String,
    in_config: Options,
    in_credentials: Options,
}

impl Profile {
    /// A profile that was selected by name must exist.
    fn find(
        selected_name: Option<&str>,
        config: &IniFile,
        credentials: &IniFile,
    ) -> Result<Self, SettingsError> {
        let name = selected_name.unwrap_or("default");
        let mut sections = [
            config.section(|header| {
                is_header_of(header, "profile", name) || (header == "default" && name == "default")
            }),
            credentials.section(|header| header == name),
        ];
        if sections.iter().all(Option::is_none) {
            // Headers that the AWS CLI overlooks, but earlier releases accept.
            let matches =
                |header: &str| header.strip_prefix("profile ").unwrap_or(header).trim() == name;
            sections = [config.section(matches), credentials.section(matches)];
        }
        if name != "default" && sections.iter().all(Option::is_none) {
            return Err(SettingsError(format!(
                "the AWS profile {name:?} does not exist: `aws configure list-profiles` shows those \
                 that do"
            )));
        }
        let [in_config, in_credentials] = sections.map(Option::unwrap_or_default);
        Ok(Self {
            name: name.to_owned(),
            in_config,
            in_credentials,
        })
    }

    fn get(&self, option: &str) -> Option<String> {
        let value = self
            .in_credentials
            .get(option)
            .or_else(|| self.in_config.get(option));
        value.filter(|value| !value.is_empty()).cloned()
    }

    fn endpoint_url(&self, config: &IniFile) -> Result<Option<String>, SettingsError> {
        let Some(name) = self.get("services") else {
            return Ok(self.get("endpoint_url"));
        };
        let services = config.section(|header| is_header_of(header, "services", &name));
        let Some(services) = services.filter(|options| !options.is_empty()) else {
            return Err(SettingsError(format!(
                "the AWS profile {:?} refers to the section [services {name}], which is missing \
                 or empty",
                self.name
            )));
        };
        let url = services
            .get("s3")
            .and_then(|s3| nested_option(s3, "endpoint_url"));
        let url = url.filter(|url| !url.is_empty()).map(str::to_owned);
        Ok(url.or_else(|| self.get("endpoint_url")))
    }

    /// Follows the AWS CLI's order of sources. Keys that rank below an unsupported source are not
    /// used, because they would act as another user.
    fn credentials(&self) -> Result<AwsCredentials, SettingsError> {
        let source = format!("the AWS profile {:?}", self.name);
        let keys_in = |options: &Options| {
            credentials_from(&source, |name| {
                options
                    .get(&name.to_lowercase())
                    .filter(|value| !value.is_empty())
                    .cloned()
            })
        };
        let has = |option: &str| self.get(option).is_some();
        let keys = if ["role_arn", "sso_role_name", "sso_account_id"]
            .into_iter()
            .any(has)
        {
            None
        } else if has("credential_process") || has("login_session") {
            keys_in(&self.in_credentials)
        } else {
            keys_in(&self.in_credentials).or_else(|| keys_in(&self.in_config))
        };
        keys.unwrap_or_else(|| {
            Err(SettingsError(format!(
                "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or put keys into \
                 {source}. For a profile with a role or single sign-on, run `eval \
                 \"$(aws configure export-credentials --format env --profile NAME)\"` instead"
            )))
        })
    }
}

/// Takes all keys from one source. Returns `None` if that has no access key.
fn credentials_from(
    source: &str,
    lookup: impl Fn(&str) -> Option<String>,
) -> Option<Result<AwsCredentials, SettingsError>> {
    let access_key = lookup("AWS_ACCESS_KEY_ID")?;
    let Some(secret_key) = lookup("AWS_SECRET_ACCESS_KEY") else {
        return Some(Err(SettingsError(format!(
            "incomplete credentials: {source} has AWS_ACCESS_KEY_ID without AWS_SECRET_ACCESS_KEY"
        ))));
    };
    Some(Ok(AwsCredentials {
        access_key,
        secret_key,
        session_token: lookup("AWS_SESSION_TOKEN").or_else(|| lookup("AWS_SECURITY_TOKEN")),
    }))
}

fn read_file(path: &Path) -> Result<IniFile, SettingsError> {
    let result = match std::fs::read_to_string(path) {
        Ok(text) => IniFile::parse(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(IniFile::default()),
        Err(error) => Err(error.to_string()),
    };
    result.map_err(|reason| SettingsError(format!("failed to read {}: {reason}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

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
        assert_eq!(load_key_and_endpoint(Some("role"), &[]).0, "");
        std::fs::remove_dir_all(home_dir).unwrap();
    }

    #[test]
    fn services_section_is_read_from_a_windows_file() {
        let text = "\u{feff}[default]\r\nservices = local\r\nendpoint_url = http://a\r\n\
                    [services local]\r\ns3 =\r\n# a = b\r\n  endpoint_url = http://b\r\n";
        let config = IniFile::parse(text).unwrap();
        let profile = Profile::find(None, &config, &IniFile::default()).unwrap();
        assert_eq!(profile.endpoint_url(&config).unwrap().unwrap(), "http://b");
    }
}
