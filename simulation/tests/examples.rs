//! Runs the examples. They take minutes and a process runs one simulation at a time, so they have their own test binary.

#[path = "../examples/accounts.rs"]
mod accounts;
#[path = "../examples/ledger.rs"]
mod ledger;
#[path = "../examples/partition.rs"]
mod partition;

#[test]
fn accounts_example_conserves_money_under_faults() {
    accounts::main();
}

#[test]
fn ledger_example_conserves_money_under_faults() {
    ledger::main();
}

#[test]
fn partition_example_stores_each_deposit_once() {
    partition::main();
}
