//! Makes the command line of etcd 3.4 to 3.7 one that `raftsman store` can parse: flags with one dash, flags with the prefix
//! `experimental-`, `ETCD_*` variables and a configuration file in YAML.
//!
//! Flags that mean nothing here are accepted and reported, so that scripts and unit files made for etcd work. `store/FLAGS.md`
//! lists the cases in which the start fails later, because ignoring a flag would be unsafe.

use anyhow::{Result, bail};
use clap::{ArgAction, Args, Command};
use std::collections::BTreeMap;
use std::ffi::OsString;

use super::Arguments;
use super::config_file;

/// The flag that contains the names of ignored settings; not for users.
const IGNORED: &str = "ignored-setting";
const CONFIG_FILE: &str = "config-file";
/// The only switch that is on by default. clap needs a value for it.
const STRICT_RECONFIG_CHECK: &str = "strict-reconfig-check";
/// Flags for which an empty value does not select the default.
const KEPT_IF_EMPTY: [&str; 4] =
    ["auto-compaction-retention", "initial-cluster-state", "initial-cluster-token", "name"];
const PREFIX: &str = "ETCD_";
const EXPERIMENTAL: &str = "experimental-";

/// etcd's flags without a value that have no effect here, each with the value that describes this store.
const SWITCHES: &[(&str, &str)] = &[
    ("auto-tls", "false"),
    ("cluster-active-size", "false"),
    ("cluster-remove-delay", "false"),
    ("cluster-sync-interval", "false"),
    ("compact-hash-check-enabled", "true"),
    ("config", "false"),
    ("debug", "false"),
    ("discovery-insecure-skip-tls-verify", "false"),
    ("discovery-insecure-transport", "true"),
    ("enable-distributed-tracing", "false"),
    ("enable-grpc-gateway", "false"),
    ("enable-lease-checkpoint", "true"),
    ("enable-lease-checkpoint-persist", "true"),
    ("enable-log-rotation", "false"),
    ("enable-pprof", "false"),
    ("enable-v2", "false"),
    ("force", "false"),
    ("initial-corrupt-check", "true"),
    ("initial-election-tick-advance", "true"),
    ("max-result-buffer", "false"),
    ("max-retry-attempts", "false"),
    ("memory-mlock", "false"),
    ("peer-auto-tls", "false"),
    ("peer-election-timeout", "false"),
    ("peer-heartbeat-interval", "false"),
    ("peer-skip-client-san-verification", "false"),
    ("pre-vote", "true"),
    ("retry-interval", "false"),
    ("snapshot", "false"),
    ("socket-reuse-address", "true"),
    ("socket-reuse-port", "false"),
    ("stop-grpc-service-on-defrag", "false"),
    ("test.coverprofile", "false"),
    ("test.outputdir", "false"),
    ("txn-mode-write-with-shared-buffer", "true"),
    ("unsafe-no-fsync", "false"),
    ("v", "false"),
    ("version", "false"),
    ("vv", "false"),
];

/// etcd's flags with a value that have no effect here, each with the value that describes this store; empty if there is none.
const VALUES: &[(&str, &str)] = &[
    ("auth-token", "simple"),
    ("auth-token-ttl", "300"),
    ("backend-batch-interval", ""),
    ("backend-batch-limit", ""),
    ("backend-bbolt-freelist-type", ""),
    ("bcrypt-cost", ""),
    ("bootstrap-defrag-threshold-megabytes", "0"),
    ("client-cert-file", ""),
    ("client-key-file", ""),
    ("compaction-batch-limit", ""),
    ("compaction-sleep-interval", ""),
    ("cors", "*"),
    ("discovery", ""),
    ("discovery-cacert", ""),
    ("discovery-cert", ""),
    ("discovery-dial-timeout", ""),
    ("discovery-endpoints", ""),
    ("discovery-fallback", "exit"),
    ("discovery-keepalive-time", ""),
    ("discovery-keepalive-timeout", ""),
    ("discovery-key", ""),
    ("discovery-password", ""),
    ("discovery-proxy", ""),
    ("discovery-request-timeout", ""),
    ("discovery-srv", ""),
    ("discovery-srv-name", ""),
    ("discovery-token", ""),
    ("discovery-user", ""),
    ("distributed-tracing-address", ""),
    ("distributed-tracing-instance-id", ""),
    ("distributed-tracing-sampling-rate", ""),
    ("distributed-tracing-service-name", ""),
    ("downgrade-check-time", ""),
    ("enable-v2v3", ""),
    ("feature-gates", ""),
    ("grpc-keepalive-min-time", ""),
    ("log-output", "stderr"),
    ("log-package-levels", ""),
    ("log-rotation-config-json", ""),
    ("logger", "zap"),
    ("max-snapshots", ""),
    ("max-wals", ""),
    ("metrics", "basic"),
    ("proxy", "off"),
    ("proxy-dial-timeout", ""),
    ("proxy-failure-wait", ""),
    ("proxy-read-timeout", ""),
    ("proxy-refresh-interval", ""),
    ("proxy-write-timeout", ""),
    ("raft-read-timeout", ""),
    ("raft-write-timeout", ""),
    ("self-signed-cert-validity", ""),
    ("snapshot-count", ""),
    ("v2-deprecation", ""),
    ("warning-apply-duration", ""),
    ("warning-unary-request-duration", ""),
];

/// The syntax and the handling of a flag.
#[derive(Clone, Copy)]
struct Flag {
    has_value: bool,
    effect: Effect,
}

#[derive(Clone, Copy)]
enum Effect {
    /// `raftsman store` has this flag.
    Used,
    /// No effect; reported unless it has this value.
    Ignored(&'static str),
}

/// Settings by the name of their flag.
pub(super) type Settings = BTreeMap<String, String>;

/// Replaces the arguments of `raftsman store`. Those of other commands are returned unchanged.
///
/// # Errors
/// A flag is unknown, lacks its value, or is also set by a variable.
pub(crate) fn expand(
    arguments: Vec<OsString>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<OsString>> {
    let is_help = |argument: &OsString| ["-h", "-help", "--help"].iter().any(|help| argument == help);
    if arguments.get(1).is_none_or(|command| command != "store") || arguments.iter().any(is_help) {
        return Ok(arguments);
    }
    let text = |argument: &OsString| argument.to_str().map(str::to_owned);
    let Some(given) = arguments[2..].iter().map(text).collect::<Option<Vec<String>>>() else {
        bail!("an argument is not valid UTF-8");
    };
    let variables: Settings = environment
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, value)| name.starts_with(PREFIX) && !value.is_empty())
        .collect();
    let known = known();
    let mut settings = parse(&given, &known)?;
    // Only the flag counts: images often set `ETCD_VERSION`.
    if settings.get("version").is_some_and(|value| parse_bool(value) == Some(true)) {
        return Ok(vec![arguments[0].clone(), "--version".into()]);
    }
    let mut ignored = Vec::new();
    match settings.get(CONFIG_FILE).filter(|path| !path.is_empty()).or(variables.get(&variable(CONFIG_FILE))) {
        // As in etcd, everything else is ignored then.
        Some(path) => settings = config_file::read(path.as_ref())?,
        None => add_variables(&mut settings, variables, &known, &mut ignored)?,
    }
    let mut expanded = arguments[..2].to_vec();
    for (name, value) in settings {
        let Some((name, flag)) = lookup(&known, &name) else {
            ignored.push(name);
            continue;
        };
        let same = |described: &str| match flag.has_value {
            true => value == described,
            false => parse_bool(&value) == parse_bool(described),
        };
        match flag.effect {
            Effect::Used if flag.has_value && value.is_empty() && !KEPT_IF_EMPTY.contains(&name) => {}
            Effect::Used if flag.has_value => expanded.push(format!("--{name}={value}").into()),
            Effect::Used => match parse_bool(&value) {
                Some(on) if name == STRICT_RECONFIG_CHECK => expanded.push(format!("--{name}={on}").into()),
                Some(true) => expanded.push(format!("--{name}").into()),
                Some(false) => {}
                None => bail!("--{name}: {value:?} is neither true nor false"),
            },
            Effect::Ignored(described) if same(described) => {}
            Effect::Ignored(_) => ignored.push(name.to_owned()),
        }
    }
    expanded.extend(ignored.into_iter().map(|name| format!("--{IGNORED}={name}").into()));
    Ok(expanded)
}

/// All flags of etcd and of this command.
fn known() -> BTreeMap<String, Flag> {
    let command = Arguments::augment_args(Command::new("store"));
    let used = command.get_arguments().filter_map(|argument| {
        let has_value =
            !matches!(argument.get_action(), ArgAction::SetTrue) && argument.get_long() != Some(STRICT_RECONFIG_CHECK);
        Some((argument.get_long()?.to_owned(), Flag { has_value, effect: Effect::Used }))
    });
    let flag = |name: &str, has_value, effect| (name.to_owned(), Flag { has_value, effect });
    let switches = SWITCHES.iter().map(|(name, value)| flag(name, false, Effect::Ignored(value)));
    let values = VALUES.iter().map(|(name, value)| flag(name, true, Effect::Ignored(value)));
    used.chain(switches).chain(values).collect()
}

/// The name that a setting has in etcd 3.7.
pub(super) fn current_name(name: &str) -> &str {
    match name.strip_prefix(EXPERIMENTAL).unwrap_or(name) {
        "snapshot-catch-up-entries" => "snapshot-catchup-entries",
        name => name,
    }
}

/// Finds a flag under its current name or its former one, and returns the current one.
fn lookup<'a>(known: &'a BTreeMap<String, Flag>, name: &'a str) -> Option<(&'a str, Flag)> {
    let current = current_name(name);
    known.get(current).map(|flag| (current, *flag))
}

/// Reads flags as the programs of Go do.
fn parse(arguments: &[String], known: &BTreeMap<String, Flag>) -> Result<Settings> {
    let mut settings = Settings::new();
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let Some(flag) = argument.strip_prefix("--").or(argument.strip_prefix('-')).filter(|flag| !flag.is_empty())
        else {
            bail!("{argument:?} is not a valid flag");
        };
        let (name, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value.to_owned())));
        let Some((name, flag)) = lookup(known, name) else {
            bail!("unknown flag --{name}; `raftsman store --help` lists the flags");
        };
        let value = match value {
            Some(value) => value,
            None if !flag.has_value => "true".to_owned(),
            None => match arguments.next() {
                Some(value) => value.clone(),
                None => bail!("--{name} needs a value"),
            },
        };
        settings.insert(name.to_owned(), value);
    }
    Ok(settings)
}

/// Adds the variables of flags that were not given.
fn add_variables(
    settings: &mut Settings,
    mut variables: Settings,
    known: &BTreeMap<String, Flag>,
    ignored: &mut Vec<String>,
) -> Result<()> {
    for name in known.keys() {
        for name in [name.clone(), format!("{EXPERIMENTAL}{name}")] {
            let Some(value) = variables.remove(&variable(&name)) else { continue };
            let current = name.strip_prefix(EXPERIMENTAL).unwrap_or(&name);
            if settings.insert(current.to_owned(), value).is_some() {
                bail!("both --{current} and {} are set: remove one of them", variable(&name));
            }
        }
    }
    ignored.extend(variables.into_keys());
    Ok(())
}

/// The variable that sets a flag.
fn variable(flag: &str) -> String {
    format!("{PREFIX}{}", flag.replace('-', "_").to_uppercase())
}

/// Reads a truth value as Go does.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(arguments: &str, variables: &[(&str, &str)]) -> Result<Vec<String>> {
        let arguments = ["raftsman", "store"].into_iter().chain(arguments.split_whitespace()).map(OsString::from);
        let variables = variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
        let expanded = expand(arguments.collect(), variables)?;
        Ok(expanded[2..].iter().map(|argument| argument.to_str().unwrap().to_owned()).collect())
    }

    #[test]
    fn flags_of_etcd_are_used_or_reported() {
        let unit_file = "-name a --client-cert-auth=true --log-level warn --snapshot-count=10000 --pre-vote \
            --experimental-watch-progress-notify-interval=5s --peer-client-cert-auth=false --logger=zap";
        let expected = [
            "--client-cert-auth",
            "--log-level=warn",
            "--name=a",
            "--watch-progress-notify-interval=5s",
            "--ignored-setting=snapshot-count",
        ];
        assert_eq!(expanded(unit_file, &[]).unwrap(), expected);
    }

    #[test]
    fn variables_set_flags_that_are_not_given() {
        let variables =
            [("ETCD_NAME", "b"), ("ETCD_DATA_DIR", ""), ("ETCD_PORT", "tcp://10.0.0.1:2379"), ("HOME", "/")];
        assert_eq!(expanded("", &variables).unwrap(), ["--name=b", "--ignored-setting=ETCD_PORT"]);
        let both = expanded("--name=a", &variables).unwrap_err().to_string();
        assert_eq!(both, "both --name and ETCD_NAME are set: remove one of them");
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for (arguments, error) in [
            ("--nonsense", "unknown flag --nonsense; `raftsman store --help` lists the flags"),
            ("--name", "--name needs a value"),
            ("store", "\"store\" is not a valid flag"),
        ] {
            assert_eq!(expanded(arguments, &[]).unwrap_err().to_string(), error);
        }
        assert_eq!(expanded("--discovery-srv= --auto-tls=false --force-new-cluster=0", &[]).unwrap(), [""; 0]);
    }

    #[test]
    fn a_configuration_file_replaces_flags_and_variables() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "name: c\nsnapshot-count: 5\n").unwrap();
        let path = file.path().to_str().unwrap();
        let arguments = format!("--name a --config-file {path}");
        assert_eq!(
            expanded(&arguments, &[("ETCD_NAME", "b")]).unwrap(),
            ["--name=c", "--ignored-setting=snapshot-count"]
        );
    }

    /// Flags of etcd 3.4, 3.5, 3.6 and 3.7.
    const ALL: &str = "
        advertise-client-urls auth-token auth-token-ttl auto-compaction-mode auto-compaction-retention auto-tls
        backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bcrypt-cost
        bootstrap-defrag-threshold-megabytes cert-file cipher-suites client-cert-allowed-hostname
        client-cert-auth client-cert-file client-crl-file client-key-file compact-hash-check-time
        compaction-batch-limit compaction-sleep-interval config-file corrupt-check-time cors data-dir debug
        discovery discovery-cacert discovery-cert discovery-dial-timeout discovery-endpoints discovery-fallback
        discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time
        discovery-keepalive-timeout discovery-key discovery-password discovery-proxy discovery-request-timeout
        discovery-srv discovery-srv-name discovery-token discovery-user distributed-tracing-address
        distributed-tracing-instance-id distributed-tracing-sampling-rate distributed-tracing-service-name
        downgrade-check-time election-timeout enable-distributed-tracing enable-grpc-gateway enable-log-rotation
        enable-pprof enable-v2 experimental-backend-bbolt-freelist-type
        experimental-bootstrap-defrag-threshold-megabytes experimental-compact-hash-check-enabled
        experimental-compact-hash-check-time experimental-compaction-batch-limit
        experimental-compaction-sleep-interval experimental-corrupt-check-time
        experimental-distributed-tracing-address experimental-distributed-tracing-instance-id
        experimental-distributed-tracing-sampling-rate experimental-distributed-tracing-service-name
        experimental-downgrade-check-time experimental-enable-distributed-tracing
        experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist
        experimental-enable-v2v3 experimental-initial-corrupt-check experimental-memory-mlock
        experimental-peer-skip-client-san-verification experimental-snapshot-catchup-entries
        experimental-stop-grpc-service-on-defrag experimental-txn-mode-write-with-shared-buffer
        experimental-warning-apply-duration experimental-warning-unary-request-duration
        experimental-watch-progress-notify-interval feature-gates force-new-cluster grpc-keepalive-interval
        grpc-keepalive-min-time grpc-keepalive-timeout heartbeat-interval host-whitelist
        initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token
        initial-election-tick-advance key-file listen-client-http-urls listen-client-urls listen-metrics-urls
        listen-peer-urls log-format log-level log-outputs log-package-levels log-rotation-config-json logger
        max-concurrent-streams max-learners max-request-bytes max-snapshots max-txn-ops max-wals memory-mlock
        metrics name peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file
        peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-crl-file peer-key-file
        peer-skip-client-san-verification peer-trusted-ca-file pre-vote proxy proxy-dial-timeout
        proxy-failure-wait proxy-read-timeout proxy-refresh-interval proxy-write-timeout quota-backend-bytes
        raft-read-timeout raft-write-timeout self-signed-cert-validity snapshot-catchup-entries snapshot-count
        socket-reuse-address socket-reuse-port strict-reconfig-check tls-max-version tls-min-version
        trusted-ca-file unsafe-no-fsync v2-deprecation wal-dir warning-apply-duration
        warning-unary-request-duration watch-progress-notify-interval
    ";

    #[test]
    fn all_flags_of_etcd_are_known() {
        let known = known();
        let unknown = ALL.split_whitespace().filter(|name| lookup(&known, name).is_none());
        assert_eq!(unknown.collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn every_flag_is_listed_once() {
        let command = Arguments::augment_args(Command::new("store"));
        let used = command.get_arguments().filter_map(clap::Arg::get_long).count();
        assert_eq!(known().len(), used + SWITCHES.len() + VALUES.len());
    }

    #[test]
    fn an_empty_value_selects_the_default() {
        for name in ["cert-file", "config-file", "data-dir", "listen-client-urls", "log-format", "log-level"] {
            assert_eq!(expanded(&format!("--{name}="), &[]).unwrap(), [""; 0]);
        }
        assert_eq!(expanded("--initial-cluster-token=", &[]).unwrap(), ["--initial-cluster-token="]);
    }

    #[test]
    fn legacy_flags_are_accepted() {
        let expected = ["--snapshot-catchup-entries=7", "--ignored-setting=retry-interval", "--ignored-setting=v"];
        assert_eq!(expanded("-v --retry-interval=5 --snapshot-catch-up-entries 7", &[]).unwrap(), expected);
    }

    #[test]
    fn the_version_is_requested_by_the_flag_and_not_by_the_variable() {
        let arguments = ["raftsman", "store", "-version"].map(OsString::from).to_vec();
        assert_eq!(expand(arguments, std::iter::empty()).unwrap(), ["raftsman", "--version"].map(OsString::from));
        assert_eq!(expanded("", &[("ETCD_VERSION", "3.7.1")]).unwrap(), ["--ignored-setting=version"]);
    }
}
