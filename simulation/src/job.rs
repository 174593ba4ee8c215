//! A job identifies one run: on the command line, in messages to workers, and in the failures file.

use anyhow::Context as _;
use cairn_simulation::internals::{Bug, Plan, SCENARIOS};
use cairn_simulation::{Detail, Report};
use clap::Args;
use clap::builder::PossibleValuesParser;
use serde::{Deserialize, Serialize};

/// A seed and the options that determine its plan.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Job {
    /// The seed.
    pub seed: u64,
    /// The options.
    #[serde(flatten)]
    pub shape: Shape,
}

/// Options that determine a seed's plan.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Shape {
    /// Use this many nodes: 3, 5 or 7
    #[arg(long)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<u64>,
    /// Run this scenario's steps instead of random faults
    #[arg(long, value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|scenario| scenario.name)))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scenario: Option<String>,
    /// Also run a continuous backup, and restore it
    #[arg(long)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// Also run consumer groups, with members that fail, stall and die
    #[arg(long)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub groups: bool,
    /// Start the nodes from a peer list, and let them repair wiped and corrupt disks
    #[arg(long, conflicts_with_all = ["backup", "groups", "scenario"])]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discovery: bool,
    /// Repair, undelete and purge events, instead of the usual workload
    #[arg(long, conflicts_with_all = ["backup", "groups", "discovery"])]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repairs: bool,
    /// Inject this bug
    #[arg(long, hide = true)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bug: Option<String>,
}

impl Job {
    pub(crate) fn plan(&self) -> anyhow::Result<Plan> {
        let plan = match self.shape.nodes {
            None => Plan::generate(self.seed),
            Some(nodes @ (3 | 5 | 7)) => Plan::generate_with_nodes(self.seed, nodes),
            Some(nodes) => anyhow::bail!("--nodes {nodes}: a run must have 3, 5 or 7 nodes"),
        };
        let named = |name: &String| Bug::named(name).with_context(|| format!("--bug {name}: no such bug"));
        let bug = self.shape.bug.as_ref().map(named).transpose()?;
        let (backup, discovery) = match bug {
            Some(bug) if !self.shape.backup && !self.shape.discovery => (bug.needs_backup(), bug.needs_discovery()),
            _ => (self.shape.backup, self.shape.discovery),
        };
        let groups = self.shape.groups || (!discovery && bug.is_some_and(Bug::needs_groups));
        let repairs = self.shape.repairs || (!(backup || groups || discovery) && bug.is_some_and(Bug::needs_repairs));
        let plan = Plan { backup, groups, repairs, discovery, bug, ..plan };
        let Some(name) = &self.shape.scenario else { return Ok(plan) };
        let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name).with_context(|| {
            let names: Vec<_> = SCENARIOS.iter().map(|scenario| format!("  {}: {}", scenario.name, scenario.steps)).collect();
            format!("--scenario {name}: no such scenario; the scenarios are:\n{}", names.join("\n"))
        })?;
        let plan = scenario.plan(plan);
        match self.shape.nodes {
            Some(nodes) if nodes != plan.nodes => anyhow::bail!("--nodes {nodes}: the steps of {name} need {} nodes", plan.nodes),
            _ => Ok(plan),
        }
    }

    pub(crate) fn run(&self, detail: Detail) -> anyhow::Result<Report> {
        Ok(cairn_simulation::internals::run(self.plan()?, detail)?)
    }

    /// The command that reproduces this run.
    pub(crate) fn replay_command(&self) -> String {
        let nodes = self.shape.nodes.map_or_else(String::new, |nodes| format!(" --nodes {nodes}"));
        let scenario = self.shape.scenario.as_ref().map_or_else(String::new, |name| format!(" --scenario {name}"));
        let bug = self.shape.bug.as_ref().map_or_else(String::new, |name| format!(" --bug {name}"));
        let backup = if self.shape.backup { " --backup" } else { "" };
        let groups = if self.shape.groups { " --groups" } else { "" };
        let discovery = if self.shape.discovery { " --discovery" } else { "" };
        let repairs = if self.shape.repairs { " --repairs" } else { "" };
        format!("cargo simulate replay --seed {}{nodes}{scenario}{backup}{groups}{discovery}{repairs}{bug}", self.seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_round_trips_and_its_options_are_optional() {
        let job = Job {
            seed: 7,
            shape: Shape { nodes: Some(5), scenario: Some("all-down".to_owned()), backup: true, ..Shape::default() },
        };
        let line = serde_json::to_string(&job).expect("serializes");
        assert_eq!(serde_json::from_str::<Job>(&line).expect("reads"), job);
        assert_eq!(serde_json::from_str::<Job>(r#"{"seed":7}"#).expect("reads"), Job { seed: 7, shape: Shape::default() });
    }

    #[test]
    fn replay_command_includes_every_option() {
        let job = Job {
            seed: 7,
            shape: Shape { nodes: Some(5), scenario: Some("all-down".to_owned()), backup: true, ..Shape::default() },
        };
        assert_eq!(job.replay_command(), "cargo simulate replay --seed 7 --nodes 5 --scenario all-down --backup");
        let job = Job { seed: 7, shape: Shape { discovery: true, ..Shape::default() } };
        assert_eq!(job.replay_command(), "cargo simulate replay --seed 7 --discovery");
        let job = Job { seed: 7, shape: Shape { groups: true, ..Shape::default() } };
        assert_eq!(job.replay_command(), "cargo simulate replay --seed 7 --groups");
    }

    #[test]
    fn bug_enables_what_it_needs_unless_a_flag_is_given() {
        let modes = |bug: &str, backup| {
            let plan = Job { seed: 1, shape: Shape { bug: Some(bug.to_owned()), backup, ..Shape::default() } }.plan();
            plan.map(|plan| (plan.backup, plan.discovery)).expect("the bug exists")
        };
        assert_eq!(modes("mark-not-paused", false), (true, false));
        assert_eq!(modes("ignores-owners", false), (false, true));
        assert_eq!(modes("ignores-owners", true), (true, false));
    }

    #[test]
    fn unknown_scenario_and_invalid_node_count_are_errors() {
        let plan = |shape: Shape| Job { seed: 1, shape }.plan().map_err(|error| error.to_string());
        let unknown = plan(Shape { scenario: Some("none".to_owned()), ..Shape::default() }).expect_err("is unknown");
        assert!(unknown.contains("leader-isolated"), "{unknown}");
        assert!(plan(Shape { nodes: Some(4), ..Shape::default() }).is_err());
        let other = plan(Shape { nodes: Some(3), scenario: Some("one-follower".to_owned()), backup: true, ..Shape::default() })
            .expect_err("are too few");
        assert!(other.contains("need 5 nodes"), "{other}");
        assert!(plan(Shape { bug: Some("none".to_owned()), ..Shape::default() }).is_err());
    }
}
