//! Runs the real agent as a supervisor would. Until the faults end, it is also killed at random, and sometimes a second one
//! competes with it.

use std::sync::Arc;
use std::time::Duration;

use cairn_backup::{Agent, AgentSettings, Error};
use cairn_node::internals::Clock;
use tokio::time::{sleep, timeout};

use super::store::{self, FaultyStore};
use super::{Backup, acknowledgements, audit};
use crate::check::Finding;
use crate::clock::SimulatedClock;
use crate::injected_bugs;
use crate::plan::wrong_clock::Whose;
use crate::rng::SimRng;
use crate::site::Site;

const UPTIME_MAX: Duration = Duration::from_secs(30);
const DOWN_MAX: Duration = Duration::from_secs(4);
/// Probability that a second agent starts while the first runs.
const SECOND_AGENT_CHANCE: f64 = 0.2;

/// Returns only with a violation.
pub(super) async fn supervise(backup: &Backup) -> Finding {
    let mut rng = backup.rng.stream("agent");
    let store = FaultyStore::new(backup.objects.clone(), rng.stream("store"), backup.plan.faults_end, backup.until.clone());
    let settings = settings(&mut rng.stream("settings"));
    loop {
        let (first, second) = (agent(backup, &store, &settings, &mut rng), agent(backup, &store, &settings, &mut rng));
        let uptime = rng.time(Duration::from_secs(1), UPTIME_MAX);
        let second_at = rng.time(Duration::ZERO, uptime);
        let second_at = rng.chance(SECOND_AGENT_CHANCE).then_some(second_at);
        let competing = async {
            sleep(second_at?).await;
            if backup.until.is_over() { None } else { timeout(DOWN_MAX, second.run()).await.ok()?.err() }
        };
        let killed = async {
            sleep(uptime).await;
            if backup.until.is_over() {
                std::future::pending::<()>().await;
            }
        };
        let error = tokio::select! {
            biased;
            ended = first.run() => ended.err(),
            Some(error) = competing => Some(error),
            () = killed => None,
        };
        match error {
            // A request of a killed agent can also arrive after its successor has started.
            Some(Error::SecondAgent { .. } | Error::LastIncrementMissing { .. }) => backup.checker.mark("backup agent displaced"),
            Some(error) => return ("B1", format!("the agent stopped: {error}")),
            None => backup.checker.mark("backup agent killed"),
        }
        // Checked now too, because later pruning may remove the evidence.
        if let Err(violation) = audit::check_archive(backup).await {
            return violation;
        }
        sleep(rng.time(Duration::ZERO, DOWN_MAX)).await;
    }
}

fn agent(backup: &Backup, store: &FaultyStore, settings: &AgentSettings, rng: &mut SimRng) -> Agent {
    let (cairn, clock) = (Site::Simulated.connect(&backup.plan, rng), SimulatedClock::default());
    if let Some(wrong) = backup.plan.wrong_clock().filter(|wrong| wrong.whose == Whose::Agent) {
        clock.jump(wrong.micros);
    }
    Agent::new(Arc::new(store.clone()), cairn, Arc::new(move || clock.now()), rng.any().max(1), settings.clone())
        .wrap_source(|real| injected_bugs::agent_source(backup.plan.bug, acknowledgements::watch(backup, real)))
}

/// Short intervals and small objects, so that one minute has new bases, split increments and pruning.
fn settings(rng: &mut SimRng) -> AgentSettings {
    let mut settings = AgentSettings::default();
    settings.interval = rng.time(Duration::from_millis(500), Duration::from_secs(3));
    settings.keep = rng.chance(0.5).then(|| rng.time(Duration::from_secs(2), Duration::from_secs(20)));
    settings.base_interval = Duration::from_secs(*rng.pick(&[8, 25, 3_600]));
    settings.object_bytes = *rng.pick(&[16 * 1024, 1024 * 1024]);
    settings.store_timeout = store::TIMEOUT;
    settings.deadline = Duration::from_secs(5);
    settings
}
