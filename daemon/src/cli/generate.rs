//! `corering completions` and `corering man-pages`, generated from the definition of the command line.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;
use corering_exec::exit::{self, Failure};

pub fn completions_command() -> Command {
    let shell = Arg::new("shell").value_name("SHELL").required(true).value_parser(value_parser!(Shell));
    Command::new("completions").about("Print a shell completion script").arg(shell.help("The shell that will load it"))
}

pub fn man_pages_command() -> Command {
    let dir = Arg::new("dir").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    Command::new("man-pages").about("Write a man page for each command").arg(dir.help("The directory for the pages"))
}

pub fn run_completions(matches: &ArgMatches) -> Result<(), Failure> {
    let (shell, mut script) = (*matches.get_one::<Shell>("shell").expect("it is required"), Vec::new());
    clap_complete::generate(shell, &mut super::command(), "corering", &mut script);
    exit::print(format_args!("{}", String::from_utf8_lossy(&script)))
}

pub fn run_man_pages(matches: &ArgMatches) -> Result<(), Failure> {
    let dir = matches.get_one::<PathBuf>("dir").expect("it is required");
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(super::command(), dir))
        .map_err(|error| Failure::new(exit::DISK, format!("cannot write man pages to {}: {error}", dir.display())))
}
