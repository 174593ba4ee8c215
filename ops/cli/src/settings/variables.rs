//! The environment variable layer.
//!
//! Kubernetes injects variables named after each service into every container of a namespace. With a service called `cairn`,
//! these share the prefix and must be ignored, or the node would reject them as unknown settings.

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};

/// Prefix of all settings variables. Two underscores separate sections and keys.
pub const VARIABLE_PREFIX: &str = "CAIRN_";

/// Variables with the prefix that belong to command-line options.
const CLI_VARIABLES: &[&str] = &["config", "endpoints", "output", "deadline"];

/// figment provider for `CAIRN_*` variables.
pub(super) struct VariableLayer<'a>(pub &'a [(String, String)]);

impl VariableLayer<'_> {
    pub const NAME: &'static str = "variables";
}

impl Provider for VariableLayer<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::named(Self::NAME)
    }

    fn data(&self) -> figment::error::Result<Map<Profile, Dict>> {
        let mut all = Dict::new();
        for (name, text) in self.0 {
            let Some(key) = key_of(name) else { continue };
            let nested = figment::util::nest(&key, value_of(text));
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

/// The dotted key that a variable sets, or `None` if it is not a setting.
fn key_of(name: &str) -> Option<String> {
    let rest = name.strip_prefix(VARIABLE_PREFIX)?.to_lowercase();
    let is_setting = !CLI_VARIABLES.contains(&rest.as_str()) && !is_kubernetes_variable(&rest);
    is_setting.then(|| rest.replace("__", "."))
}

/// Whether the name matches a Kubernetes service variable: `.._SERVICE_HOST`, `.._SERVICE_PORT[_<NAME>]`, `.._PORT` or
/// `.._PORT_<NUMBER>_<PROTOCOL>[_PROTO|_PORT|_ADDR]`. No top-level setting has such a name.
fn is_kubernetes_variable(rest: &str) -> bool {
    // Restore the separator, because the service name may be just the prefix.
    let rest = format!("_{rest}");
    let of_a_port = |(_, port): (&str, &str)| port.split_once('_').is_some_and(|(number, _)| number.parse::<u16>().is_ok());
    !rest.contains("__")
        && (rest.ends_with("_service_host")
            || rest.ends_with("_port")
            || rest.contains("_service_port_")
            || rest.rsplit_once("_port_").is_some_and(of_a_port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_names_map_to_keys() {
        assert_eq!(key_of("CAIRN_LIMITS__REPLAYS_MAX").as_deref(), Some("limits.replays_max"));
        assert_eq!(key_of("CAIRN_INSECURE").as_deref(), Some("insecure"));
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
            "CAIRN_PEERS_PORT_7201_TCP_ADDR",
            "CAIRN_NODE_PORT_PORT_7101_TCP",
            "CAIRN_PORT_FORWARD_PORT_7101_TCP_PROTO",
        ] {
            assert_eq!(key_of(name), None, "{name}");
        }
    }

    #[test]
    fn variable_with_a_single_underscore_is_still_a_key() {
        assert_eq!(key_of("CAIRN_LISTEN_CLIENT").as_deref(), Some("listen_client"));
        assert_eq!(key_of("CAIRN_LISTEN__PORT").as_deref(), Some("listen.port"));
    }
}
