//! `cairn completions` and the hidden `cairn man-pages`, both generated from the command-line definition.

use std::path::Path;

use anyhow::Context;
use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::arguments::Arguments;
use crate::{exit, output};

/// Footer of `cairn completions --help`.
pub const COMPLETIONS_HELP: &str = "\
Load the script from your shell's startup file:
  bash  source <(cairn completions bash)
  zsh   source <(cairn completions zsh)    # after compinit
  fish  cairn completions fish | source";

/// Prints the completion script for `shell`.
///
/// # Errors
/// If standard output cannot be written.
pub fn completions(shell: Shell) -> anyhow::Result<()> {
    // The generator panics on a write error, such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut public_commands(), "cairn", &mut script);
    output::to_standard_output(|out| out.write_all(&script))
}

/// Writes one man page per command into `dir`.
///
/// # Errors
/// If the directory or a page cannot be written.
pub fn man_pages(dir: &Path) -> anyhow::Result<()> {
    let write = || {
        std::fs::create_dir_all(dir)?;
        clap_mangen::generate_to(public_commands(), dir)?;
        // The main page has room for the global options that `--help` hides.
        let main = public_commands().mut_args(|option| option.hide(false)).after_help(exit::HELP);
        Man::new(main.disable_help_subcommand(true)).generate_to(dir)
    };
    write().map(drop).with_context(|| format!("write man pages to {}", dir.display()))
}

/// The command line without its hidden commands, which the completion scripts would offer.
fn public_commands() -> Command {
    let all = Arguments::command();
    Command::new("cairn")
        .version(env!("CARGO_PKG_VERSION"))
        .about(all.get_about().cloned().unwrap_or_default())
        .args(all.get_arguments())
        .subcommands(all.get_subcommands().filter(|command| !command.is_hide_set()))
        .subcommand_required(true)
}
