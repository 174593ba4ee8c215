//! `cargo simulate`: runs simulations and reports their results.

mod commands;
mod failures;
mod job;
mod progress;
mod tally;
mod workers;

use std::panic;
use std::process::{self, ExitCode};

use clap::Parser;

use commands::Command;

/// Allocation takes about a tenth of a run's time. The allocator cannot affect a run, because nothing depends on addresses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Deterministic simulation tests of a whole Cairn cluster under faults. Each run uses one process and is reproducible from its
/// seed.
#[derive(Parser)]
#[command(name = "cargo simulate", bin_name = "cargo simulate", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    exit_on_closed_stdout();
    match commands::run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Exits when printing to standard output fails, which makes the standard library panic. A broken pipe, as with `| head`, exits
/// silently.
fn exit_on_closed_stdout() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |what| {
        if let Some(text) = what.payload().downcast_ref::<String>().filter(|text| text.starts_with("failed printing to stdout")) {
            if !text.contains("Broken pipe") {
                eprintln!("error: {text}");
            }
            process::exit(2);
        }
        print(what);
    }));
}
