//! The environment variable layer.
//!
//! A variable that looks like a misspelled setting is an error. Others share the prefix by chance, such as `CAIRN_VERSION` in an
//! image, and get a warning. Kubernetes injects variables named after each service into every container of a namespace; those of
//! services called `cairn` or `cairn-*` are ignored silently.

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};

use super::{Flag, Problem};
use crate::client::credentials;

/// Prefix of all settings variables. Two underscores separate sections and keys.
pub const VARIABLE_PREFIX: &str = "CAIRN_";

/// Variables with the prefix that belong to command-line options.
const CLI_VARIABLES: &[&str] = &["config", "context", "endpoints", "output", "deadline", "token"];

/// Keys that also have a variable without their section, named after their flag.
const SHORT_KEYS: &[&str] = &["discovery.cluster_name", "discovery.peers", "discovery.advertise_host", "auth.allow_anonymous"];

/// A name may differ from a key by one edit for this many letters, and by two edits at most, to count as a misspelling.
const LETTERS_PER_EDIT: usize = 5;

/// The `CAIRN_*` variables by what they mean.
#[derive(Default)]
pub(super) struct Classified {
    pub layer: VariableLayer,
    /// The variables of [`SHORT_KEYS`], which rank between the others and the real flags.
    pub flags: Vec<Flag>,
    pub problems: Vec<Problem>,
    pub warnings: Vec<Problem>,
}

/// Classifies `variables` by comparing their names with the dotted `keys` of all settings.
pub(super) fn classify(variables: &[(String, String)], keys: &[String]) -> Classified {
    let mut classified = Classified::default();
    for (name, value) in variables {
        let Some(rest) = name.strip_prefix(VARIABLE_PREFIX).map(str::to_lowercase) else { continue };
        if [CLI_VARIABLES, credentials::OPTIONS].concat().contains(&rest.as_str()) || is_kubernetes_variable(&rest, value) {
            continue;
        }
        if let Some(key) = keys.iter().find(|key| short_name(key) == Some(&rest)) {
            // Always text, so that a name may be a number. An empty variable counts as unset.
            let flag = Flag { key: key.clone(), value: toml::Value::String(value.clone()).to_string(), name: name.clone() };
            classified.flags.extend((!value.is_empty()).then_some(flag));
            continue;
        }
        let key = rest.replace("__", ".");
        let problem = |message: String| Problem { location: name.clone(), key: String::new(), message };
        let is_known = keys.iter().any(|known| *known == key || known.strip_prefix(&key).is_some_and(|end| end.starts_with('.')));
        let in_section =
            |known: &&String| known.split_once('.').is_some_and(|(section, _)| rest.starts_with(&format!("{section}_")));
        let mut similar = similar(&rest, keys);
        // A node that ignored this one would start without its file.
        if rest.starts_with("config_") || strsim::osa_distance(&rest, "config") <= 1 {
            similar.push(format!("`{}`", variable("config")));
        }
        if !is_known && !similar.is_empty() {
            classified.problems.push(problem(format!("unknown variable; did you mean {}?", similar.join(" or "))));
        } else if is_known || key.contains('.') {
            // An unknown key is reported later, with the keys of its section.
            classified.layer.0.push((key, value.clone()));
        } else if let Some(example) = keys.iter().find(in_section).filter(|_| !rest.ends_with("_port")) {
            let example = variable(example);
            classified
                .problems
                .push(problem(format!("unknown variable; two underscores follow a section's name, as in `{example}`")));
        } else {
            // This includes every `*_PORT`, because container platforms set such variables.
            classified.warnings.push(problem("ignored, because it is not a setting".to_owned()));
        }
    }
    classified
}

/// The variables, in backticks, of the keys that are closest to `name`, if they nearly match it or it lacks only their section.
fn similar(name: &str, keys: &[String]) -> Vec<String> {
    let letters = |text: &str| text.replace(['_', '.', '-'], "");
    let name = letters(name);
    let edits = |key: &String| {
        let forms = [key.as_str(), key.rsplit('.').next().unwrap_or(key)].map(letters);
        let near = |form: &String| {
            Some(strsim::osa_distance(&name, form)).filter(|edits| *edits <= (form.len() / LETTERS_PER_EDIT).min(2))
        };
        forms.iter().filter_map(near).min()
    };
    let Some(fewest) = keys.iter().filter_map(edits).min() else { return Vec::new() };
    keys.iter()
        .filter(|key| edits(key) == Some(fewest))
        .map(|key| format!("`{}`", variable(short_name(key).unwrap_or(key))))
        .collect()
}

fn short_name(key: &str) -> Option<&str> {
    key.split_once('.').filter(|_| SHORT_KEYS.contains(&key)).map(|(_, name)| name)
}

/// figment provider for variables, as dotted keys and their values.
#[derive(Default)]
pub(super) struct VariableLayer(Vec<(String, String)>);

impl VariableLayer {
    pub const NAME: &'static str = "variables";
}

impl Provider for VariableLayer {
    fn metadata(&self) -> Metadata {
        Metadata::named(Self::NAME)
    }

    fn data(&self) -> figment::error::Result<Map<Profile, Dict>> {
        let mut all = Dict::new();
        for (key, text) in &self.0 {
            let nested = figment::util::nest(key, value_of(text));
            merge(&mut all, nested.into_dict().unwrap_or_default());
        }
        Ok(Profile::Default.collect(all))
    }
}

/// Parses a variable's value. Values with escapes use the flag parser, because figment 0.10 confuses character and byte offsets.
/// After a non-ASCII character it drops text, or panics and prints the value, which may be the secret.
fn value_of(text: &str) -> Value {
    if text.contains('\\') {
        return Value::serialize(super::flag_value(text)).expect("figment can represent every TOML value");
    }
    text.parse().expect("parsing falls back to a string")
}

/// Deep-merges `from` into `into`.
fn merge(into: &mut Dict, from: Dict) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Dict(_, below)), Value::Dict(_, more)) => merge(below, more),
            (_, value) => {
                into.insert(key, value);
            }
        }
    }
}

/// The name of the variable for a key.
pub(super) fn variable(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.replace('.', "__").to_uppercase())
}

/// Whether the name matches a Kubernetes service variable: `.._SERVICE_HOST`, `.._SERVICE_PORT[_<NAME>]`, `.._PORT` with a URL,
/// or `.._PORT_<NUMBER>_<PROTOCOL>[_PROTO|_PORT|_ADDR]`. No top-level setting has such a name.
fn is_kubernetes_variable(rest: &str, value: &str) -> bool {
    // Restore the separator, because the service name may be just the prefix.
    let rest = format!("_{rest}");
    let of_a_port = |(_, port): (&str, &str)| port.split_once('_').is_some_and(|(number, _)| number.parse::<u16>().is_ok());
    !rest.contains("__")
        && (rest.ends_with("_service_host")
            || rest.ends_with("_service_port")
            || (rest.ends_with("_port") && value.contains("://"))
            || rest.contains("_service_port_")
            || rest.rsplit_once("_port_").is_some_and(of_a_port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classified(name: &str, value: &str) -> Classified {
        let all = crate::settings::listing::effective(&cairn_node::Settings::default(), |_| String::new());
        classify(&[(name.to_owned(), value.to_owned())], &all.into_iter().map(|each| each.key).collect::<Vec<_>>())
    }

    #[test]
    fn variable_names_map_to_keys() {
        for key in ["limits.replays_max", "insecure", "data_dir", "advertise.client", "cluster.founders", "node", "listen.port"] {
            assert_eq!(classified(&variable(key), "1").layer.0, [(key.to_owned(), "1".to_owned())]);
        }
        assert_eq!(variable("limits.replays_max"), "CAIRN_LIMITS__REPLAYS_MAX");
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        for name in [
            "CAIRN_SERVICE_HOST",
            "CAIRN_SERVICE_PORT",
            "CAIRN_SERVICE_PORT_CLIENT",
            "CAIRN_PORT",
            "CAIRN_PORT_7101_TCP",
            "CAIRN_PORT_7101_TCP_PROTO",
            "CAIRN_PORT_7101_TCP_PORT",
            "CAIRN_PORT_7101_TCP_ADDR",
            "CAIRN_PEERS_SERVICE_HOST",
            "CAIRN_CLUSTER_SERVICE_HOST",
            "CAIRN_NODE_1_SERVICE_PORT",
            "CAIRN_PEERS_PORT_7201_TCP_ADDR",
            "CAIRN_NODE_PORT_PORT_7101_TCP",
            "CAIRN_PORT_FORWARD_PORT_7101_TCP_PROTO",
        ] {
            let Classified { layer, problems, warnings, .. } =
                classified(name, if name == "CAIRN_PORT" { "tcp://10.0.0.1:7101" } else { "1" });
            assert!(layer.0.is_empty() && problems.is_empty() && warnings.is_empty(), "{name}");
        }
    }

    #[test]
    fn misspelled_variable_is_an_error_with_a_hint() {
        for (name, hint) in [
            ("CAIRN_NODE_ID", "did you mean `CAIRN_NODE__ID`?"),
            ("CAIRN_DATADIR", "did you mean `CAIRN_DATA_DIR`?"),
            ("CAIRN_DATA__DIR", "did you mean `CAIRN_DATA_DIR`?"),
            ("CAIRN_INSECRUE", "did you mean `CAIRN_INSECURE`?"),
            ("CAIRN_SECRET", "did you mean `CAIRN_CLUSTER__SECRET`?"),
            ("CAIRN_LISTEN__CLINET", "did you mean `CAIRN_LISTEN__CLIENT`?"),
            ("CAIRN_PEERSS", "did you mean `CAIRN_PEERS`?"),
            ("CAIRN_CLUSTER__NAME", "did you mean `CAIRN_CLUSTER_NAME`?"),
            ("CAIRN_NODE_NAME", "as in `CAIRN_NODE__ID`"),
        ] {
            let problems = classified(name, "1").problems;
            assert!(
                matches!(&problems[..], [problem] if problem.location == name && problem.message.ends_with(hint)),
                "{problems:?}"
            );
        }
    }

    #[test]
    fn unrelated_variable_is_a_warning() {
        for name in ["CAIRN_VERSION", "CAIRN_HOME", "CAIRN_NAME", "CAIRN_IP", "CAIRN_IMAGE", "CAIRN_PORT", "CAIRN_LISTEN_PORT"] {
            let Classified { layer, problems, warnings, .. } = classified(name, "1");
            assert!(layer.0.is_empty() && problems.is_empty() && warnings.len() == 1, "{name}");
        }
    }

    #[test]
    fn misspelled_config_variable_is_an_error() {
        for name in ["CAIRN_CONFG", "CAIRN_CONFIG_FILE"] {
            let classified = classify(&[(name.to_owned(), "cairn.toml".to_owned())], &["data_dir".to_owned()]);
            assert!(matches!(&classified.problems[..], [problem] if problem.message.contains("`CAIRN_CONFIG`")), "{name}");
        }
    }
}
