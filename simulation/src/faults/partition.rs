//! Network partition injection: the combined effect of all active link faults.
//!
//! Invariant: the network state depends only on the set of active faults, not on the order in which they started and ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use turmoil::Sim;

/// (source host, destination host)
type Direction = (String, String);

/// The state of all links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Links {
    /// Directions that drop messages.
    cut: BTreeSet<Direction>,
    /// Links that hold messages until they are released, keyed by [`link`].
    held: BTreeSet<Direction>,
    /// Maximum latency of slow links, keyed by [`link`].
    slow: BTreeMap<Direction, Duration>,
}

impl Links {
    /// Drops messages from one host to the other.
    pub(crate) fn cut(&mut self, from: &str, to: &str) {
        if from != to {
            self.cut.insert((from.to_owned(), to.to_owned()));
        }
    }

    /// Whether either direction between two hosts is cut.
    pub(crate) fn is_cut(&self, one: &str, other: &str) -> bool {
        [(one, other), (other, one)].iter().any(|(from, to)| self.cut.contains(&((*from).to_owned(), (*to).to_owned())))
    }

    /// Holds messages between two hosts.
    pub(crate) fn hold(&mut self, one: &str, other: &str) {
        if one != other {
            self.held.insert(link(one, other));
        }
    }

    /// Raises the maximum latency between two hosts to at least `latency_max`.
    pub(crate) fn slow(&mut self, one: &str, other: &str, latency_max: Duration) {
        if one != other {
            let slowest = self.slow.entry(link(one, other)).or_default();
            *slowest = latency_max.max(*slowest);
        }
    }

    /// Changes the network from state `before` to this one. `latency_max` applies to links that are not slow.
    pub(crate) fn apply(&self, before: &Self, sim: &Sim<'_>, latency_max: Duration) {
        for link in before.slow.keys().chain(self.slow.keys()) {
            sim.set_link_max_message_latency(link.0.as_str(), link.1.as_str(), *self.slow.get(link).unwrap_or(&latency_max));
        }
        let differs = self.cut.symmetric_difference(&before.cut).chain(self.held.symmetric_difference(&before.held));
        // turmoil has one state per direction, so repairing a cut would also release a hold. Reapply a changed link's whole
        // state.
        for link in differs.map(|(one, other)| link(one, other)).collect::<BTreeSet<_>>() {
            let (one, other) = (link.0.as_str(), link.1.as_str());
            if self.held.contains(&link) {
                sim.hold(one, other);
            } else {
                sim.release(one, other);
            }
            for (from, to) in [(one, other), (other, one)] {
                if self.cut.contains(&(from.to_owned(), to.to_owned())) {
                    sim.partition_oneway(from, to);
                }
            }
        }
    }
}

/// The key of an undirected link: the two host names in sorted order.
fn link(one: &str, other: &str) -> Direction {
    (one.min(other).to_owned(), one.max(other).to_owned())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::net::Ipv4Addr;
    use std::rc::Rc;

    use turmoil::net::UdpSocket;

    use super::*;

    const DIRECTIONS: [(&str, &str); 2] = [("a", "b"), ("b", "a")];
    const PORT: u16 = 1;
    const LATENCY_MAX: Duration = Duration::from_millis(2);
    /// More ticks than a message needs to arrive.
    const TICKS: usize = 10;

    /// What happens to a message.
    #[derive(Debug, PartialEq)]
    enum Delivery {
        Arrives,
        IsHeld,
        IsLost,
    }

    /// One of the eight states of a link: a cut bit for each direction, and a hold bit.
    fn state(bits: u8) -> Links {
        let mut links = Links::default();
        for (bit, (from, to)) in DIRECTIONS.into_iter().enumerate() {
            if bits >> bit & 1 == 1 {
                links.cut(from, to);
            }
        }
        if bits & 4 != 0 {
            links.hold("b", "a");
        }
        links
    }

    /// The fate of a message in each direction, sent after the link has passed through `states`.
    fn deliveries(states: [&Links; 2]) -> [Delivery; 2] {
        let mut sim = turmoil::Builder::new().max_message_latency(LATENCY_MAX).build();
        let arrived = DIRECTIONS.map(|(from, to)| {
            let received = Rc::new(Cell::new(false));
            let receiver_flag = received.clone();
            sim.client(to, async move {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
                // Wait until the other host is listening.
                tokio::time::sleep(Duration::from_millis(2)).await;
                socket.send_to(&[0], (from, PORT)).await?;
                socket.recv_from(&mut [0]).await?;
                receiver_flag.set(true);
                Ok(())
            });
            received
        });
        states[0].apply(&Links::default(), &sim, LATENCY_MAX);
        let mut arrived_after = |before: &Links, links: &Links| {
            links.apply(before, &sim, LATENCY_MAX);
            for _ in 0..TICKS {
                sim.step().expect("no host fails");
            }
            arrived.each_ref().map(|received| received.get())
        };
        let (immediately, after_release) = (arrived_after(states[0], states[1]), arrived_after(states[1], &Links::default()));
        [0, 1].map(|direction| match (immediately[direction], after_release[direction]) {
            (true, _) => Delivery::Arrives,
            (false, true) => Delivery::IsHeld,
            (false, false) => Delivery::IsLost,
        })
    }

    #[test]
    fn link_state_is_independent_of_the_previous_state() {
        for (before, links) in (0..8).flat_map(|before| (0..8).map(move |now| (state(before), state(now)))) {
            let expected = DIRECTIONS.map(|(from, to)| match links.cut.contains(&(from.to_owned(), to.to_owned())) {
                true => Delivery::IsLost,
                false if links.held.is_empty() => Delivery::Arrives,
                false => Delivery::IsHeld,
            });
            assert_eq!(deliveries([&before, &links]), expected, "from {before:?} to {links:?}");
        }
    }
}
