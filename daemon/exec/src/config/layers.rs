//! Merges the configuration layers: file, then environment, then flags. Each overrides the previous
//! one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::settings::Settings;
use super::table::{self, Mutability, SETTINGS, Setting, find};
use super::{file_errors, redis, secrets};

/// Prefix of the environment variables that hold settings.
const PREFIX: &str = "CORERING_";
/// Names the configuration file, like `--config`.
const CONFIG_VARIABLE: &str = "CORERING_CONFIG";
/// Prefix of test switches, which are not settings.
const TEST_PREFIX: &str = "CORERING_TEST_";
/// The credentials of library clients, which may share the server's environment.
const CLIENT_VARIABLES: [&str; 2] = ["CORERING_CLIENT_USER", "CORERING_CLIENT_PASSWORD"];

/// The layer that a value came from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    File(PathBuf),
    Environment,
    Flag,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfigError {
    CannotRead {
        path: PathBuf,
        reason: String,
    },
    NotToml {
        path: PathBuf,
        reason: String,
    },
    Unknown {
        name: String,
        source: Source,
        suggestion: Option<&'static str>,
    },
    /// A Redis setting that does not exist here, with advice on what to use instead.
    RedisOnly {
        name: String,
        source: Source,
        hint: &'static str,
    },
    /// One setting given under two spellings of its name.
    Duplicate {
        first: String,
        second: String,
        source: Source,
    },
    /// A list, table or date for a setting that does not accept one.
    WrongType {
        name: String,
        source: Source,
        found: &'static str,
        takes_list: bool,
    },
    InvalidValue {
        name: String,
        source: Source,
        value: String,
        reason: String,
    },
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |name: &str, source: &Source| match source {
            Source::File(path) => format!("{}: `{name}`", path.display()),
            Source::Environment => format!("the environment variable {name}"),
            Source::Flag => format!("--{name}"),
        };
        match self {
            ConfigError::CannotRead { path, reason } => write!(f, "cannot read {}: {reason}", path.display()),
            ConfigError::NotToml { path, reason } => write!(f, "{}: {reason}", path.display()),
            ConfigError::Unknown { name, source, suggestion } => {
                write!(f, "{} is not a setting", describe(name, source))?;
                match suggestion {
                    Some(suggestion) => write!(f, "; did you mean `{suggestion}`?"),
                    None => Ok(()),
                }
            }
            ConfigError::RedisOnly { name, source, hint } => {
                write!(f, "{} is not a setting: {hint}", describe(name, source))
            }
            ConfigError::Duplicate { first, second, source } => {
                write!(f, "{} is the same setting as `{first}`: specify only one", describe(second, source))
            }
            ConfigError::WrongType { name, source, found, takes_list } => {
                let expected =
                    if *takes_list { "a string or a list of strings" } else { "one string, number or boolean" };
                write!(f, "{} takes {expected}, not {found}", describe(name, source))
            }
            ConfigError::InvalidValue { name, source, value, reason } => {
                write!(f, "{} = {value:?}: {reason}", describe(name, source))
            }
        }
    }
}

impl std::error::Error for ConfigError {}

/// The values of one layer: each setting, its name as written, and its values.
type Layer = Vec<(&'static Setting, String, Vec<String>)>;

/// The loaded settings, and warnings for the operator.
#[derive(Debug)]
pub struct LoadedSettings {
    pub settings: Settings,
    pub warnings: Vec<String>,
}

/// Builds the settings from the defaults, the file (named by `file` or the environment),
/// `environment` and `flags`.
pub fn load(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    flags: Vec<(&'static Setting, Vec<String>)>,
) -> Result<LoadedSettings, ConfigError> {
    let mut variables: BTreeMap<String, String> =
        environment.into_iter().filter(|(name, _)| name.starts_with(PREFIX)).collect();
    let file = file.map(Path::to_path_buf).or_else(|| variables.get(CONFIG_VARIABLE).map(PathBuf::from));
    variables.remove(CONFIG_VARIABLE);
    let mut settings = Settings::default();
    let (mut layer, mut warnings) = environment_layer(variables);
    if let Some(path) = file {
        let layer = file_layer(&path, &mut warnings)?;
        apply(&mut settings, layer, &Source::File(path), &mut warnings)?;
    }
    // A variable that a flag overrides need not be valid, because other software also fills the
    // environment.
    layer.retain(|(setting, ..)| flags.iter().all(|(flag, _)| flag.name != setting.name));
    reject_duplicates(&layer, &Source::Environment)?;
    apply(&mut settings, layer, &Source::Environment, &mut warnings)?;
    let flags = flags.into_iter().map(|(setting, values)| (setting, setting.name.to_owned(), values)).collect();
    apply(&mut settings, flags, &Source::Flag, &mut warnings)?;
    if settings.maxmemory == 0 && settings.maxmemory_policy != corering_engine::EvictionPolicy::NoEviction {
        warnings.push("`maxmemory-policy` has no effect: `maxmemory` is 0, so nothing is evicted".to_owned());
    }
    warnings.extend(warn_rule_as_user_name(&settings.users));
    Ok(LoadedSettings { settings, warnings })
}

/// Warns about `user = ["name", "on", ">password"]`, which defines three users. Such names are
/// valid, so it is not an error.
fn warn_rule_as_user_name(users: &[String]) -> Option<String> {
    let is_rule = |line: &String| {
        line.starts_with(['#', '!', '~', '%', '&', '+', '-', '(']) || matches!(line.as_str(), "on" | "off" | "nopass")
    };
    let number = users.iter().position(is_rule)? + 1;
    Some(format!(
        "entry {number} of `user` starts with an ACL rule, which is taken as a user name; \
         write each user as one string: \"NAME on >PASSWORD RULE ...\""
    ))
}

fn reject_duplicates(layer: &Layer, source: &Source) -> Result<(), ConfigError> {
    for (index, (setting, name, _)) in layer.iter().enumerate() {
        if let Some((_, first, _)) = layer[..index].iter().find(|(other, ..)| other.name == setting.name) {
            return Err(ConfigError::Duplicate { first: first.clone(), second: name.clone(), source: source.clone() });
        }
    }
    Ok(())
}

fn apply(
    settings: &mut Settings,
    layer: Layer,
    source: &Source,
    warnings: &mut Vec<String>,
) -> Result<(), ConfigError> {
    for (setting, name, values) in layer {
        if setting.name == "encryption-key-file" && values.iter().any(String::is_empty) {
            warnings.push(format!(
                "`{name}` is empty, so it names no key; set `encryption-required` to refuse a start without encryption"
            ));
        }
        table::clear(setting, settings);
        for value in values {
            (setting.set)(settings, &value).map_err(|reason| ConfigError::InvalidValue {
                name: name.clone(),
                source: source.clone(),
                // Keep passwords out of the message.
                value: if secrets::is_secret(setting.name) { "…".to_owned() } else { value },
                reason: reason.0,
            })?;
        }
    }
    Ok(())
}

fn file_layer(path: &Path, warnings: &mut Vec<String>) -> Result<Layer, ConfigError> {
    let bytes = std::fs::read(path)
        .map_err(|reason| ConfigError::CannotRead { path: path.to_path_buf(), reason: reason.to_string() })?;
    let source = Source::File(path.to_path_buf());
    let not_toml = |reason| ConfigError::NotToml { path: path.to_path_buf(), reason };
    // Check the syntax first: for a redis.conf, that error is more useful than an encoding error.
    let text = String::from_utf8_lossy(&bytes);
    let table = DeTable::parse(&text).map_err(|reason| {
        not_toml(file_errors::syntax_error(&text, reason.span().map_or(0, |span| span.start), reason.message()))
    })?;
    if let Err(reason) = std::str::from_utf8(&bytes) {
        return Err(not_toml(file_errors::encoding_error(&bytes[..reason.valid_up_to()])));
    }
    let mut layer = Vec::new();
    for (name, value) in table.get_ref() {
        let name = name.get_ref().to_string();
        let setting = find_settable(&name, &source)?;
        let values = to_flag_values(value.get_ref(), setting).ok_or_else(|| ConfigError::WrongType {
            name: name.clone(),
            source: source.clone(),
            found: describe_type(value.get_ref(), setting),
            takes_list: setting.is_list,
        })?;
        if setting.is_text() && is_respelled(value, setting, &text) {
            warnings.push(format!(
                "{}: `{name}` has no quotes, so TOML reads it as a number, and the value in use differs from what is \
                 written (0x10 becomes 16, 1_000 becomes 1000); put it in quotes",
                path.display()
            ));
        }
        layer.push((setting, name, values));
    }
    reject_duplicates(&layer, &source)?;
    Ok(layer)
}

/// Whether `value` contains a number whose text as a setting differs from its spelling in `file`.
fn is_respelled(value: &Spanned<DeValue<'_>>, setting: &Setting, file: &str) -> bool {
    match value.get_ref() {
        DeValue::Array(items) => items.iter().any(|item| is_respelled(item, setting, file)),
        number @ (DeValue::Integer(_) | DeValue::Float(_)) => {
            to_flag_values(number, setting).is_some_and(|used| used != [&file[value.span()]])
        }
        _ => false,
    }
}

fn describe_type(value: &DeValue<'_>, setting: &Setting) -> &'static str {
    match value {
        DeValue::Array(_) if setting.is_list => "a list with other items",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
        DeValue::Datetime(_) => "a date",
        _ => "a number of this size",
    }
}

/// Converts a TOML value to the strings that the equivalent flags would carry.
fn to_flag_values(value: &DeValue<'_>, setting: &Setting) -> Option<Vec<String>> {
    match value {
        DeValue::String(text) => Some(vec![text.to_string()]),
        // Permissions are octal, as in a shell: 0o700 and 700 are the same.
        DeValue::Integer(n) if n.radix() == 10 || n.radix() == 8 && setting.value_name == "OCTAL" => {
            Some(vec![n.as_str().to_owned()])
        }
        DeValue::Integer(n) => Some(vec![i128::from_str_radix(n.as_str(), n.radix()).ok()?.to_string()]),
        DeValue::Float(number) => Some(vec![number.as_str().to_owned()]),
        DeValue::Boolean(b) => Some(vec![b.to_string()]),
        DeValue::Array(items) if setting.is_list => {
            let is_list = |item: &DeValue<'_>| matches!(item, DeValue::Array(_));
            let texts: Option<Vec<Vec<String>>> = items
                .iter()
                .map(|item| to_flag_values(item.get_ref(), setting).filter(|_| !is_list(item.get_ref())))
                .collect();
            Some(texts?.concat())
        }
        _ => None,
    }
}

/// Returns the variables that are settings, and warnings about the unrecognized ones.
fn environment_layer(variables: BTreeMap<String, String>) -> (Layer, Vec<String>) {
    let (mut layer, mut warnings) = (Vec::new(), Vec::new());
    for (variable, value) in variables {
        if variable.starts_with(TEST_PREFIX)
            || CLIENT_VARIABLES.contains(&variable.as_str())
            || is_service_discovery_variable(&variable, &value)
        {
            continue;
        }
        let name = variable.strip_prefix(PREFIX).unwrap_or_default();
        match find_settable(if name == "MAXMEMORY_BYTES" { "maxmemory" } else { name }, &Source::Environment) {
            // Earlier releases start with this variable and ignore it. An upgrade must not delete keys.
            Ok(_) if name.eq_ignore_ascii_case("maxmemory") => {
                warnings
                    .push(format!("`{variable}` is ignored; to limit the stored size, set {PREFIX}MAXMEMORY_BYTES"));
            }
            Ok(setting) => layer.push((setting, variable, vec![value])),
            Err(ConfigError::Unknown { source, suggestion, .. }) => {
                warnings.push(ConfigError::Unknown { name: variable, source, suggestion }.to_string());
            }
            Err(ConfigError::RedisOnly { source, hint, .. }) => {
                warnings.push(ConfigError::RedisOnly { name: variable, source, hint }.to_string());
            }
            Err(other) => warnings.push(other.to_string()),
        }
    }
    (layer, warnings)
}

/// Whether the variable comes from service discovery. Kubernetes and Docker links set such
/// variables for each neighbouring service, and one may be called `corering`:
/// `CORERING_SERVICE_HOST=10.0.0.11`, `CORERING_PORT=tcp://10.0.0.11:6380`,
/// `CORERING_PORT_6380_TCP_ADDR=10.0.0.11`, `CORERING_NAME=/web/corering`.
fn is_service_discovery_variable(variable: &str, value: &str) -> bool {
    let is_address = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    let describes_port = || {
        let (_, port) = variable.split_once("_PORT_")?;
        let (number, protocol) = port.split_once('_')?;
        let protocol = protocol.split('_').next()?;
        Some(number.parse::<u16>().is_ok() && matches!(protocol, "TCP" | "UDP" | "SCTP"))
    };
    variable.ends_with("_PORT") && is_address
        || variable.ends_with("_SERVICE_HOST")
        || variable.contains("_SERVICE_PORT")
        || variable.ends_with("_NAME") && value.starts_with('/')
        || variable.contains("_ENV_")
        || describes_port().unwrap_or(false)
}

fn find_settable(name: &str, source: &Source) -> Result<&'static Setting, ConfigError> {
    match find(name) {
        Some(setting) if matches!(setting.mutability, Mutability::AtStart | Mutability::AtRuntime) => Ok(setting),
        _ => Err(match redis::hint(name) {
            Some(hint) => ConfigError::RedisOnly { name: name.to_owned(), source: source.clone(), hint },
            None => ConfigError::Unknown {
                name: name.to_owned(),
                source: source.clone(),
                suggestion: closest_setting_name(name),
            },
        }),
    }
}

/// The setting whose name is most similar to `name`, if any is similar enough.
fn closest_setting_name(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    SETTINGS
        .iter()
        .filter(|setting| matches!(setting.mutability, Mutability::AtStart | Mutability::AtRuntime))
        .map(|setting| (strsim::jaro_winkler(&name, setting.name), setting.name))
        .filter(|(similarity, _)| *similarity > 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        file
    }

    /// Loads the settings and asserts that there are no warnings.
    fn load(
        file: Option<&Path>,
        environment: Vec<(String, String)>,
        flags: Vec<(&'static Setting, Vec<String>)>,
    ) -> Result<Settings, ConfigError> {
        super::load(file, environment, flags).map(|loaded| {
            assert_eq!(loaded.warnings, Vec::<String>::new());
            loaded.settings
        })
    }

    fn flag(name: &str, values: &[&str]) -> (&'static Setting, Vec<String>) {
        (find(name).unwrap(), values.iter().map(|value| (*value).to_owned()).collect())
    }

    #[test]
    fn precedence_is_flags_environment_file_defaults() {
        let file = file("port = 1\nmaxclients = 1\ntimeout = 1\nbind = ['::1', '10.0.0.1']\n");
        let settings = load(
            Some(file.path()),
            environment(&[("CORERING_MAXCLIENTS", "2"), ("CORERING_TIMEOUT", "2"), ("HOME", "/")]),
            vec![flag("timeout", &["3"])],
        )
        .unwrap();
        assert_eq!((settings.port, settings.maxclients, settings.timeout), (1, 2, 3));
        assert_eq!(settings.bind, ["::1", "10.0.0.1"]);
        assert_eq!(settings.tcp_keepalive, Settings::default().tcp_keepalive);
    }

    #[test]
    fn a_layer_replaces_the_list_of_addresses() {
        let settings =
            load(None, environment(&[("CORERING_BIND", "1.1.1.1,2.2.2.2")]), vec![flag("bind", &["::", "0.0.0.0"])]);
        assert_eq!(settings.unwrap().bind, ["::", "0.0.0.0"]);
        let settings = load(None, environment(&[("CORERING_BIND", "1.1.1.1,2.2.2.2")]), vec![]).unwrap();
        assert_eq!(settings.bind, ["1.1.1.1", "2.2.2.2"]);
    }

    #[test]
    fn the_environment_names_the_file() {
        let file = file("port = 77");
        let path = file.path().display().to_string();
        assert_eq!(load(None, environment(&[("CORERING_CONFIG", &path)]), vec![]).unwrap().port, 77);
    }

    #[test]
    fn unknown_settings_are_reported_by_name() {
        let path = file("prot = 1");
        let text = load(Some(path.path()), vec![], vec![]).unwrap_err().to_string();
        assert!(text.contains("`prot`") && text.contains("did you mean `port`?"), "{text}");
        // Only a warning, because other software also sets variables.
        let warnings = super::load(None, environment(&[("CORERING_SHARD", "1")]), vec![]).unwrap().warnings;
        assert!(warnings[0].contains("CORERING_SHARD") && warnings[0].contains("`shards`"), "{warnings:?}");
        assert!(load(None, environment(&[("CORERING_TEST_X", "1")]), vec![]).is_ok());
        let client = environment(&[("CORERING_CLIENT_USER", "u"), ("CORERING_CLIENT_PASSWORD", "p")]);
        assert_eq!(super::load(None, client, vec![]).unwrap().warnings, [""; 0]);
    }

    #[test]
    fn invalid_values_report_source_and_reason() {
        let path = file("port = 'abc'");
        let text = load(Some(path.path()), vec![], vec![]).unwrap_err().to_string();
        assert!(text.contains("`port` = \"abc\": argument couldn't be parsed into an integer"), "{text}");
        let path = file("[server]\nport = 1");
        assert!(load(Some(path.path()), vec![], vec![]).unwrap_err().to_string().contains("server"));
        let path = file("port = [1]");
        assert!(load(Some(path.path()), vec![], vec![]).is_err());
        let path = file("maxclients = 500.5");
        let text = load(Some(path.path()), vec![], vec![]).unwrap_err().to_string();
        assert!(text.contains("`maxclients` = \"500.5\""), "{text}");
        let path = file("port = ");
        assert!(matches!(load(Some(path.path()), vec![], vec![]), Err(ConfigError::NotToml { .. })));
        assert!(matches!(load(Some(Path::new("/no/such")), vec![], vec![]), Err(ConfigError::CannotRead { .. })));
    }

    #[test]
    fn service_discovery_variables_are_ignored() {
        let service = environment(&[
            ("CORERING_SERVICE_HOST", "10.0.0.11"),
            ("CORERING_SERVICE_PORT", "6380"),
            ("CORERING_SERVICE_PORT_CLIENTS", "6380"),
            ("CORERING_PORT", "tcp://10.0.0.11:6380"),
            ("CORERING_PORT_6380_TCP", "tcp://10.0.0.11:6380"),
            ("CORERING_PORT_6380_TCP_PROTO", "tcp"),
            ("CORERING_PORT_6380_TCP_PORT", "6380"),
            ("CORERING_PORT_6380_TCP_ADDR", "10.0.0.11"),
            ("CORERING_BACKUP_SERVICE_HOST", "10.0.0.12"),
            ("CORERING_BACKUP_PORT", "tcp://10.0.0.12:80"),
            ("CORERING_NAME", "/web/corering"),
            ("CORERING_ENV_PATH", "/bin"),
        ]);
        assert_eq!(load(None, service, vec![]).unwrap(), Settings::default());
        assert_eq!(load(None, environment(&[("CORERING_PORT", "7")]), vec![]).unwrap().port, 7);
        assert!(load(None, environment(&[("CORERING_PORT", "seven")]), vec![]).is_err());
        // A variable that a flag overrides is not parsed.
        assert_eq!(load(None, environment(&[("CORERING_PORT", "seven")]), vec![flag("port", &["8"])]).unwrap().port, 8);
    }

    #[test]
    fn values_accept_units_and_toml_number_formats() {
        let path = file("timeout = '30s'\nunixsocketperm = 0o750\nmemtable-bytes = 0x100000\nmaxclients = 1_000\n");
        let settings = load(Some(path.path()), vec![], vec![]).unwrap();
        assert_eq!((settings.timeout, settings.unixsocketperm), (30, 0o750));
        assert_eq!((settings.memtable_bytes, settings.maxclients), (Some(1 << 20), 1000));
    }

    #[test]
    fn duplicate_settings_are_rejected() {
        let path = file("tcp-keepalive = 5\ntcp_keepalive = 6\n");
        let text = load(Some(path.path()), vec![], vec![]).unwrap_err().to_string();
        assert!(text.contains("`tcp-keepalive`") && text.contains("`tcp_keepalive`"), "{text}");
    }

    #[test]
    fn the_maxmemory_variable_that_earlier_releases_ignored_sets_no_limit() {
        for (variable, bytes, warnings) in [("CORERING_MAXMEMORY", 0, 1), ("CORERING_MAXMEMORY_BYTES", 1024, 0)] {
            let loaded = super::load(None, vec![(variable.into(), "1kb".into())], vec![]).unwrap();
            assert_eq!((loaded.settings.maxmemory, loaded.warnings.len()), (bytes, warnings));
        }
    }

    #[test]
    fn redis_only_settings_get_a_hint() {
        for (line, hint) in [
            ("appendfsync = 'everysec'", "interval:1000"),
            ("save = ''", "leave it out"),
            ("hash_max_ziplist_entries = 5", "leave it out"),
        ] {
            let path = file(line);
            let text = load(Some(path.path()), vec![], vec![]).unwrap_err().to_string();
            assert!(text.contains(hint), "{text}");
        }
    }

    #[test]
    fn a_former_name_works_in_the_file_and_the_environment() {
        assert_eq!(load(Some(file("copies = 5").path()), vec![], vec![]).unwrap().replicas, 5);
        assert_eq!(load(None, environment(&[("CORERING_COPIES", "7")]), vec![]).unwrap().replicas, 7);
        let both = load(Some(file("copies = 5\nreplicas = 3").path()), vec![], vec![]);
        assert!(matches!(both, Err(ConfigError::Duplicate { .. })), "{both:?}");
    }

    #[test]
    fn the_packaged_systemd_config_loads() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/systemd/corering.toml");
        let settings = load(Some(&path), vec![], vec![]).unwrap();
        assert_eq!(settings.dir, Path::new("/var/lib/corering"));
        assert_eq!(settings.bind, ["127.0.0.1", "-::1"]);
        assert_eq!(settings.unixsocketperm, 0o770);
    }

    #[test]
    fn a_numeric_password_is_used_verbatim() {
        let settings = load(None, environment(&[("CORERING_REQUIREPASS", "0123")]), vec![]).unwrap();
        assert_eq!(settings.requirepass, format!("#{}", corering_acl::PasswordHash::of(b"0123")));
    }
}
