//! Each test loads a file and flags, then checks a value and its source, or a problem and its location.

use serde::Deserialize;

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Sample {
    name: String,
    insecure: bool,
    limits: Limits,
    founders: Vec<Founder>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Limits {
    bytes_max: u64,
    wait_ms: Option<u64>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Founder {
    node_id: u64,
    address: String,
}

impl Default for Sample {
    fn default() -> Self {
        Self { name: "cairn".to_owned(), insecure: false, limits: Limits::default(), founders: Vec::new() }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self { bytes_max: 8, wait_ms: None }
    }
}

fn load_text(text: &str, flags: &[(&str, &str)]) -> (tempfile::TempDir, Result<Loaded<Sample>, Vec<Problem>>) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("node.toml");
    std::fs::write(&path, text).expect("the directory is writable");
    let flags = flags
        .iter()
        .map(|(key, value)| Flag { key: (*key).to_owned(), value: (*value).to_owned(), name: format!("--set {key}") })
        .collect();
    let loaded = load(&Sources { file: Some(path), variables: Vec::new(), flags });
    (dir, loaded)
}

/// The only problem of a file, with the temporary directory stripped from its location.
fn problem_of(text: &str, flags: &[(&str, &str)]) -> String {
    let (dir, loaded) = load_text(text, flags);
    let problems = loaded.expect_err("the settings are invalid");
    assert_eq!(problems.len(), 1, "{problems:?}");
    problems[0].to_string().replace(&format!("{}/", dir.path().display()), "")
}

#[test]
fn unknown_key_is_reported_with_its_line() {
    let found = problem_of("name = 'a'\n\n[limits]\nbytes_max = 1\nbyte_max = 2\n", &[]);
    assert_eq!(found, "node.toml:5: limits.byte_max: unknown key; expected one of: bytes_max, wait_ms");
}

#[test]
fn unknown_section_is_reported_with_its_line() {
    let found = problem_of("name = 'a'\n[limit]\nbytes_max = 1\n", &[]);
    assert_eq!(found, "node.toml:2: limit: unknown key; expected one of: name, insecure, limits, founders");
}

#[test]
fn unknown_section_in_a_flag_is_reported_with_the_flag() {
    let found = problem_of("", &[("limit.bytes_max", "1")]);
    assert_eq!(found, "--set limit.bytes_max: limit: unknown key; expected one of: name, insecure, limits, founders");
}

#[test]
fn wrong_type_is_reported_with_its_line() {
    let found = problem_of("[limits]\n\nbytes_max = 'many'\n", &[]);
    assert!(found.starts_with("node.toml:3: limits.bytes_max: "), "{found}");
    assert!(found.contains("many"), "{found}");
}

#[test]
fn invalid_value_in_an_array_is_reported_with_its_line() {
    let found = problem_of("[[founders]]\nnode_id = 1\naddress = 'a'\n\n[[founders]]\nnode_id = -1\naddress = 'b'\n", &[]);
    assert!(found.starts_with("node.toml:6: founders.1.node_id: "), "{found}");
}

#[test]
fn unknown_key_in_an_array_is_reported_with_its_line() {
    let found = problem_of("[[founders]]\nnode_id = 1\naddress = 'a'\nport = 3\n", &[]);
    assert!(found.starts_with("node.toml:4: founders.0.port: unknown key"), "{found}");
}

#[test]
fn missing_key_is_reported_with_its_section() {
    let found = problem_of("name = 'a'\n[[founders]]\nnode_id = 1\n", &[]);
    assert_eq!(found, "node.toml:2: founders.0.address: missing");
}

#[test]
fn all_problems_are_reported_together() {
    let text =
        "nam = 'a'\ninsecure = 7\n\n[limits]\nbytes_max = 'many'\nbyte_max = 2\n\n[[founders]]\nnode_id = 'one'\nport = 3\n";
    let (_dir, loaded) = load_text(text, &[("limit", "1")]);
    let mut keys: Vec<_> = loaded.expect_err("the settings are invalid").into_iter().map(|problem| problem.key).collect();
    keys.sort();
    assert_eq!(
        keys,
        ["founders.0.node_id", "founders.0.port", "insecure", "limit", "limits.byte_max", "limits.bytes_max", "nam"]
    );
}

#[test]
fn invalid_toml_is_reported_with_its_line() {
    let found = problem_of("name = 'a'\nlimits = = 3\n", &[]);
    assert!(found.starts_with("node.toml:2: "), "{found}");
    let found = problem_of("name\u{a0}= 'a'\n", &[]);
    assert!(found.starts_with("node.toml:1: ") && found.contains("non-breaking space"), "{found}");
}

#[test]
fn missing_file_is_reported() {
    let file = PathBuf::from("/nowhere/node.toml");
    let problems = load::<Sample>(&Sources { file: Some(file), ..Sources::default() }).expect_err("there is no file");
    assert_eq!(problems[0].location, "/nowhere/node.toml");
}

#[test]
fn unknown_key_in_a_flag_is_reported_with_the_flag() {
    let found = problem_of("", &[("limits.byte_max", "3")]);
    assert!(found.starts_with("--set limits.byte_max: limits.byte_max: unknown key"), "{found}");
}

#[test]
fn flags_override_the_file_and_every_value_has_a_source() {
    let (dir, loaded) = load_text("name = 'a'\n\n[limits]\nbytes_max = 1\nwait_ms = 5\n", &[("limits.bytes_max", "2")]);
    let loaded = loaded.expect("the settings are valid");
    assert_eq!(loaded.settings.limits, Limits { bytes_max: 2, wait_ms: Some(5) });
    let file = dir.path().join("node.toml");
    let sources: Vec<_> = loaded.effective().into_iter().map(|each| (each.key, each.value.to_string(), each.source)).collect();
    let expected = [
        ("founders", "[]", "default".to_owned()),
        ("insecure", "false", "default".to_owned()),
        ("limits.bytes_max", "2", "--set limits.bytes_max".to_owned()),
        ("limits.wait_ms", "5", format!("{}:5", file.display())),
        ("name", "\"a\"", format!("{}:1", file.display())),
    ];
    let mut sources = sources;
    sources.sort();
    let expected: Vec<_> = expected.map(|(key, value, source)| (key.to_owned(), value.to_owned(), source)).into();
    assert_eq!(sources, expected);
}

#[test]
fn variables_of_one_section_merge_and_an_unknown_one_is_reported() {
    let load_variables = |variables: &[(&str, &str)]| {
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        load::<Sample>(&Sources { variables, ..Sources::default() })
    };
    let right =
        [("CAIRN_LIMITS__BYTES_MAX", "2"), ("CAIRN_LIMITS__WAIT_MS", "5"), ("CAIRN_SERVICE_HOST", "10.0.0.1"), ("PATH", "/bin")];
    let loaded = load_variables(&right).expect("the settings are valid");
    assert_eq!(loaded.settings.limits, Limits { bytes_max: 2, wait_ms: Some(5) });
    let problems = load_variables(&[("CAIRN_LIMITS__COLOUR", "2")]).expect_err("there is no such setting");
    assert_eq!(problems[0].to_string(), "CAIRN_LIMITS__COLOUR: limits.colour: unknown key; expected one of: bytes_max, wait_ms");
}

#[test]
fn units_and_capitals_are_read_in_every_layer() {
    let check = |loaded: Result<Loaded<Sample>, Vec<Problem>>, source: &str| {
        let loaded = loaded.expect("the settings are valid");
        assert_eq!(loaded.settings.limits, Limits { bytes_max: 1 << 30, wait_ms: Some(10_000) });
        assert_eq!((loaded.settings.insecure, loaded.settings.name.as_str()), (true, "10s"));
        assert!(loaded.problem("limits.wait_ms", "").location.ends_with(source));
    };
    for text in [
        "name = '10s'\ninsecure = 'TRUE'\n[limits]\nbytes_max = '1 GiB'\nwait_ms = '10s'\n",
        "name = '10s'\r\ninsecure = TRUE\r\n[limits]\r\nbytes_max = 1 GiB # unquoted\r\nwait_ms=10s",
        "name = '10s'\ninsecure = True\n[limits]\nbytes_max = '1073741824'\nwait_ms = '10000'\n",
    ] {
        check(load_text(text, &[]).1, "node.toml:5");
    }
    let values = [("name", "10s"), ("insecure", "TRUE"), ("limits.bytes_max", "1GiB"), ("limits.wait_ms", "10 s")];
    check(load_text("", &values).1, "--set limits.wait_ms");
    let variables = values.map(|(key, value)| (variable(key), value.to_owned())).into();
    check(load(&Sources { variables, ..Sources::default() }), "CAIRN_LIMITS__WAIT_MS");
}

#[test]
fn wrong_unit_is_reported_with_an_example() {
    let found = problem_of("insecure = 'TRUE'\n[limits]\nwait_ms = '1 GiB'\n", &[]);
    assert!(found.starts_with("node.toml:3: limits.wait_ms: ") && found.ends_with("such as \"10s\""), "{found}");
}

#[test]
fn endless_file_is_refused() {
    let problems = load::<Sample>(&Sources { file: Some("/dev/zero".into()), ..Sources::default() }).expect_err("it is endless");
    assert!(problems[0].message.contains("longer than"), "{problems:?}");
}

#[test]
fn escapes_after_non_ascii_characters_parse_as_in_a_file() {
    for (text, expected) in [(r#""ü\tx""#, "ü\tx"), (r#""äö/da\"ta""#, "äö/da\"ta"), (r"C:\dätä", r"C:\dätä")] {
        let variables = vec![("CAIRN_NAME".to_owned(), text.to_owned())];
        assert_eq!(load::<Sample>(&Sources { variables, ..Sources::default() }).expect("it is a string").settings.name, expected);
    }
}

#[test]
fn flag_value_that_is_not_toml_is_a_string() {
    let (_dir, loaded) = load_text("", &[("name", "127.0.0.1:7101")]);
    assert_eq!(loaded.expect("the settings are valid").settings.name, "127.0.0.1:7101");
}

#[test]
fn validation_problem_names_the_location_of_the_value() {
    let (dir, loaded) = load_text("[limits]\nbytes_max = 1\n", &[]);
    let loaded = loaded.expect("the settings are valid");
    let problem = loaded.problem("limits.bytes_max", "too small");
    let file = dir.path().join("node.toml");
    assert_eq!(problem.to_string(), format!("{}:2: limits.bytes_max: too small", file.display()));
    assert_eq!(loaded.problem("limits.wait_ms", "missing").to_string(), "limits.wait_ms: missing");
}
