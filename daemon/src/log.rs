//! Logging to standard error, filtered by level and `tracing` target (module path).
//!
//! If standard error is the systemd journal, each line starts with its priority in angle brackets,
//! such as `<3>`. See `sd-daemon(3)`.
//!
//! The level and format can change at run time. The configuration file takes precedence over the
//! environment.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{self, Debug};
use std::io::Write;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::{LookupSpan, Registry, Scope};
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

/// Environment variable that overrides the default log filter.
const FILTER_ENV_VAR: &str = "TENFOUR_LOG";
/// Environment variable that sets the log format, like the `log_format` option.
const FORMAT_ENV_VAR: &str = "TENFOUR_LOG_FORMAT";
/// Default log level of server processes.
pub const SERVER_DEFAULT_LEVEL: &str = "info";
/// Default log levels of noisy libraries. An explicit directive for a library in the log filter
/// overrides its default.
const LIBRARY_LEVELS: &str = "fjall=warn,lsm_tree=warn,openraft=off,sled=warn,hyper_util=warn";
/// The log target of the `s3s` library, whose output is never logged. On a signature mismatch,
/// `s3s` logs the expected signature, which would let readers of the log impersonate any user. The
/// library also logs every rejected request as an error.
const SUPPRESSED_TARGET: &str = "s3s";

/// Maps each crate that has been split to the new crates that came from it. A log filter that names
/// the original crate also applies to the new crates, so filters written for earlier releases keep
/// working.
const SPLIT_CRATES: &[(&str, &[&str])] = &[
    ("tenfour_cli", &["tenfour_daemon"]),
    ("tenfour_metadata", &["tenfour_metadata_client"]),
    (
        "tenfour_gateway",
        &[
            "tenfour_ops",
            "tenfour_s3",
            "tenfour_api_rdma",
            "tenfour_admin",
            "tenfour_kms",
            "tenfour_outbound",
        ],
    ),
];
/// systemd sets this variable to the device and inode numbers of the journal stream.
const JOURNAL_ENV_VAR: &str = "JOURNAL_STREAM";

/// Handle for replacing the log filter at run time.
static FILTER_HANDLE: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();
/// Whether log lines are currently written as JSON.
static IS_JSON_FORMAT: AtomicBool = AtomicBool::new(false);

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFormat {
    /// Makes this the log format of the whole process.
    pub fn set_for_process(self) {
        IS_JSON_FORMAT.store(self == Self::Json, Ordering::Relaxed);
    }

    fn from_environment() -> Result<Option<Self>> {
        match std::env::var(FORMAT_ENV_VAR).as_deref() {
            Err(_) | Ok("") => Ok(None),
            Ok("text") => Ok(Some(Self::Text)),
            Ok("json") => Ok(Some(Self::Json)),
            Ok(other) => bail!("invalid {FORMAT_ENV_VAR}={other}: must be text or json"),
        }
    }
}

/// Applies the `log_level` and `log_format` options. An unset option falls back to its environment
/// variable.
pub fn apply_log_options(level: Option<&str>, format: Option<LogFormat>) -> Result<()> {
    let filter = match level {
        Some(level) => parse_filter("log_level", level)?,
        None => parse_filter(
            FILTER_ENV_VAR,
            &std::env::var(FILTER_ENV_VAR).unwrap_or_else(|_| SERVER_DEFAULT_LEVEL.to_owned()),
        )?,
    };
    format
        .or(LogFormat::from_environment()?)
        .unwrap_or(LogFormat::Text)
        .set_for_process();
    if let Some(handle) = FILTER_HANDLE.get() {
        handle.reload(filter)?;
    }
    Ok(())
}

/// Checks the syntax of a `log_level` option.
pub fn validate_log_filter(level: &str) -> Result<()> {
    parse_filter("log_level", level).map(drop)
}

/// Initializes logging at `default_level`, unless `TENFOUR_LOG` overrides it. If the output is JSON
/// or goes to the journal, also installs a panic hook that formats panics like log lines.
pub fn init(default_level: &str) -> Result<()> {
    let directives = std::env::var(FILTER_ENV_VAR).unwrap_or_else(|_| default_level.to_owned());
    let has_priority_prefix = stderr_is_journal();
    if let Some(format) = LogFormat::from_environment()? {
        format.set_for_process();
    }
    let (filter, handle) = reload::Layer::new(parse_filter(FILTER_ENV_VAR, &directives)?);
    let _ = FILTER_HANDLE.set(handle);
    let format_layer = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .map_event_format(|text_formatter| LineFormatter {
            text_formatter,
            has_priority_prefix,
            is_json: &IS_JSON_FORMAT,
        });
    tracing_subscriber::registry()
        .with(filter)
        .with(format_layer)
        .init();
    if has_priority_prefix || IS_JSON_FORMAT.load(Ordering::Relaxed) {
        std::panic::set_hook(Box::new(|panic| {
            let backtrace = Backtrace::capture();
            let backtrace_text = if backtrace.status() == BacktraceStatus::Captured {
                backtrace.to_string()
            } else {
                String::new()
            };
            write_to_stderr(Level::ERROR, &format!("{panic}\n{backtrace_text}"));
        }));
    }
    Ok(())
}

/// Writes a message for the user to standard error, bypassing the log filter. A failure to write is
/// ignored.
pub fn report_info(text: &str) {
    write_to_stderr(Level::INFO, text);
}

/// Like `report_info`, at error priority.
pub fn report_error(text: &str) {
    write_to_stderr(Level::ERROR, text);
}

fn write_to_stderr(level: Level, text: &str) {
    let text = if IS_JSON_FORMAT.load(Ordering::Relaxed) {
        format_json_event(
            level,
            "tenfour",
            Map::from_iter([(MESSAGE_FIELD.to_owned(), text.into())]),
            Vec::new(),
        )
    } else {
        text.to_owned()
    };
    let text = if stderr_is_journal() {
        with_priority_prefix(level, &text)
    } else {
        format!("{text}\n")
    };
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Returns whether standard error is the systemd journal. It is not enough that `JOURNAL_STREAM` is
/// set, because child processes inherit the variable even if their standard error is redirected.
fn stderr_is_journal() -> bool {
    let Ok(journal_stream) = std::env::var(JOURNAL_ENV_VAR) else {
        return false;
    };
    let stderr_stat = rustix::fs::fstat(std::io::stderr());
    stderr_stat.is_ok_and(|stderr_stat| {
        journal_stream == format!("{}:{}", stderr_stat.st_dev, stderr_stat.st_ino)
    })
}

/// Maps a level to its `syslog(3)` priority.
fn syslog_priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

/// Prefixes each line with the syslog priority of `level`. Empty lines are dropped.
fn with_priority_prefix(level: Level, text: &str) -> String {
    let lines = text.lines().filter(|line| !line.is_empty());
    lines
        .map(|line| format!("<{}>{line}\n", syslog_priority(level)))
        .collect()
}

/// Formats events as text or JSON, optionally prefixed with their syslog priority.
struct LineFormatter<F> {
    text_formatter: F,
    has_priority_prefix: bool,
    is_json: &'static AtomicBool,
}

impl<S, N, F> FormatEvent<S, N> for LineFormatter<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let is_json = self.is_json.load(Ordering::Relaxed);
        let level = *event.metadata().level();
        if !self.has_priority_prefix && !is_json {
            return self.text_formatter.format_event(context, writer, event);
        }
        let mut text = String::new();
        if is_json {
            let mut fields = EventFields::default();
            event.record(&mut fields);
            text = format_json_event(
                level,
                event.metadata().target(),
                fields.0,
                enclosing_spans(context),
            );
            text.push('\n');
        } else {
            self.text_formatter
                .format_event(context, Writer::new(&mut text), event)?;
        }
        writer.write_str(&if self.has_priority_prefix {
            with_priority_prefix(level, &text)
        } else {
            text
        })
    }
}

/// Name of the field that holds an event's message.
const MESSAGE_FIELD: &str = "message";

#[derive(Default)]
struct EventFields(Map<String, Value>);

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0
            .insert(field.name().to_owned(), format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().to_owned(), value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name().to_owned(), value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_owned(), value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

/// Returns the name and formatted fields of each enclosing span, outermost first.
fn enclosing_spans<S, N>(context: &FmtContext<'_, S, N>) -> Vec<Value>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    let scope = context.event_scope().into_iter().flat_map(Scope::from_root);
    let span_values = scope.map(|span| {
        let extensions = span.extensions();
        let fields = extensions
            .get::<FormattedFields<N>>()
            .map_or("", |fields| fields.fields.as_str());
        json!({"name": span.name(), "fields": fields})
    });
    span_values.collect()
}

/// Formats an event as a JSON object, without a trailing newline.
fn format_json_event(
    level: Level,
    log_target: &str,
    mut fields: Map<String, Value>,
    spans: Vec<Value>,
) -> String {
    let mut timestamp = String::new();
    // Writing to a `String` cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let message = fields.remove(MESSAGE_FIELD).unwrap_or_default();
    let mut event_json = json!({"time": timestamp, "level": level.as_str(), "target": log_target, MESSAGE_FIELD: message});
    if !fields.is_empty() {
        event_json["fields"] = fields.into();
    }
    if !spans.is_empty() {
        event_json["spans"] = spans.into();
    }
    event_json.to_string()
}

/// Parses a comma-separated list of `level` and `target=level` directives, which override the
/// defaults in `LIBRARY_LEVELS`. `option_name` is only used in error messages.
fn parse_filter(option_name: &str, directives: &str) -> Result<Targets> {
    let mut explicit_filter = Targets::new();
    let mut inherited_filter = Targets::new();
    for directive in LIBRARY_LEVELS
        .split(',')
        .chain(directives.split(','))
        .map(str::trim)
        .filter(|directive| !directive.is_empty())
    {
        let (target, level) = directive
            .split_once('=')
            .map_or((None, directive), |(target, level)| (Some(target), level));
        let Ok(level) = level.parse::<LevelFilter>() else {
            bail!(
                "invalid {option_name}={directives}: {level:?} is not a log level. Use off, error, \
                 warn, info, debug or trace, optionally per module, as in \
                 info,tenfour_gateway::access=debug"
            );
        };
        explicit_filter = match target {
            Some(target) if target.split("::").next() == Some(SUPPRESSED_TARGET) => explicit_filter,
            Some(target) => {
                inherited_filter
                    .extend(targets_in_split_crates(target).map(|target| (target, level)));
                explicit_filter.with_target(target, level)
            }
            None => explicit_filter.with_default(level),
        };
    }
    // Add the explicit directives last, so that they override the levels that new crates inherit
    // through `SPLIT_CRATES`.
    inherited_filter.extend(explicit_filter.iter());
    let merged_filter =
        inherited_filter.with_default(explicit_filter.default_level().unwrap_or(LevelFilter::OFF));
    Ok(merged_filter.with_target(SUPPRESSED_TARGET, LevelFilter::OFF))
}

/// Maps the log target `target` to the same module in each crate that was split from its crate. For
/// example, `tenfour_cli::process` yields `tenfour_daemon::process`.
fn targets_in_split_crates(target: &str) -> impl Iterator<Item = String> {
    let (target_crate, module_path) = target.split_at(target.find("::").unwrap_or(target.len()));
    let new_crates = SPLIT_CRATES
        .iter()
        .filter(move |(original_crate, _)| *original_crate == target_crate)
        .flat_map(|(_, new_crates)| *new_crates);
    new_crates.map(move |crate_name| format!("{crate_name}{module_path}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    static JSON_DISABLED: AtomicBool = AtomicBool::new(false);
    static JSON_ENABLED: AtomicBool = AtomicBool::new(true);

    #[test]
    fn levels_apply_globally_or_per_target() {
        let filter = parse_filter(
            FILTER_ENV_VAR,
            "info,, sled=warn, tenfour_gateway::access=debug,",
        )
        .unwrap();
        assert!(
            filter.would_enable("tenfour_node", &Level::INFO)
                && !filter.would_enable("tenfour_node", &Level::DEBUG)
        );
        assert!(filter.would_enable("tenfour_gateway::access", &Level::DEBUG));
        assert!(!filter.would_enable("sled::tree", &Level::INFO));
    }

    #[test]
    fn filters_apply_to_split_crates_unless_overridden() {
        let directives = "info,tenfour_kms=warn,tenfour_gateway=debug,tenfour_cli::process=debug";
        let filter = parse_filter(FILTER_ENV_VAR, directives).unwrap();
        assert!(filter.would_enable("tenfour_s3::server", &Level::DEBUG));
        assert!(!filter.would_enable("tenfour_kms", &Level::INFO));
        assert!(filter.would_enable("tenfour_daemon::process::node", &Level::DEBUG));
        assert!(!filter.would_enable("tenfour_daemon::local", &Level::DEBUG));
        assert!(filter.would_enable("tenfour_daemon::local", &Level::INFO));
    }

    #[test]
    fn journal_lines_have_priority_prefix() {
        let prefixed_output = Arc::new(Mutex::new(Vec::new()));
        let unprefixed_output = Arc::new(Mutex::new(Vec::new()));
        for (output, has_priority_prefix) in [(&prefixed_output, true), (&unprefixed_output, false)]
        {
            let output = Arc::clone(output);
            let layer = tracing_subscriber::fmt::layer()
                .with_writer(move || SharedBuffer(Arc::clone(&output)))
                .with_ansi(false)
                .without_time()
                .map_event_format(|text_formatter| LineFormatter {
                    text_formatter,
                    has_priority_prefix,
                    is_json: &JSON_DISABLED,
                });
            tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
                tracing::error!("no disk\nand no node");
                tracing::warn!("late");
                tracing::info!("ready");
                tracing::debug!("a detail");
            });
        }
        let to_text =
            |output: &Mutex<Vec<u8>>| String::from_utf8(output.lock().unwrap().clone()).unwrap();
        let prefixed_text = to_text(&prefixed_output);
        let unprefixed_text = to_text(&unprefixed_output);
        let priorities: Vec<_> = prefixed_text.lines().map(|line| &line[..3]).collect();
        assert_eq!(priorities, ["<3>", "<3>", "<4>", "<6>", "<7>"]);
        let stripped_text: String = prefixed_text
            .lines()
            .map(|line| format!("{}\n", &line[3..]))
            .collect();
        assert_eq!(stripped_text, unprefixed_text);
    }

    #[test]
    fn json_event_is_one_line_with_fields() {
        let output = Arc::new(Mutex::new(Vec::new()));
        let buffer = Arc::clone(&output);
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(move || SharedBuffer(Arc::clone(&buffer)))
            .with_ansi(false)
            .map_event_format(|text_formatter| LineFormatter {
                text_formatter,
                has_priority_prefix: true,
                is_json: &JSON_ENABLED,
            });
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            let _disk_span = tracing::error_span!("disk", directory = %"/mnt/1").entered();
            tracing::warn!(target_id = %"t1", left = 7, "late\n\"again\"");
        });
        let text = String::from_utf8(output.lock().unwrap().clone()).unwrap();
        let event_json: Value = serde_json::from_str(text.strip_prefix("<4>").unwrap()).unwrap();
        assert!(
            text.lines().count() == 1 && event_json["time"].as_str().unwrap().ends_with('Z'),
            "{text}"
        );
        assert_eq!(
            (&event_json["level"], &event_json["message"]),
            (&json!("WARN"), &json!("late\n\"again\""))
        );
        assert_eq!(event_json["fields"], json!({"target_id": "t1", "left": 7}));
        assert_eq!(
            event_json["spans"][0],
            json!({"name": "disk", "fields": "directory=/mnt/1"})
        );
    }

    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn noisy_libraries_stay_quiet_unless_filter_names_them() {
        assert!(
            !parse_filter(FILTER_ENV_VAR, "debug")
                .unwrap()
                .would_enable("openraft::core", &Level::INFO)
        );
        assert!(
            parse_filter(FILTER_ENV_VAR, "info,openraft=debug")
                .unwrap()
                .would_enable("openraft::core", &Level::DEBUG)
        );
    }

    #[test]
    fn s3s_output_is_never_logged() {
        for directives in ["trace", "s3s=debug", "info,s3s::ops::signature=trace"] {
            assert!(
                !parse_filter(FILTER_ENV_VAR, directives)
                    .unwrap()
                    .would_enable("s3s::ops::signature", &Level::ERROR),
                "{directives}"
            );
        }
    }

    #[test]
    fn invalid_level_is_named_in_error() {
        for invalid_filter in ["inof", "tenfour_node", "info,sled=loud", "a=b=info"] {
            assert!(
                parse_filter(FILTER_ENV_VAR, invalid_filter)
                    .unwrap_err()
                    .to_string()
                    .contains("is not a log level"),
                "{invalid_filter}"
            );
        }
    }
}
