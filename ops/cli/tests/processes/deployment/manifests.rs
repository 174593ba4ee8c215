//! Reads the containers out of the compose file and the StatefulSet, as Docker and Kubernetes would start them.

use std::collections::BTreeMap;

use yaml_rust2::{Yaml, YamlLoader};

const DOCKERFILE: &str = include_str!("../../../../deploy/Dockerfile");
const COMPOSE: &str = include_str!("../../../../deploy/compose.yaml");
const KUBERNETES: &str = include_str!("../../../../deploy/kubernetes.yaml");
const RESTORE: &str = include_str!("../../../../deploy/kubernetes-restore.yaml");

/// What the operator supplies.
const SECRET: &str = "6c1f0d5a9b7e4c2d8f3a6b0e5d9c7a41e2b8d4f6a0c3e5719d2f4b6a8c0e1d35";
const NAMESPACE: &str = "orders";

/// One node's container.
pub struct Container {
    /// The name under which the other containers reach it.
    pub host: String,
    /// The arguments of `cairn`.
    pub arguments: Vec<String>,
    pub variables: BTreeMap<String, String>,
    /// The mount point of its volume.
    pub volume: String,
    /// The ports to which the manifest sends traffic, with the key under `listen` that must serve each.
    pub ports: Vec<(String, u16)>,
    /// Restarts the container if it fails.
    pub liveness: Option<Probe>,
    pub readiness: Probe,
}

/// A health check.
pub enum Probe {
    Http {
        port: u16,
        path: String,
    },
    /// A bash script, run inside the container.
    Script(String),
}

#[track_caller]
fn text(value: &Yaml) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected text, found {value:?}"))
}

#[track_caller]
fn list(value: &Yaml) -> &[Yaml] {
    value.as_vec().unwrap_or_else(|| panic!("expected a list, found {value:?}"))
}

/// The entries of a mapping, with those that it merges through `<<`.
fn entries(mapping: &Yaml) -> BTreeMap<&str, &Yaml> {
    let own = mapping.as_hash().expect("a mapping").iter().map(|(key, value)| (text(key), value));
    let (merged, own): (Vec<_>, Vec<_>) = own.partition(|(key, _)| *key == "<<");
    merged.into_iter().flat_map(|(_, other)| entries(other)).chain(own).collect()
}

/// The arguments of an instruction of the image's last stage.
fn instruction(name: &str) -> &'static str {
    DOCKERFILE.lines().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).expect("the Dockerfile has it")
}

/// Checks what both manifests assume of the image.
fn fitting_the_image(container: Container) -> Container {
    assert_eq!(instruction("ENTRYPOINT"), r#"["cairn"]"#);
    assert_eq!(instruction("VOLUME"), container.volume, "only this directory belongs to the image's user");
    container
}

/// The services of the compose file.
pub fn compose() -> Vec<Container> {
    let file = YamlLoader::load_from_str(COMPOSE).expect("the file is YAML").remove(0);
    let interpolated = |value: &Yaml| match text(value) {
        value if value.starts_with("${CAIRN_CLUSTER__SECRET:?") => SECRET.to_owned(),
        value if value.contains('$') => panic!("{value}: the operator sets only the secret"),
        value => value.to_owned(),
    };
    let port = |published: &Yaml| {
        let ports = text(published).strip_prefix("127.0.0.1:").expect("ports are published on loopback only");
        let (outside, inside) = ports.split_once(':').expect("two ports");
        // The host's ports are those of `cairn dev`, so that the CLI finds them by default.
        let name = if ["7101", "7102", "7103"].contains(&outside) { "client" } else { "http" };
        (name.to_owned(), inside.parse().expect("a port"))
    };
    let mut volumes = entries(&file["volumes"]);
    let container = |(name, service): (&str, &Yaml)| {
        let service = entries(service);
        assert_eq!(text(service["restart"]), "unless-stopped");
        let (volume, mount_point) = text(&service["volumes"][0]).split_once(':').expect("a volume and its mount point");
        assert!(volumes.remove(volume).is_some(), "{name} has a named volume of its own");
        let check: Vec<_> = list(&service["healthcheck"]["test"]).iter().map(interpolated).collect();
        assert_eq!(check[..check.len() - 1], ["CMD", "bash", "-c"]);
        fitting_the_image(Container {
            host: name.to_owned(),
            arguments: list(service["command"]).iter().map(interpolated).collect(),
            variables: entries(service["environment"])
                .into_iter()
                .map(|(name, value)| (name.into(), interpolated(value)))
                .collect(),
            volume: mount_point.to_owned(),
            ports: list(service["ports"]).iter().map(port).collect(),
            liveness: None,
            readiness: Probe::Script(check[3].clone()),
        })
    };
    entries(&file["services"]).into_iter().map(container).collect()
}

/// The pods of the StatefulSet.
pub fn stateful_set() -> Vec<Container> {
    let objects = YamlLoader::load_from_str(KUBERNETES).expect("the file is YAML");
    let of_kind = |kind: &'static str| objects.iter().filter(move |object| text(&object["kind"]) == kind);
    let set = of_kind("StatefulSet").next().expect("a StatefulSet");
    let (template, service_name) = (&set["spec"]["template"], &set["spec"]["serviceName"]);
    let (pod, labels) = (&template["spec"], &template["metadata"]["labels"]);
    let container = &pod["containers"][0];

    // Without these, the first pod would wait for the others forever.
    assert_eq!(text(&set["spec"]["podManagementPolicy"]), "Parallel");
    assert_eq!(text(&set["spec"]["updateStrategy"]["type"]), "OnDelete", "a rolling update would ignore the budget");
    let headless = &of_kind("Service").find(|service| service["metadata"]["name"] == *service_name).expect("its service")["spec"];
    assert_eq!((text(&headless["clusterIP"]), headless["publishNotReadyAddresses"].as_bool()), ("None", Some(true)));

    assert_eq!(pod["enableServiceLinks"].as_bool(), Some(false), "the container has no other CAIRN_* variables");
    let id = |name: &str| pod["securityContext"][name].as_i64().expect("a number");
    assert_eq!(format!("{}:{}", id("runAsUser"), id("fsGroup")), instruction("USER"));
    assert_eq!(text(&container["image"]), concat!("cairn:", env!("CARGO_PKG_VERSION")));
    assert_eq!(container["volumeMounts"][0]["name"], set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]);
    let budget = &of_kind("PodDisruptionBudget").next().expect("a disruption budget")["spec"];
    assert_eq!((&budget["selector"]["matchLabels"], budget["maxUnavailable"].as_i64()), (labels, Some(1)));

    let port_named = |name: &Yaml| {
        let port = list(&container["ports"]).iter().find(|port| port["name"] == *name).expect("the container names the port");
        port["containerPort"].as_i64().and_then(|number| u16::try_from(number).ok()).expect("a port")
    };
    let mut ports = Vec::new();
    for service in of_kind("Service") {
        assert_eq!(service["spec"]["selector"], *labels);
        let served = list(&service["spec"]["ports"]).iter();
        ports.extend(served.map(|port| (text(&port["name"]).to_owned(), port_named(&port["targetPort"]))));
    }
    let probe = |name: &str| {
        let get = &container[name]["httpGet"];
        Probe::Http { port: port_named(&get["port"]), path: text(&get["path"]).to_owned() }
    };
    let replica = |ordinal| {
        let name = format!("{}-{ordinal}", text(&set["metadata"]["name"]));
        let variables = pod_variables(&container["env"], &name);
        fitting_the_image(Container {
            host: format!("{name}.{}.{NAMESPACE}.svc", text(service_name)),
            arguments: list(&container["args"]).iter().map(|argument| expanded(text(argument), &variables)).collect(),
            variables,
            volume: text(&container["volumeMounts"][0]["mountPath"]).to_owned(),
            ports: ports.clone(),
            liveness: Some(probe("livenessProbe")),
            readiness: probe("readinessProbe"),
        })
    };
    (0..set["spec"]["replicas"].as_i64().expect("a number")).map(replica).collect()
}

/// The arguments of the restore job. Checks that it is the first pod in all else, but with a claim of its own.
pub fn restore_job() -> Vec<String> {
    let [claim, job] = &YamlLoader::load_from_str(RESTORE).expect("the file is YAML")[..] else { panic!("a claim and a job") };
    let (set, pod) =
        (&YamlLoader::load_from_str(KUBERNETES).expect("the file is YAML")[0]["spec"], &job["spec"]["template"]["spec"]);
    let (container, first) = (&pod["containers"][0], stateful_set().remove(0));
    assert_eq!(text(&set["persistentVolumeClaimRetentionPolicy"]["whenDeleted"]), "Retain");
    assert_eq!(pod["securityContext"], set["template"]["spec"]["securityContext"]);
    assert_eq!(container["image"], set["template"]["spec"]["containers"][0]["image"]);
    assert_eq!(text(&container["volumeMounts"][0]["mountPath"]), first.volume);
    assert_eq!(pod["volumes"][0]["persistentVolumeClaim"]["claimName"], claim["metadata"]["name"]);
    // The manual's `sed` renames the claim template and its mount, and nothing else.
    assert_eq!(text(&claim["metadata"]["name"]), "restored-cairn-0");
    assert_eq!(KUBERNETES.lines().filter(|line| line.ends_with("name: data")).count(), 2);
    let mut variables = pod_variables(&container["env"], "cairn-restore");
    variables.insert("POD_NAME".to_owned(), "cairn-0".to_owned());
    assert_eq!(variables, first.variables);
    list(&container["args"]).iter().map(|argument| expanded(text(argument), &variables)).collect()
}

/// Evaluates `env` in order: a value can refer only to earlier variables.
fn pod_variables(env: &Yaml, pod_name: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for variable in list(env) {
        let (field, secret) = (&variable["valueFrom"]["fieldRef"]["fieldPath"], &variable["valueFrom"]["secretKeyRef"]);
        let value = match (variable["value"].as_str(), field.as_str(), secret["name"].as_str(), secret["key"].as_str()) {
            (Some(value), ..) => expanded(value, &variables),
            (_, Some("metadata.name"), ..) => pod_name.to_owned(),
            (_, Some("metadata.namespace"), ..) => NAMESPACE.to_owned(),
            (.., Some("cairn"), Some("cluster-secret")) => SECRET.to_owned(),
            _ => panic!("unknown source: {variable:?}"),
        };
        variables.insert(text(&variable["name"]).to_owned(), value);
    }
    variables
}

fn expanded(value: &str, variables: &BTreeMap<String, String>) -> String {
    let value = variables.iter().fold(value.to_owned(), |value, (name, with)| value.replace(&format!("$({name})"), with));
    assert!(!value.contains('$'), "{value} refers to an undefined variable");
    value
}
