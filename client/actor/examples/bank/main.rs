//! A bank: persistent actors pay each other while the leader is killed, and no money is lost.
//!
//!     cargo run --release -p cairn-actor --example bank [-- --endpoints HOST:PORT,HOST:PORT,..]
//!
//! By default, the example runs three embedded nodes and kills the leader. With `--endpoints`, kill a node yourself.

mod account;
mod ledger;
mod three_nodes;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use account::{Branch, Command, Seen, account_name};
use anyhow::{Context, ensure};
use cairn_actor::kind::WriteRetry;
use cairn_actor::{ActorSystem, Entities};
use cairn_client::Cairn;
use clap::Parser;
use ledger::Ledger;
use tokio::time::Instant;

use three_nodes::ThreeNodes;

/// Timeout for each request to an account.
const ASK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the last payments to be confirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);

/// Persistent actors that pay each other.
#[derive(Parser)]
struct Arguments {
    /// Use this cluster instead of three embedded nodes.
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Number of accounts.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(2..=1_000))]
    accounts: u64,
    /// Number of payments per account.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    payments: u64,
}

/// Payment results, as seen by the callers.
struct Stats {
    /// Names of the acknowledged payments.
    paid: BTreeSet<String>,
    declined: u64,
    unanswered: u64,
    last: Instant,
    longest_gap: Duration,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let mut nodes = None;
    let cairn = if arguments.endpoints.is_empty() {
        let started = ThreeNodes::start().await?;
        let client = started.client()?;
        nodes = Some(started);
        println!("started three embedded nodes");
        client
    } else {
        Cairn::connect(arguments.endpoints.clone()).await?
    };
    let branch = Branch::open(&ActorSystem::new(cairn.clone()), WriteRetry::default());
    let before = total(&branch.accounts, arguments.accounts).await?;
    println!("{} accounts hold a total of {before}", arguments.accounts);

    let stats = pay_all(&branch, &arguments, &mut nodes).await?;
    wait_for_confirmations(&branch.accounts, arguments.accounts).await?;
    let (sends, redeliveries) = branch.sends();
    println!(
        "{} payments made, {} declined, {} unanswered; longest gap between replies: {:?}",
        stats.paid.len(),
        stats.declined,
        stats.unanswered,
        stats.longest_gap
    );
    println!("sent {sends} payment messages, including {redeliveries} redeliveries");

    let after = show(&cairn, arguments.accounts).await?;
    ensure!(before == after, "the total balance changed from {before} to {after}");
    let wrong = Ledger::read(&cairn, arguments.accounts).await?.wrong(&stats.paid);
    ensure!(wrong.is_empty(), "the journals are inconsistent: {wrong:#?}");
    ensure!(!stats.paid.is_empty(), "no payment was acknowledged, so nothing was verified");
    println!("bank: ok: {after} in {} accounts, {} payments, none lost", arguments.accounts, stats.paid.len());
    Ok(())
}

/// Runs all accounts concurrently, each making its payments sequentially. Kills the leader halfway through.
async fn pay_all(branch: &Branch, arguments: &Arguments, nodes: &mut Option<ThreeNodes>) -> anyhow::Result<Stats> {
    let now = Instant::now();
    let stats = Stats { paid: BTreeSet::new(), declined: 0, unanswered: 0, last: now, longest_gap: Duration::ZERO };
    let stats = Arc::new(Mutex::new(stats));
    let payers: Vec<_> = (1..=arguments.accounts)
        .map(|from| {
            let (accounts, stats) = (branch.accounts.clone(), stats.clone());
            let (count, others) = (arguments.payments, arguments.accounts);
            tokio::spawn(async move { pay(&accounts, from, others, count, &stats).await })
        })
        .collect();
    if let Some(nodes) = nodes {
        let half = arguments.accounts * arguments.payments / 2;
        while done(&stats) < half && !payers.iter().all(tokio::task::JoinHandle::is_finished) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        println!("killed the leader, node {}, after {} payments", nodes.kill_leader()?, done(&stats));
    }
    for payer in payers {
        payer.await??;
    }
    let stats = Arc::into_inner(stats).context("a payer task is still running")?;
    Ok(stats.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner))
}

fn done(stats: &Mutex<Stats>) -> u64 {
    let stats = stats.lock().expect("the lock is not poisoned");
    stats.paid.len() as u64 + stats.declined + stats.unanswered
}

/// Makes `count` payments from one account, choosing the payees round-robin.
async fn pay(
    accounts: &Entities<account::Account>,
    from: u64,
    others: u64,
    count: u64,
    stats: &Mutex<Stats>,
) -> anyhow::Result<()> {
    let payer = accounts.get(account_name(from))?;
    // An existing cluster may hold payments from earlier or concurrent runs, so make the names unique.
    let run = format!("{}-{}", std::process::id(), summary(accounts, from).await?.events);
    for payment in 0..count {
        let (name, to) = (format!("{from}/{run}/{payment}"), account_name((from + payment) % others + 1));
        let amount = payment % 7 + 1;
        let command = |reply_to| Command::Pay { name: name.clone(), to, amount, reply_to };
        let answer = payer.ask(ASK_TIMEOUT, command).await;
        let mut stats = stats.lock().expect("the lock is not poisoned");
        let now = Instant::now();
        stats.longest_gap = stats.longest_gap.max(now - stats.last);
        stats.last = now;
        match answer {
            Ok(true) => drop(stats.paid.insert(name)),
            Ok(false) => stats.declined += 1,
            Err(_) => stats.unanswered += 1,
        }
    }
    Ok(())
}

async fn summary(accounts: &Entities<account::Account>, number: u64) -> anyhow::Result<Seen> {
    let account = accounts.get(account_name(number))?;
    account
        .ask(ASK_TIMEOUT, |reply_to| Command::Look { reply_to })
        .await
        .with_context(|| format!("failed to read account {number}; another bank process on this cluster may have claimed it"))
}

/// Waits for all payments to be confirmed, then returns the total balance.
async fn total(accounts: &Entities<account::Account>, count: u64) -> anyhow::Result<u64> {
    wait_for_confirmations(accounts, count).await?;
    let mut total = 0;
    for number in 1..=count {
        total += summary(accounts, number).await?.balance;
    }
    Ok(total)
}

/// Waits until all payments are confirmed.
async fn wait_for_confirmations(accounts: &Entities<account::Account>, count: u64) -> anyhow::Result<()> {
    let end = Instant::now() + CONFIRM_TIMEOUT;
    loop {
        let mut under_way = 0;
        for number in 1..=count {
            under_way += summary(accounts, number).await?.under_way;
        }
        if under_way == 0 {
            return Ok(());
        }
        ensure!(Instant::now() < end, "timed out with {under_way} payments unconfirmed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Recovers and prints every account, as a new process would. Returns the total balance.
async fn show(cairn: &Cairn, count: u64) -> anyhow::Result<u64> {
    let accounts = Branch::open(&ActorSystem::new(cairn.clone()), WriteRetry::default()).accounts;
    println!("recovering each account from its last snapshot and the events after it");
    println!("{:>10} {:>9} {:>8} {:>12}", "account", "balance", "events", "recovered in");
    let mut total = 0;
    for number in 1..=count {
        let started_at = Instant::now();
        let seen = summary(&accounts, number).await?;
        let took = started_at.elapsed().as_secs_f64() * 1e3;
        println!("{number:>10} {:>9} {:>8} {took:>9.1} ms", seen.balance, seen.events);
        total += seen.balance;
    }
    Ok(total)
}
