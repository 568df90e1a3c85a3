//! The `completion` command, which prints a shell completion script.

use std::io::Write;

use clap::CommandFactory;
use clap_complete::Shell;
use pacsvault_cli_args::Cli;
use pacsvault_ports::peer::ErrorCode;

use crate::failure::Failure;

pub fn run(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "pacsvault", &mut script);
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(&script)
        .and_then(|()| stdout.flush())
        .map_err(|error| {
            Failure::new(
                ErrorCode::FileError,
                format!("cannot write the completion script to standard output: {error}"),
            )
        })
}
