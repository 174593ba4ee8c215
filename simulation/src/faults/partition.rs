//! Which hosts reach which: the sum of all faults that are about links.
//!
//! Invariant: the network is in the state that the active faults together ask for, whatever the order in which they came and went.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use turmoil::Sim;

/// From one host to another.
type Direction = (String, String);

/// The state of all links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Links {
    /// Messages are lost.
    cut: BTreeSet<Direction>,
    /// Messages are kept until the link is free again: see [`link`].
    held: BTreeSet<Direction>,
    /// Messages take up to so long, and not as long as elsewhere: see [`link`].
    slow: BTreeMap<Direction, Duration>,
}

impl Links {
    /// Messages from one host to the other are lost.
    pub(crate) fn cut(&mut self, from: &str, to: &str) {
        if from != to {
            self.cut.insert((from.to_owned(), to.to_owned()));
        }
    }

    /// Whether messages between two hosts are lost, either way.
    pub(crate) fn is_cut(&self, one: &str, other: &str) -> bool {
        [(one, other), (other, one)].iter().any(|(from, to)| self.cut.contains(&((*from).to_owned(), (*to).to_owned())))
    }

    /// Messages between two hosts are kept back.
    pub(crate) fn hold(&mut self, one: &str, other: &str) {
        if one != other {
            self.held.insert(link(one, other));
        }
    }

    /// Messages between two hosts take up to so long, unless they take longer already.
    pub(crate) fn slow(&mut self, one: &str, other: &str, latency_max: Duration) {
        if one != other {
            let slowest = self.slow.entry(link(one, other)).or_default();
            *slowest = latency_max.max(*slowest);
        }
    }

    /// Brings the network from the state of `before` to this one; on a link that is not slow a message takes up to `latency_max`.
    pub(crate) fn apply(&self, before: &Self, sim: &Sim<'_>, latency_max: Duration) {
        for link in before.slow.keys().chain(self.slow.keys()) {
            sim.set_link_max_message_latency(link.0.as_str(), link.1.as_str(), *self.slow.get(link).unwrap_or(&latency_max));
        }
        let differs = self.cut.symmetric_difference(&before.cut).chain(self.held.symmetric_difference(&before.held));
        // turmoil knows one state for each direction, so that the end of a cut would end a hold too: a link that changes is set as a whole.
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

/// Both directions between two hosts, as the one from the lesser name.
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
    /// More ticks than a message takes.
    const TICKS: usize = 10;

    /// What becomes of a message.
    #[derive(Debug, PartialEq)]
    enum Fate {
        Arrives,
        IsKeptBack,
        IsLost,
    }

    /// One of the eight states of a link: two bits for the cuts of its directions, and one for a hold.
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

    /// Of a message in each direction, sent after the link went through these states.
    fn fates(states: [&Links; 2]) -> [Fate; 2] {
        let mut sim = turmoil::Builder::new().max_message_latency(LATENCY_MAX).build();
        let arrived = DIRECTIONS.map(|(from, to)| {
            let heard = Rc::new(Cell::new(false));
            let hears = heard.clone();
            sim.client(to, async move {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
                // By then the other one listens.
                tokio::time::sleep(Duration::from_millis(2)).await;
                socket.send_to(&[0], (from, PORT)).await?;
                socket.recv_from(&mut [0]).await?;
                hears.set(true);
                Ok(())
            });
            heard
        });
        states[0].apply(&Links::default(), &sim, LATENCY_MAX);
        let mut arrived_after = |before: &Links, links: &Links| {
            links.apply(before, &sim, LATENCY_MAX);
            for _ in 0..TICKS {
                sim.step().expect("no host fails");
            }
            arrived.each_ref().map(|heard| heard.get())
        };
        let (at_once, at_last) = (arrived_after(states[0], states[1]), arrived_after(states[1], &Links::default()));
        [0, 1].map(|direction| match (at_once[direction], at_last[direction]) {
            (true, _) => Fate::Arrives,
            (false, true) => Fate::IsKeptBack,
            (false, false) => Fate::IsLost,
        })
    }

    #[test]
    fn a_link_is_as_the_faults_ask_whatever_it_was_before() {
        for (before, links) in (0..8).flat_map(|before| (0..8).map(move |now| (state(before), state(now)))) {
            let asked = DIRECTIONS.map(|(from, to)| match links.cut.contains(&(from.to_owned(), to.to_owned())) {
                true => Fate::IsLost,
                false if links.held.is_empty() => Fate::Arrives,
                false => Fate::IsKeptBack,
            });
            assert_eq!(fates([&before, &links]), asked, "from {before:?} to {links:?}");
        }
    }
}
