//! `cargo simulate`: runs simulated worlds and says what came of them.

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

/// A tenth of what a world does is to ask for memory and to give it back. No world goes another way for it: nothing depends on addresses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulated partition tests of a whole Cairn cluster: one process, one seed, the same run every time.
#[derive(Parser)]
#[command(name = "cargo simulate", bin_name = "cargo simulate", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    end_when_nobody_reads();
    match commands::run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Ends the process once it cannot print, in silence if nobody reads, as behind `| head`: the standard library panics then, wherever it is.
fn end_when_nobody_reads() {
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
