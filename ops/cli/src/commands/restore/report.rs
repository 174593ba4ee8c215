//! The result of a restore, and the commands that turn it into a cluster.

use std::path::Path;

use cairn_api::command_line::{shell_quoted, with_values};
use cairn_node::internals::restore::Restored;
use serde::Serialize;
use uuid::Uuid;

use crate::commands::config::SettingsArguments;
use crate::output::Format;

/// Cairn cannot tell which read models exist, so the operator gets the step for each kind.
const READ_MODELS: &str = "\
4. Repair every read model that lives outside Cairn. It keeps the effects of the lost events, and their numbers are used again.
   - Offset stored outside Cairn: a later one is refused, with the offset to rewind to. Undo the later effects first.
   - Offset stored in Cairn (an actor's state, a snapshot): it went back too, and NOTHING IS REPORTED.
   - Sequence numbers stored outside Cairn, as for deduplication: NOTHING IS REPORTED, and new events would be dropped.
   Rebuild such a model, or only its rows for the journals that went back.";

#[derive(Serialize)]
struct Report<'a> {
    cluster_id: Uuid,
    restored_from: Uuid,
    node_id: u64,
    data_dir: &'a Path,
    shards: Vec<ShardReport>,
    /// The command line that starts the node, one word per element.
    start: Vec<String>,
    /// The variables that must replace the secrets that `start` omits.
    secret_variables: Vec<&'static str>,
    /// The command line that lists the journals that went back. Empty after a restore from surviving nodes.
    diff: Vec<String>,
    paused_groups: Vec<&'a str>,
}

#[derive(Serialize)]
struct ShardReport {
    shard: usize,
    journals: u64,
    position: u64,
    offsets_valid_to: u64,
}

pub(super) fn print(
    restored: &Restored,
    diff: Vec<String>,
    dir: &Path,
    arguments: &SettingsArguments,
    output: Format,
) -> anyhow::Result<()> {
    let settings = &restored.settings;
    let cluster = format!("--set cluster.id={} --set cluster.shards={}", settings.cluster.id, restored.source.shards);
    let mut start = vec!["cairn".to_owned(), "node".to_owned()];
    let (flags, secret_variables) = without_secrets(arguments.flags());
    start.extend(flags);
    start.extend(["--data-dir".to_owned(), dir.display().to_string()]);
    start.extend(settings.cluster.join.then(|| "--join".to_owned()));
    // With peers, the node takes both from its directory.
    let discovers = settings.discovery.is_enabled();
    start.extend(cluster.split(' ').filter(|_| !discovers).map(str::to_owned));
    let shards = restored.shards.iter().enumerate().map(|(shard, found)| ShardReport {
        shard,
        journals: found.journals,
        position: found.position.0,
        offsets_valid_to: found.fork.0,
    });
    let (cluster_id, restored_from, node_id) = (settings.cluster.id, restored.source.cluster_id, settings.node.id);
    let paused_groups = restored.groups.iter().map(|name| name.as_str()).collect();
    let report = Report {
        cluster_id,
        restored_from,
        node_id,
        data_dir: dir,
        shards: shards.collect(),
        start,
        secret_variables,
        diff,
        paused_groups,
    };

    let journals: u64 = report.shards.iter().map(|shard| shard.journals).sum();
    // The shell refuses to run the command until the variables are set.
    let secrets = report.secret_variables.iter().map(|name| format!("{name}=\"${{{name}:?}}\""));
    let start: Vec<_> = secrets.chain(report.start.iter().map(|word| shell_quoted(word))).collect();
    let (start, endpoint) = (start.join(" "), shell_quoted(settings.client_address()));
    let steps = if discovers {
        format!(
            "\
1. Stop the nodes of the old cluster, and start node {node_id}. If its settings have a cluster.id, remove it.
   {start}
2. Writes are refused until a majority of the peers votes. Start the other peers with the same command, each with an empty
   data directory and its own addresses. They join by themselves.
3. Wait until all of them are voters:
   cairn cluster status --endpoints {endpoint}"
        )
    } else {
        format!(
            "\
1. Start node {node_id}. Put the same cluster.id and cluster.shards into its settings for later starts.
   {start}
2. One node has no redundancy: losing its disk loses all data. Start two more, each with its own node.id and addresses in FILE:
   cairn node --config FILE --data-dir EMPTY_DIR --join --set 'cluster.founders=[]' {cluster}
3. Add each of them by its peer address:
   cairn cluster add HOST:PORT --endpoints {endpoint}"
        )
    };
    let secrets = match report.secret_variables.join(" and ").as_str() {
        "" => String::new(),
        names => format!("\nSecrets are not printed. For every node, set {names} to what you passed with --set."),
    };
    let diff = match report.diff.iter().map(|word| shell_quoted(word)).collect::<Vec<_>>().join(" ").as_str() {
        "" => "Which those are is not known, because the survivors were the newest data.".to_owned(),
        command => format!(
            "This lists those, up to the archive's end. Add --old-data-dir DIR for the later writes that an old node has:\n   {command}"
        ),
    };
    let resume = |name: &&str| format!("\n   cairn {}", with_values(&format!("consumer resume --endpoints {endpoint}"), &[name]));
    let groups = match String::from_iter(report.paused_groups.iter().map(resume)).as_str() {
        "" => String::new(),
        commands => format!(
            "\n7. Every consumer group is paused, because its read models may hold events that are now gone. After step 4, run:{commands}"
        ),
    };
    let text = format!(
        "\
Restored {journals} journals of cluster {restored_from} into {dir}.
The new cluster id is {cluster_id}. Writers of the old cluster are fenced.{secrets}

{steps}
{READ_MODELS}
   {diff}
5. Repeat the erasures and repairs that were made after the restore point, because their data is back.
6. Restart the applications, and back up the new cluster to a new location.{groups}",
        dir = dir.display(),
    );
    output.record_or_lines(&report, &text.lines().map(str::to_owned).collect::<Vec<_>>())
}

/// Removes each `--set` that holds a secret. Also returns the variables that set the same.
fn without_secrets(flags: Vec<String>) -> (Vec<String>, Vec<&'static str>) {
    const SECRETS: [(&str, &str); 2] =
        [("secret", "CAIRN_CLUSTER__SECRET"), ("secret_accepted", "CAIRN_CLUSTER__SECRET_ACCEPTED")];
    let (mut kept, mut variables, mut flags) = (Vec::new(), Vec::new(), flags.into_iter());
    while let Some(flag) = flags.next() {
        let Some(setting) = (flag == "--set").then(|| flags.next()).flatten() else {
            kept.push(flag);
            continue;
        };
        // `--set cluster={...}` sets several keys.
        let table = setting.strip_prefix("cluster=").and_then(|_| setting.parse::<toml::Table>().ok());
        let settings = match table.as_ref().and_then(|table| table["cluster"].as_table()) {
            Some(table) => table.iter().map(|(key, value)| format!("cluster.{key}={value}")).collect(),
            None => vec![setting],
        };
        for setting in settings {
            let key = setting.split_once('=').and_then(|(key, value)| Some((key.strip_prefix("cluster.")?, value)));
            match SECRETS.iter().find(|(secret, _)| key.is_some_and(|(key, value)| key == *secret && !value.is_empty())) {
                Some((_, variable)) => variables.push(*variable),
                None => kept.extend(["--set".to_owned(), setting]),
            }
        }
    }
    (kept, variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_replaced_by_their_variables() {
        let flags =
            ["--insecure", "--set", "cluster.secret=X", "--set", "a=b", "--set", "cluster={shards=2,secret_accepted='X'}"];
        let (kept, variables) = without_secrets(flags.map(str::to_owned).into());
        assert_eq!(kept, ["--insecure", "--set", "a=b", "--set", "cluster.shards=2"]);
        assert_eq!(variables, ["CAIRN_CLUSTER__SECRET", "CAIRN_CLUSTER__SECRET_ACCEPTED"]);
    }
}
