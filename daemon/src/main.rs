//! Entry point of `corering`: parses the command line, runs the subcommand, and exits with a status
//! from `exit`.

use std::io::Write as _;
use std::path::PathBuf;

use corering_daemon::cli::{backup, bench, cache, chaos, cluster, locks, offline, salvage};
use corering_daemon::{cli, logging, server};
use corering_exec::exit::Failure;
use corering_exec::{config, exit};

/// Writes are allocated on one thread and freed on another, which makes the C library's allocator
/// take locks.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let matches = match cli::command().try_get_matches() {
        Ok(matches) => matches,
        Err(error) => {
            // clap returns `--help` and `--version` as errors, but they exit with success.
            let status = if error.use_stderr() { exit::USAGE } else { exit::OK };
            let _ = error.print();
            exit::now(status);
        }
    };
    let result = match matches.subcommand() {
        Some(("serve", matches)) => serve(matches),
        Some(("check", matches)) => offline::run_check(matches),
        Some(("stat", matches)) => offline::run_stat(matches),
        Some(("backup", matches)) => backup::run_backup(matches),
        Some(("restore", matches)) => backup::run_restore(matches),
        Some(("salvage", matches)) => salvage::run(matches),
        Some(("import", matches)) => cli::transfer::run_import(matches),
        Some(("export", matches)) => cli::transfer::run_export(matches),
        Some(("encryption", matches)) => cli::encryption::run(matches),
        Some(("cache", matches)) => cache::run(matches),
        Some(("locks", matches)) => locks::run(matches),
        Some(("queues", matches)) => cli::services::run_queues(matches),
        Some(("sagas", matches)) => cli::services::run_sagas(matches),
        Some(("cluster", matches)) => cluster::run(matches),
        Some(("chaos", matches)) => chaos::run(matches),
        Some(("bench", matches)) => bench::cli::run(matches),
        Some(("completions", matches)) => cli::generate::run_completions(matches),
        Some(("man-pages", matches)) => cli::generate::run_man_pages(matches),
        _ => Err(Failure::usage("no such command")),
    };
    let status = match result {
        Ok(()) => exit::OK,
        Err(failure) => {
            // Standard error may be closed; the exit status still reports the failure.
            let _ = writeln!(std::io::stderr(), "corering: {failure}");
            failure.status
        }
    };
    exit::now(status);
}

fn serve(matches: &clap::ArgMatches) -> Result<(), Failure> {
    let file = matches.get_one::<PathBuf>("config").cloned();
    let config::LoadedSettings { mut settings, mut warnings } =
        config::load(file.as_deref(), utf8_variables(), cli::flags_given(matches)).map_err(Failure::usage)?;
    settings.load_encryption_key()?;
    warnings.extend(settings.key_warnings());
    if matches.get_flag("check") {
        // Warnings first: they may explain an error.
        warnings.iter().try_for_each(|warning| exit::print(format_args!("warning: {warning}\n")))?;
        server::check(&settings)?;
        cli::encryption::check_key(&settings)?;
        backup::check_directories(&settings)?;
        return exit::print(format_args!("the settings are valid\n"));
    }
    let levels = logging::start(settings.log_level, settings.log_format)
        .map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot start the log thread: {error}")))?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if cfg!(debug_assertions) {
        tracing::info!(
            "this build is unoptimised and many times slower than a release; use `make run` or `make` for benchmarks"
        );
    }
    backup::warn_of_directories(&settings);
    let served = server::serve(settings, levels.clone(), file.as_deref());
    if let Err(failure) = &served {
        // Use the logger, because a line in another format would break log parsers.
        tracing::error!(process.exit_code = failure.status, "{failure}");
    }
    levels.flush();
    served.or_else(|failure| exit::now(failure.status))
}

/// The environment variables whose name and value are UTF-8, as all settings are.
fn utf8_variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}
