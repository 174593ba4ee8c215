//! Consistency check: compares the journals of all accounts with each other and with the acknowledged payments.

use std::collections::{BTreeMap, BTreeSet};

use cairn_actor::Behavior;
use cairn_client::{Cairn, Error};

use super::account::{Account, Event, State, account_name};

/// Payer, payee, and the payer's delivery id.
type Transfer = (String, String, u64);

/// All payments found in the journals.
#[derive(Default)]
pub struct Ledger {
    /// Name and amount of each sent payment.
    sent: BTreeMap<Transfer, (String, u64)>,
    /// Amounts credited by the payee. More than one means a duplicate.
    received: BTreeMap<Transfer, Vec<u64>>,
}

impl Ledger {
    /// Replays the journal of every account. Ignores payments to and from additional accounts left by an earlier run.
    pub async fn read(cairn: &Cairn, accounts: u64) -> Result<Self, Error> {
        let mut ledger = Self::default();
        let accounts: BTreeSet<_> = (1..=accounts).map(account_name).collect();
        for account in &accounts {
            let (mut state, mut sent) = (State::default(), 0);
            for stored in cairn.journal(account.clone())?.replay(..).start().collect_all().await? {
                let event: Event =
                    ciborium::from_reader(&stored.event.payload.bytes[..]).expect("an account's journal contains account events");
                // Panics if the account is overdrawn.
                Account::apply(&mut state, &event);
                match event {
                    Event::Sent { name, to, amount } => {
                        sent += 1;
                        if accounts.contains(&to) {
                            ledger.sent.insert((account.clone(), to, sent), (name, amount));
                        }
                    }
                    Event::Received { from, id, amount } if accounts.contains(&from) => {
                        ledger.received.entry((from, account.clone(), id.0)).or_default().push(amount);
                    }
                    Event::Received { .. } | Event::Confirmed { .. } => {}
                }
            }
        }
        Ok(ledger)
    }

    /// Lists all inconsistencies, given the names of the acknowledged payments. No payment may be in transit.
    pub fn wrong(&self, acknowledged: &BTreeSet<String>) -> Vec<String> {
        let mut wrong = Vec::new();
        let mut names = BTreeSet::new();
        for (transfer, (name, amount)) in &self.sent {
            if !names.insert(name) {
                wrong.push(format!("{name} was made twice"));
            }
            let arrived = self.received.get(transfer).map_or(&[][..], |amounts| amounts);
            if arrived != [*amount] {
                wrong.push(format!("{name}, {transfer:?}: sent {amount}, but received {arrived:?}"));
            }
        }
        let invented = self.received.keys().filter(|transfer| !self.sent.contains_key(*transfer));
        wrong.extend(invented.map(|transfer| format!("{transfer:?} was received but never sent")));
        let lost = acknowledged.iter().filter(|name| !names.contains(name));
        wrong.extend(lost.map(|name| format!("{name} was acknowledged but is not in the journal")));
        wrong
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_lost_duplicated_altered_and_invented_payments() {
        let wrong = |sent: &[&str], received: &[&[u64]]| {
            let transfer = |number| ("payer".to_owned(), "payee".to_owned(), number);
            let sent = (1..).zip(sent).map(|(number, name)| (transfer(number), ((*name).to_owned(), 5))).collect();
            let received = (1..).zip(received).map(|(number, amounts)| (transfer(number), amounts.to_vec())).collect();
            Ledger { sent, received }.wrong(&["rent".to_owned()].into()).len()
        };
        assert_eq!(wrong(&["rent"], &[&[5]]), 0);
        assert_eq!([wrong(&["rent"], &[]), wrong(&["rent"], &[&[5, 5]]), wrong(&["rent"], &[&[4]])], [1; 3]);
        assert_eq!([wrong(&["rent"], &[&[5], &[5]]), wrong(&[], &[]), wrong(&["rent", "rent"], &[&[5], &[5]])], [1; 3]);
    }
}
