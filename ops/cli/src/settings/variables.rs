//! The layer of environment variables: which of them set something, and which only share the prefix.
//!
//! Kubernetes tells every container of a namespace about its services by variables that begin with the service's name. Where a service is
//! called `cairn`, a node would find settings there that nobody made, and refuse to start.

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};

/// What every variable that sets something starts with; sections and keys are parted by two underscores.
pub const VARIABLE_PREFIX: &str = "CAIRN_";

/// Variables with the prefix that the command line reads itself.
const OF_THE_COMMAND_LINE: &[&str] = &["config", "endpoints", "output", "deadline"];

/// The variables that set something.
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

/// What a variable says. Escapes are read as those of a flag: figment 0.10 finds them by counting characters as bytes, so that behind an
/// umlaut it drops some, or panics and prints the text, which may be the secret.
fn value_of(text: &str) -> Value {
    if text.contains('\\') {
        return Value::serialize(super::flag_value(text)).expect("TOML has no value that figment lacks");
    }
    text.parse().expect("what is nothing else is a string")
}

/// Puts the sections of one variable beside those of the others.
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

/// The variable that sets a key.
pub(super) fn variable(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.replace('.', "__").to_uppercase())
}

/// The key that a variable sets, its sections parted by dots; none if it sets nothing.
fn key_of(name: &str) -> Option<String> {
    let rest = name.strip_prefix(VARIABLE_PREFIX)?.to_lowercase();
    let is_setting = !OF_THE_COMMAND_LINE.contains(&rest.as_str()) && !is_of_kubernetes(&rest);
    is_setting.then(|| rest.replace("__", "."))
}

/// Whether Kubernetes made a variable for a service whose name begins with ours: `.._SERVICE_HOST`, `.._SERVICE_PORT[_<NAME>]`, `.._PORT`, and
/// `.._PORT_<NUMBER>_<PROTOCOL>[_PROTO|_PORT|_ADDR]`. No key that stands in no section is so called.
fn is_of_kubernetes(rest: &str) -> bool {
    // As if the service's name stood before it, which may be the prefix alone.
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
    fn a_variable_sets_the_key_that_it_is_named_for() {
        assert_eq!(key_of("CAIRN_LIMITS__REPLAYS_MAX").as_deref(), Some("limits.replays_max"));
        assert_eq!(key_of("CAIRN_INSECURE").as_deref(), Some("insecure"));
        assert_eq!(variable("limits.replays_max"), "CAIRN_LIMITS__REPLAYS_MAX");
    }

    #[test]
    fn what_kubernetes_tells_about_a_service_sets_nothing() {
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
    fn a_key_with_one_underscore_too_few_is_still_a_key() {
        assert_eq!(key_of("CAIRN_LISTEN_CLIENT").as_deref(), Some("listen_client"));
        assert_eq!(key_of("CAIRN_LISTEN__PORT").as_deref(), Some("listen.port"));
    }
}
