//! The `corering-sim` program: runs ranges of simulation seeds on all cores, or replays one seed.

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Arg, ArgMatches, Command, value_parser};
use corering_sim::scenario::{self, Scenario, check_pinned_seeds, find, run_range};
use corering_simulator::harness::parse_seeds;
use indicatif::{ProgressBar, ProgressStyle};

/// The simulation clones disks and models at each crash point, which takes a third of the run time
/// with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval between progress lines when no progress bar can be drawn.
const LINE_EVERY_S: u64 = 20;

fn main() -> ExitCode {
    let matches = command().get_matches();
    let done = match matches.subcommand() {
        Some(("run", args)) => run(args),
        Some(("replay", args)) => replay(args),
        _ => {
            list();
            Ok(())
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn command() -> Command {
    let names = || value_parser!(String);
    Command::new("corering-sim")
        .about("Deterministic simulation tests of the engine")
        .subcommand_required(true)
        .subcommand(Command::new("list").about("List the scenarios and the property that each checks"))
        .subcommand(
            Command::new("run")
                .about("Run a range of seeds on all cores")
                .arg(Arg::new("seeds").required(true).help("0..1000, or one seed"))
                .arg(
                    Arg::new("only")
                        .long("only")
                        .num_args(1)
                        .action(clap::ArgAction::Append)
                        .value_parser(names())
                        .help("Run only this scenario (may be repeated)"),
                )
                .arg(
                    Arg::new("threads")
                        .long("threads")
                        .value_parser(value_parser!(usize))
                        .help("Number of threads [default: one per core]"),
                )
                .arg(
                    Arg::new("failures")
                        .long("failures")
                        .value_parser(value_parser!(usize))
                        .default_value("5")
                        .help("Stop after this many failures"),
                ),
        )
        .subcommand(
            Command::new("replay")
                .about("Replay one failure and print every event")
                .arg(Arg::new("scenario").required(true).value_parser(names()))
                .arg(
                    Arg::new("what")
                        .required(true)
                        .value_parser(names())
                        .help("A seed, or a seed and its crashes as printed by a failure"),
                ),
        )
}

fn list() {
    for scenario in &scenario::ALL {
        println!("{:<18} {}", scenario.name, scenario.property);
    }
}

fn find_scenario(name: &str) -> Result<&'static Scenario, String> {
    find(name).ok_or_else(|| format!("unknown scenario {name}; see `corering-sim list`"))
}

fn run(args: &ArgMatches) -> Result<(), String> {
    let text = args.get_one::<String>("seeds").expect("the argument is required");
    let seeds = parse_seeds(text).ok_or_else(|| format!("{text} is neither a seed nor a range like 0..100"))?;
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    let threads = args.get_one::<usize>("threads").copied().unwrap_or_else(cores);
    let failures_max = *args.get_one::<usize>("failures").expect("the argument has a default");
    let only: Vec<&Scenario> = match args.get_many::<String>("only") {
        Some(names) => names.map(|name| find_scenario(name)).collect::<Result<_, _>>()?,
        None => scenario::all(),
    };
    let pinned = check_pinned_seeds();
    let started = Instant::now();
    let progress = Progress::new(seeds.end.saturating_sub(seeds.start), started);
    let (stats, failures) =
        run_range(&only, seeds, threads, failures_max, |done, failed| progress.update(done, failed));
    progress.bar.finish_and_clear();
    println!("{stats}");
    println!("time          {:.1} s on {threads} threads", started.elapsed().as_secs_f64());
    println!("failures      {}", failures.len());
    for failure in &failures {
        println!("\n{}", failure.message);
    }
    if !failures.is_empty() {
        return Err(format!("\n{} seeds failed", failures.len()));
    }
    pinned
}

fn replay(args: &ArgMatches) -> Result<(), String> {
    let [scenario, what] =
        ["scenario", "what"].map(|arg| args.get_one::<String>(arg).expect("the argument is required"));
    let seed = what.split('/').next().unwrap_or_default();
    let seed = seed.parse().map_err(|e| format!("{what} does not start with a seed: {e}"))?;
    let stats = (find_scenario(scenario)?.run)(seed, Some(what))?;
    println!("{stats}\nno failure");
    Ok(())
}

/// Shows a progress bar on a terminal, and prints lines otherwise.
struct Progress {
    bar: ProgressBar,
    started: Instant,
    total: u64,
    next_line_s: AtomicU64,
}

impl Progress {
    fn new(total: u64, started: Instant) -> Progress {
        let bar = ProgressBar::new(total);
        let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} seeds, {msg} failed, {per_sec}, {eta} left");
        bar.set_style(style.expect("the template is valid"));
        bar.set_message("0");
        bar.enable_steady_tick(Duration::from_millis(200));
        Progress { bar, started, total, next_line_s: AtomicU64::new(LINE_EVERY_S) }
    }

    fn update(&self, done: u64, failed: usize) {
        self.bar.set_position(done);
        self.bar.set_message(failed.to_string());
        let seconds = self.started.elapsed().as_secs();
        let next = self.next_line_s.load(Ordering::Relaxed);
        let is_due = seconds >= next
            && self
                .next_line_s
                .compare_exchange(next, seconds + LINE_EVERY_S, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        if self.bar.is_hidden() && is_due {
            println!("{done} of {} seeds, {failed} failed, {seconds} s", self.total);
        }
    }
}
