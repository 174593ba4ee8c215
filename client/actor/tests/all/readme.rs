//! Runs the example in `ops/docs/actors.md` and checks that the page matches this file.

use std::time::Duration;

use cairn_actor::adapter::Format;
use cairn_actor::codec::{Cbor, Versioned};
use cairn_actor::{ActorKind, ActorSystem, Behavior, Context, Effect, ReplyTo};
use cairn_client::Cairn;
use serde::{Deserialize, Serialize};

struct Account;

enum Command {
    Withdraw { cents: u64, reply_to: ReplyTo<bool> },
    Deposit { cents: u64 },
}

#[derive(Serialize, Deserialize)]
enum Event {
    Withdrawn { cents: u64 },
    Deposited { cents: u64 },
}

impl Behavior for Account {
    type State = u64; // the balance
    type Command = Command;
    type Event = Event;

    fn empty_state(&self) -> u64 {
        0
    }

    fn apply(balance: &mut u64, event: &Event) {
        match event {
            Event::Withdrawn { cents } => *balance -= cents,
            Event::Deposited { cents } => *balance = balance.saturating_add(*cents),
        }
    }

    fn handle(&mut self, balance: &u64, command: Command, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            Command::Deposit { cents } => Effect::persist(Event::Deposited { cents }),
            Command::Withdraw { cents, reply_to } if cents > *balance => Effect::reply(reply_to, false),
            Command::Withdraw { cents, reply_to } => Effect::persist(Event::Withdrawn { cents }).then_reply(reply_to, |_| true),
        }
    }
}

async fn run(cairn: Cairn) -> Result<bool, Box<dyn std::error::Error>> {
    let format = Format::new(Versioned::new("account-event", Cbor));
    let accounts = ActorSystem::new(cairn).entities(ActorKind::new(|_| Account, format));
    let account = accounts.get("account|1")?; // starts and recovers on its first command
    account.tell(Command::Deposit { cents: 500 }).await?;
    let withdraw = |reply_to| Command::Withdraw { cents: 300, reply_to };
    Ok(account.ask(Duration::from_secs(10), withdraw).await?)
}

#[tokio::test]
async fn the_example_account_recovers_its_balance() {
    let cairn = cairn_client::memory::MemoryCairn::new().client();
    assert!(run(cairn.clone()).await.expect("first run"));
    assert!(run(cairn).await.expect("second run, with the recovered balance"));
}

#[test]
fn the_manual_shows_the_example_above() {
    let (page, here) = (include_str!("../../../../ops/docs/actors.md"), include_str!("readme.rs"));
    let (_, code) = here.split_once("\n\n").expect("code follows the module header");
    let (shown, _) = code.split_once("\n#[tokio::test]\nasync fn the_example").expect("the test follows the example");
    assert!(page.contains(&format!("```rust\n{shown}```")), "ops/docs/actors.md does not contain:\n{shown}");
}
