//! The dashboard and the alert rules in `ops/deploy/monitoring`, checked against what a node and a backup agent serve.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use yaml_rust2::YamlLoader;

use super::{metrics, scrape};
use crate::backup::Archive;
use crate::one_address::make_leader;
use crate::support::{RunResult, cairn, wait_for};
use crate::{ClusterDir, create_cluster};

/// Labels that Prometheus adds to every series.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];

fn deployed(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring").join(name)
}

/// `/metrics` of a leader with TLS, which has every metric, and of a backup agent.
fn real_output(root: &ClusterDir) -> [String; 2] {
    let mut cluster = create_cluster(&root.cluster());
    for line in ["certs ca", "certs node node --host 127.0.0.1"] {
        RunResult::from(cairn().current_dir(&cluster.dir).args(line.split(' ')).output().expect("the binary runs")).ok();
    }
    for node in 1..=3 {
        let mut command = cairn();
        command.current_dir(&cluster.dir).env("CAIRN_TLS__MODE", "optional");
        command.env("CAIRN_TLS__CERT_FILE", "certs/node.crt").env("CAIRN_TLS__KEY_FILE", "certs/node.key");
        cluster.start_node_with(node, command);
    }
    cluster.ready();
    let http = format!("127.0.0.1:{}", cairn_bench::free_ports(1).expect("a port")[0]);
    let _agent = Archive::in_directory(&cluster.dir.join("archive")).start_agent(&cluster, &["--listen-http", &http]);
    wait_for("a consumer group exists", || (cluster.run(&["consumer", "create", "billing"]).code == 0).then_some(()));
    make_leader(&cluster, 1);
    let is_complete = |text: &String| {
        ["cairn_replication_lag_entries", "cairn_clock_skew_seconds", "cairn_consumer_members"]
            .iter()
            .all(|name| text.contains(name))
    };
    [wait_for("the node has sampled its peers", || Some(metrics(&cluster, 1)).filter(is_complete)), scrape(&http)]
}

/// An expression, and the legend or annotations that refer to the labels of its result.
struct Query {
    expression: String,
    template: String,
}

fn alert_queries() -> Vec<Query> {
    let file = YamlLoader::load_from_str(&std::fs::read_to_string(deployed("alerts.yml")).expect("it exists")).expect("YAML");
    let rules = file[0]["groups"].as_vec().expect("groups").iter().flat_map(|group| group["rules"].as_vec().expect("rules"));
    let query = |rule: &yaml_rust2::Yaml| Query {
        expression: rule["expr"].as_str().expect("an expression").to_owned(),
        template: ["summary", "description"].map(|name| rule["annotations"][name].as_str().expect("an annotation")).concat(),
    };
    rules.map(query).collect()
}

/// The queries of all panels and variables.
fn dashboard_queries() -> Vec<Query> {
    let dashboard: Value = serde_json::from_slice(&std::fs::read(deployed("dashboard.json")).expect("it exists")).expect("JSON");
    let (mut queries, data_source) = (Vec::new(), json!({ "type": "prometheus", "uid": "${datasource}" }));
    for panel in dashboard["panels"].as_array().expect("panels").iter().filter(|panel| panel["type"] != "row") {
        assert_eq!(panel["datasource"], data_source, "{}", panel["title"]);
        queries.extend(panel["targets"].as_array().expect("targets").iter().map(|target| Query {
            expression: target["expr"].as_str().expect("an expression").replace("$__rate_interval", "1m"),
            template: target["legendFormat"].as_str().unwrap_or_default().to_owned(),
        }));
    }
    let variables = dashboard["templating"]["list"].as_array().expect("variables");
    assert_eq!((&variables[0]["name"], &variables[0]["type"]), (&json!("datasource"), &json!("datasource")));
    for variable in &variables[1..] {
        let arguments = variable["query"].as_str().and_then(|query| query.strip_prefix("label_values(")?.strip_suffix(')'));
        let (series, label) = arguments.and_then(|arguments| arguments.rsplit_once(", ")).expect("label_values(series, label)");
        queries.push(Query { expression: series.to_owned(), template: format!("{{{{{label}}}}}") });
    }
    queries
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Each piece of `text` from `open` to the next `close`.
fn between<'a>(text: &'a str, open: &'a str, close: char) -> impl Iterator<Item = &'a str> {
    text.split(open).skip(1).filter_map(move |rest| rest.split(close).next())
}

/// The label names in `a="1", b=~"2"`.
fn label_names(pairs: &str) -> impl Iterator<Item = &str> {
    pairs.split('"').step_by(2).flat_map(words)
}

/// The labels of each metric in `/metrics`.
fn served(text: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    let samples = text.lines().filter(|line| !line.starts_with('#')).chain(["up 1"]);
    let labels = |line| between(line, "{", '}').flat_map(label_names).chain(TARGET_LABELS).collect();
    samples.map(|line| (words(line).next().expect("a name"), labels(line))).collect()
}

/// The metrics that a query names and that are not served, and the labels that one of its metrics lacks.
fn unknown_names(query: &Query, served: &BTreeMap<&str, BTreeSet<&str>>) -> Vec<String> {
    let Query { expression, template } = query;
    let grouped = ["by (", "without (", "on (", "ignoring ("].into_iter().flat_map(|open| between(expression, open, ')'));
    let shown = between(template, "{{", '}').filter(|action| !action.contains("$value"));
    let shared: Vec<_> = grouped.chain(shown).flat_map(words).filter(|word| *word != "labels").collect();
    let names: BTreeSet<_> = words(expression).filter(|word| word.starts_with("cairn_") || *word == "up").collect();
    assert!(!names.is_empty(), "{expression} names no metric");
    let mut unknown = Vec::new();
    for name in names {
        let Some(labels) = served.get(name) else {
            unknown.push(name.to_owned());
            continue;
        };
        let selector = format!("{name}{{");
        let used = between(expression, &selector, '}').flat_map(label_names).chain(shared.iter().copied());
        unknown.extend(used.filter(|label| !labels.contains(label)).map(|label| format!("{name}{{{label}}}")));
    }
    unknown
}

#[test]
fn dashboard_and_alerts_name_only_served_metrics_and_labels() {
    let output = real_output(&ClusterDir::new()).concat();
    let served = served(&output);
    for queries in [alert_queries(), dashboard_queries()] {
        assert!(queries.len() > 10);
        assert_eq!(queries.iter().flat_map(|query| unknown_names(query, &served)).collect::<Vec<_>>(), [""; 0]);
    }
    let wrong = Query {
        expression: r#"sum by (a) (cairn_ready{b!="1"}) + cairn_gone"#.to_owned(),
        template: "{{ $labels.c }}".to_owned(),
    };
    assert_eq!(unknown_names(&wrong, &served), ["cairn_gone", "cairn_ready{b}", "cairn_ready{a}", "cairn_ready{c}"]);
}

#[test]
#[ignore = "needs promtool: run `just promtool`"]
fn promtool_accepts_the_rules_the_dashboard_and_the_metrics() {
    let root = ClusterDir::new();
    let promtool = |command: &mut Command| RunResult::from(command.output().expect("promtool is installed")).ok();
    promtool(Command::new("promtool").args(["check", "rules"]).arg(deployed("alerts.yml")));
    promtool(Command::new("promtool").args(["test", "rules"]).arg(deployed("alerts.test.yml")));

    let file = root.cluster().with_file_name("input");
    for output in real_output(&root) {
        std::fs::write(&file, output).expect("the directory is writable");
        promtool(Command::new("promtool").args(["check", "metrics"]).stdin(std::fs::File::open(&file).expect("it exists")));
    }

    // As recording rules, so that promtool parses them. JSON is also YAML.
    let rule = |(at, query): (usize, &Query)| json!({ "record": format!("query_{at}"), "expr": query.expression });
    let rules: Vec<_> = dashboard_queries().iter().enumerate().map(rule).collect();
    std::fs::write(&file, json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string()).expect("it is writable");
    promtool(Command::new("promtool").args(["check", "rules"]).arg(&file));
}
