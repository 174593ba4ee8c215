//! Tests of redelivery with manual time, and property tests of its guarantees with lossy receivers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use tokio::time::Instant;

use super::{
    BurstOrder, Delivery, DeliveryId, DeliverySettings, DeliverySnapshot, Tick, TooManyUnconfirmed, UnconfirmedDelivery,
};
use crate::codec::{Cbor, Json};
use crate::format::Codec;

const INTERVAL: Duration = Duration::from_secs(10);

fn settings() -> DeliverySettings {
    DeliverySettings { redeliver_interval: INTERVAL, ..DeliverySettings::default() }
}

/// A `Delivery` of strings with a manual clock.
struct Actor {
    delivery: Delivery<&'static str, String>,
    now: Instant,
}

impl Actor {
    fn recovering(settings: DeliverySettings) -> Self {
        Self { delivery: Delivery::new(settings), now: Instant::now() }
    }

    fn new(settings: DeliverySettings) -> Self {
        let mut actor = Self::recovering(settings);
        assert_eq!(actor.delivery.recovered(actor.now), Tick::default());
        actor
    }

    /// Returns the id if the message is sent immediately.
    fn deliver(&mut self, text: &str) -> Option<u64> {
        let text = text.to_owned();
        self.delivery.deliver("receiver", |_| text, self.now).unwrap().map(|sent| sent.id.0)
    }

    fn confirm(&mut self, id: u64) -> bool {
        self.delivery.confirm(DeliveryId(id))
    }

    /// Advances the clock by tenths of an interval. Returns the ids sent at each tick, with its time in tenths.
    fn pass(&mut self, tenths: u32) -> Vec<(u32, Vec<u64>)> {
        self.ticks(tenths).into_iter().map(|(at, tick)| (at, ids(&tick.sends))).filter(|(_, sends)| !sends.is_empty()).collect()
    }

    fn ticks(&mut self, tenths: u32) -> Vec<(u32, Tick<&'static str, String>)> {
        let mut ticks = Vec::new();
        for at in 1..=tenths {
            self.now += INTERVAL / 10;
            if self.delivery.next_tick().is_some_and(|next| next <= self.now) {
                ticks.push((at, self.delivery.tick(self.now)));
            }
        }
        ticks
    }
}

fn ids<D, M>(deliveries: &[UnconfirmedDelivery<D, M>]) -> Vec<u64> {
    deliveries.iter().map(|delivery| delivery.id.0).collect()
}

#[test]
fn messages_are_sent_in_order_without_loss() {
    let mut actor = Actor::new(settings());
    for id in 1..=3 {
        assert_eq!(actor.deliver("message"), Some(id));
        assert!(actor.confirm(id));
    }
    assert_eq!(actor.delivery.next_tick(), None, "no ticks without unconfirmed messages");
    assert_eq!(actor.pass(40), []);
}

#[test]
fn ids_are_one_sequence_over_all_destinations() {
    let mut delivery = Delivery::new(settings());
    let now = Instant::now();
    delivery.recovered(now);
    for (id, destination) in [(1, "a"), (2, "b"), (3, "a")] {
        let sent = delivery.deliver(destination, |id| id, now).unwrap().unwrap();
        assert_eq!((sent.id, sent.destination, sent.message), (DeliveryId(id), destination, DeliveryId(id)));
    }
}

#[test]
fn lost_message_is_resent_until_confirmed() {
    let mut actor = Actor::new(settings());
    actor.deliver("1");
    actor.deliver("2");
    assert!(actor.confirm(1));
    assert_eq!(actor.pass(25), [(10, vec![2]), (20, vec![2])]);
    assert!(actor.confirm(2));
    assert_eq!(actor.pass(40), []);
}

#[test]
fn message_is_resent_after_one_to_one_and_a_half_intervals() {
    let mut actor = Actor::new(settings());
    actor.deliver("ticks begin");
    actor.pass(1);
    actor.deliver("just after the ticks began");
    // Ticks at 5, 10, 15 tenths: the second is 9 tenths old at 10, and 14 at 15.
    assert_eq!(actor.pass(20), [(9, vec![1]), (14, vec![2]), (19, vec![1])]);
}

#[test]
fn interval_of_duration_max_never_resends() {
    let mut actor = Actor::new(DeliverySettings { redeliver_interval: Duration::MAX, ..settings() });
    assert_eq!(actor.deliver("message"), Some(1));
    let tick = actor.delivery.next_tick().expect("a message is unconfirmed");
    assert_eq!(actor.delivery.tick(tick), Tick::default());
}

#[test]
fn tick_interval_has_a_minimum() {
    let mut actor = Actor::new(DeliverySettings { redeliver_interval: Duration::from_nanos(1), ..settings() });
    actor.deliver("message");
    assert_eq!(actor.delivery.next_tick(), Some(actor.now + Duration::from_millis(1)));
}

#[test]
fn early_tick_does_nothing_and_late_tick_shifts_schedule() {
    let mut actor = Actor::new(settings());
    actor.deliver("1");
    let first = actor.delivery.next_tick().unwrap();
    assert_eq!(actor.delivery.tick(first - Duration::from_nanos(1)), Tick::default());
    assert_eq!(actor.delivery.next_tick(), Some(first));
    let late = first + 3 * INTERVAL;
    assert_eq!(ids(&actor.delivery.tick(late).sends), [1]);
    assert_eq!(actor.delivery.next_tick(), Some(late + INTERVAL / 2), "the delay between ticks is fixed");
}

#[test]
fn confirm_returns_false_for_duplicate_or_unknown_id() {
    let mut actor = Actor::new(settings());
    actor.deliver("1");
    assert!(!actor.confirm(2));
    assert!(actor.confirm(1));
    assert!(!actor.confirm(1));
    assert_eq!(actor.delivery.unconfirmed_count(), 0);
}

#[test]
fn restart_resends_unconfirmed_before_new_messages() {
    let mut actor = Actor::recovering(settings());
    for text in ["1", "2", "3", "4"] {
        assert_eq!(actor.deliver(text), None, "the confirmation may follow");
    }
    assert!(actor.confirm(2));
    assert_eq!(actor.pass(40), [], "nothing is sent during recovery");
    assert_eq!(ids(&actor.delivery.recovered(actor.now).sends), [1, 3, 4]);
    assert_eq!(actor.deliver("5"), Some(5));
    assert_eq!(actor.pass(10), [(10, vec![1, 3, 4, 5])]);
}

#[test]
fn recovery_without_unconfirmed_messages_does_not_send_or_tick() {
    let mut actor = Actor::recovering(settings());
    actor.deliver("1");
    actor.confirm(1);
    assert_eq!(actor.delivery.recovered(actor.now), Tick::default());
    assert_eq!(actor.delivery.next_tick(), None);
    assert_eq!(actor.deliver("2"), Some(2), "ids continue");
}

#[test]
fn snapshot_restores_ids_and_unconfirmed_messages() {
    let mut actor = Actor::new(settings());
    for text in ["1", "2", "3"] {
        actor.deliver(text);
    }
    actor.confirm(2);
    let snapshot = actor.delivery.snapshot();
    assert_eq!((snapshot.current_delivery_id, ids(&snapshot.unconfirmed)), (3, vec![1, 3]));

    let mut actor = Actor::recovering(settings());
    actor.delivery.restore(snapshot.clone(), actor.now);
    assert_eq!(actor.delivery.snapshot(), snapshot);
    // After the snapshot.
    actor.confirm(1);
    assert_eq!(actor.deliver("4"), None);
    let sends = actor.delivery.recovered(actor.now).sends;
    assert_eq!(ids(&sends), [3, 4]);
    assert_eq!(sends[0].message, "3");
}

#[test]
fn snapshot_restored_after_recovery_is_sent_at_next_tick() {
    let mut actor = Actor::new(settings());
    let unconfirmed = vec![UnconfirmedDelivery { id: DeliveryId(7), destination: "receiver", message: "7".to_owned() }];
    actor.delivery.restore(DeliverySnapshot { current_delivery_id: 8, unconfirmed }, actor.now);
    assert_eq!(actor.deliver("9"), Some(9));
    assert_eq!(actor.pass(10), [(5, vec![7]), (10, vec![9])]);
    actor.delivery.restore(DeliverySnapshot { current_delivery_id: 9, unconfirmed: vec![] }, actor.now);
    assert_eq!(actor.delivery.next_tick(), None);
}

#[test]
fn warning_is_raised_once_at_threshold() {
    let mut actor = Actor::new(DeliverySettings { warn_after_attempts: 3, ..settings() });
    actor.deliver("1");
    let ticks = actor.ticks(60);
    let sends: Vec<_> = ticks.iter().filter(|(_, tick)| !tick.sends.is_empty()).map(|(at, _)| *at).collect();
    assert_eq!(sends, [10, 20, 30, 40, 50, 60], "redelivery continues after the warning");
    let warned: Vec<_> =
        ticks.iter().filter(|(_, tick)| !tick.warnings.is_empty()).map(|(at, tick)| (*at, ids(&tick.warnings))).collect();
    assert_eq!(warned, [(30, vec![1])], "the third redelivery is the fourth attempt");
}

#[test]
fn warnings_of_one_pass_are_batched() {
    let mut actor = Actor::new(DeliverySettings { warn_after_attempts: 1, ..settings() });
    actor.deliver("1");
    actor.deliver("2");
    let warned: Vec<_> = actor.ticks(10).into_iter().map(|(_, tick)| ids(&tick.warnings)).collect();
    assert_eq!(warned, [vec![], vec![1, 2]]);
}

#[test]
fn attempt_count_resets_on_restart() {
    let mut actor = Actor::new(DeliverySettings { warn_after_attempts: 2, ..settings() });
    actor.deliver("1");
    actor.ticks(15);
    let mut restarted = Actor::recovering(DeliverySettings { warn_after_attempts: 2, ..settings() });
    restarted.delivery.restore(actor.delivery.snapshot(), restarted.now);
    assert_eq!(restarted.delivery.recovered(restarted.now).warnings, [], "the first attempt of this incarnation");
    let warned: Vec<_> = restarted.ticks(20).into_iter().map(|(at, tick)| (at, tick.warnings.len())).collect();
    assert_eq!(warned, [(5, 0), (10, 0), (15, 0), (20, 1)]);
}

#[test]
fn pass_respects_burst_limit_oldest_first() {
    let mut actor = Actor::recovering(DeliverySettings { redelivery_burst_max: 2, ..settings() });
    for text in ["1", "2", "3", "4", "5"] {
        actor.deliver(text);
    }
    assert_eq!(ids(&actor.delivery.recovered(actor.now).sends), [1, 2]);
    assert_eq!(actor.pass(5), [(5, vec![3, 4])]);
    actor.confirm(1);
    actor.confirm(2);
    assert_eq!(actor.pass(10), [(5, vec![5]), (10, vec![3, 4])]);
}

/// Four messages that are never confirmed, then a fifth, with a burst limit of two.
fn behind_dead_receivers(settings: DeliverySettings) -> Actor {
    let mut actor = Actor::new(DeliverySettings { redelivery_burst_max: 2, ..settings });
    for text in ["dead", "dead", "dead", "dead", "lost"] {
        actor.deliver(text);
    }
    actor
}

#[test]
fn default_burst_order_takes_lowest_overdue_ids() {
    let mut actor = behind_dead_receivers(settings());
    assert_eq!(actor.pass(25), [(10, vec![1, 2]), (15, vec![3, 4]), (20, vec![1, 2]), (25, vec![3, 4])]);
    actor.confirm(1);
    assert_eq!(actor.pass(5), [(5, vec![2, 5])]);
}

#[test]
fn longest_wait_order_does_not_starve_later_messages() {
    let mut actor = behind_dead_receivers(DeliverySettings { burst_order: BurstOrder::LongestWait, ..settings() });
    assert_eq!(actor.pass(30), [(10, vec![1, 2]), (15, vec![3, 4]), (20, vec![1, 5]), (25, vec![2, 3]), (30, vec![1, 4])]);
}

#[test]
fn is_waiting_is_true_only_for_unconfirmed_messages() {
    let mut actor = Actor::new(settings());
    actor.deliver("1");
    assert_eq!([1, 2].map(|id| actor.delivery.is_waiting(DeliveryId(id))), [true, false]);
    actor.confirm(1);
    assert!(!actor.delivery.is_waiting(DeliveryId(1)));
}

#[test]
fn burst_limit_does_not_delay_new_messages() {
    let mut actor = Actor::new(DeliverySettings { redelivery_burst_max: 1, ..settings() });
    assert_eq!((1..=3).map(|_| actor.deliver("message")).collect::<Vec<_>>(), [Some(1), Some(2), Some(3)]);
}

#[test]
fn too_many_unconfirmed_messages_are_refused_and_use_no_id() {
    let mut actor = Actor::new(DeliverySettings { unconfirmed_max: 2, ..settings() });
    actor.deliver("1");
    actor.deliver("2");
    let refused = actor.delivery.deliver("receiver", |_| unreachable!("the message is not built"), actor.now).unwrap_err();
    assert_eq!(refused, TooManyUnconfirmed { unconfirmed: 2, unconfirmed_max: 2 });
    assert!(refused.to_string().contains("at most 2"));
    actor.confirm(1);
    assert_eq!(actor.deliver("3"), Some(3));
}

/// Checks the default settings through their effects.
#[test]
fn defaults_are_burst_10000_warning_at_5_and_limit_100000() {
    let mut actor = Actor::new(DeliverySettings::default());
    actor.deliver("1");
    let interval = Duration::from_secs(5);
    assert_eq!(actor.delivery.next_tick(), Some(actor.now + interval / 2), "the first pass comes after half an interval");
    let mut warned = Vec::new();
    for redelivery in 1..=7 {
        actor.now += interval;
        let tick = actor.delivery.tick(actor.now);
        assert_eq!(ids(&tick.sends), [1], "redelivery {redelivery}");
        warned.extend(tick.warnings.iter().map(|_| redelivery));
    }
    assert_eq!(warned, [5]);
    for id in 2..=100_000 {
        assert_eq!(actor.deliver("message"), Some(id));
    }
    let refused = actor.delivery.deliver("receiver", |_| unreachable!("the message is not built"), actor.now).unwrap_err();
    assert_eq!(refused, TooManyUnconfirmed { unconfirmed: 100_000, unconfirmed_max: 100_000 });
    actor.now += interval;
    for pass in 0..2 {
        let sent = ids(&actor.delivery.tick(actor.now).sends);
        let expected = pass * 10_000 + 1..=(pass + 1) * 10_000;
        assert!(sent.iter().copied().eq(expected), "pass {pass} sent {} from {:?}", sent.len(), sent.first());
        actor.now += interval / 2;
    }
}

#[test]
fn unconfirmed_limit_applies_during_recovery() {
    let mut actor = Actor::recovering(DeliverySettings { unconfirmed_max: 1, ..settings() });
    actor.deliver("1");
    assert!(actor.delivery.deliver("receiver", |_| String::new(), actor.now).is_err());
}

#[test]
fn message_is_abandoned_after_last_allowed_redelivery() {
    let mut actor = Actor::new(DeliverySettings { redeliveries_max: Some(2), ..settings() });
    actor.deliver("1");
    let ticks = actor.ticks(60);
    let sends: Vec<_> = ticks.iter().filter(|(_, tick)| !tick.sends.is_empty()).map(|(at, _)| *at).collect();
    assert_eq!(sends, [10, 20]);
    let given_up: Vec<_> =
        ticks.iter().filter(|(_, tick)| !tick.given_up.is_empty()).map(|(at, tick)| (*at, ids(&tick.given_up))).collect();
    assert_eq!(given_up, [(30, vec![1])], "the receiver has an interval to confirm the last one");
    assert_eq!((actor.delivery.unconfirmed_count(), actor.delivery.next_tick()), (0, None));
    assert!(!actor.confirm(1), "a late confirmation returns false");
}

#[test]
fn snapshot_keeps_abandoned_message_until_confirmed() {
    let mut actor = Actor::new(DeliverySettings { redeliveries_max: Some(0), ..settings() });
    actor.deliver("1");
    actor.ticks(20);
    actor.deliver("2");
    assert_eq!(ids(&actor.delivery.snapshot().unconfirmed), [1, 2]);
    actor.confirm(1);
    assert_eq!(ids(&actor.delivery.snapshot().unconfirmed), [2]);
}

#[test]
fn message_accepted_after_an_abandonment_is_accepted_on_replay() {
    let settings = DeliverySettings { redeliveries_max: Some(0), unconfirmed_max: 1, ..settings() };
    for mut actor in [Actor::new(settings), Actor::recovering(settings)] {
        actor.deliver("1");
        actor.ticks(20);
        actor.deliver("2");
        assert!(actor.delivery.is_waiting(DeliveryId(2)) && !actor.delivery.has_room(1));
    }
}

#[test]
fn zero_redeliveries_abandons_after_first_attempt() {
    let mut actor = Actor::new(DeliverySettings { redeliveries_max: Some(0), ..settings() });
    actor.deliver("1");
    let given_up: Vec<_> = actor.ticks(20).into_iter().map(|(at, tick)| (at, tick.sends.len(), tick.given_up.len())).collect();
    assert_eq!(given_up, [(5, 0, 0), (10, 0, 1)]);
}

proptest! {
    #[test]
    fn snapshot_round_trips_through_codecs(current_delivery_id: u64, unconfirmed in vec((any::<u64>(), ".*", any::<Option<u8>>()), 0..9)) {
        let delivery = |(id, destination, message)| UnconfirmedDelivery { id: DeliveryId(id), destination, message };
        let snapshot = DeliverySnapshot { current_delivery_id, unconfirmed: unconfirmed.into_iter().map(delivery).collect() };
        prop_assert_eq!(Cbor.decode(&Cbor.encode(&snapshot).unwrap()), Ok(snapshot.clone()));
        prop_assert_eq!(Json.decode(&Json.encode(&snapshot).unwrap()), Ok(snapshot));
    }

    /// Three receivers lose messages and confirmations, and the actor sometimes restarts from its events.
    #[test]
    fn every_message_arrives_despite_losses(losses in vec(0_u8..8, 400), messages in 1_u64..40) {
        let mut losses = losses.into_iter();
        let mut arrived: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        let mut confirmed = Vec::new();
        let mut delivered = 0;
        let mut actor = Actor::new(settings());
        while actor.delivery.unconfirmed_count() > 0 || delivered < messages {
            let mut sends = Vec::new();
            if delivered < messages {
                delivered += 1;
                let to = ["a", "b", "c"][delivered as usize % 3];
                sends.extend(actor.delivery.deliver(to, |_| String::new(), actor.now).unwrap());
            }
            for (_, tick) in actor.ticks(3) {
                sends.extend(tick.sends);
            }
            for sent in sends {
                // Once the scripted losses run out, everything succeeds, so the test terminates.
                let loss = losses.next().unwrap_or(7);
                if loss < 2 {
                    continue;
                }
                arrived.entry(sent.destination).or_default().insert(sent.id.0);
                if loss > 3 {
                    confirmed.push(sent.id);
                    actor.delivery.confirm(sent.id);
                }
                if loss == 4 {
                    let mut restarted = Actor { delivery: Delivery::new(settings()), now: actor.now };
                    for message in 1..=delivered {
                        let to = ["a", "b", "c"][message as usize % 3];
                        restarted.delivery.deliver(to, |_| String::new(), restarted.now).unwrap();
                    }
                    for id in &confirmed {
                        restarted.delivery.confirm(*id);
                    }
                    prop_assert_eq!(restarted.delivery.snapshot(), actor.delivery.snapshot(), "a replay leads to the same state");
                    restarted.delivery.recovered(restarted.now);
                    actor = restarted;
                }
            }
        }
        let all: BTreeSet<_> = arrived.into_values().flatten().collect();
        prop_assert_eq!(all, (1..=messages).collect());
    }

    /// Random deliveries and confirmations, with ticks on schedule.
    #[test]
    fn unconfirmed_messages_are_resent_every_one_to_one_and_a_half_intervals(steps in vec((0_u32..8, 0_u64..12), 1..120)) {
        let mut actor = Actor::new(settings());
        let mut sent_at: BTreeMap<u64, Instant> = BTreeMap::new();
        for (tenths, confirm) in steps {
            for _ in 0..tenths {
                for (_, tick) in actor.ticks(1) {
                    let sends = ids(&tick.sends);
                    prop_assert!(sends.is_sorted());
                    for id in sends {
                        let previous = sent_at.insert(id, actor.now);
                        let waited = actor.now - previous.expect("a confirmed message is not resent");
                        prop_assert!(waited >= INTERVAL && waited <= INTERVAL * 3 / 2, "{waited:?}");
                    }
                }
                for at in sent_at.values() {
                    prop_assert!(actor.now - *at <= INTERVAL * 3 / 2);
                }
            }
            if let Some(id) = actor.deliver("message") {
                sent_at.insert(id, actor.now);
            }
            prop_assert_eq!(actor.confirm(confirm), sent_at.remove(&confirm).is_some());
            prop_assert_eq!(actor.delivery.next_tick().is_some(), !sent_at.is_empty());
        }
    }
}
