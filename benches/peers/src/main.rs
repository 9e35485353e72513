//! `peers` benchmarks Corering against other engines and the machine's limits. `make bench` runs
//! it, and the results are in benches/results/REPORT.md.

#![deny(unsafe_code)]

mod child;
mod data;
mod figures;
mod headlines;
mod loopback;
mod machine;
mod measure;
mod memory_limit;
mod page;
mod plot;
mod python;
mod resident_memory;
mod results;
mod run;
mod selection;
mod server;
mod spin;
mod store;
mod text;
mod turns;
mod tx;
mod work;

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use crate::results::Results;
use crate::store::{Outcome, System};
use crate::work::{Group, Size, WORKLOADS};

const HERE: &str = env!("CARGO_MANIFEST_DIR");
const REPORT: &str = "../results/REPORT.md";
const HEADLINES: &str = "../../docs/performance.md";

fn command() -> Command {
    let path = |name: &'static str| Arg::new(name).required(true).value_parser(value_parser!(PathBuf));
    let word = |name: &'static str| Arg::new(name).required(true);
    let hidden = |name: &'static str| Command::new(name).hide(true);
    Command::new("peers")
        .about("Benchmark Corering against other engines and the machine's limits")
        .subcommand_required(true)
        .subcommand(
            Command::new("run")
                .about("Run the benchmarks, print a summary, and write the results and pages")
                .arg(Arg::new("names").value_name("WORKLOAD|GROUP").num_args(0..).help("Workloads or groups to run; `embedded` and `embedded-api` are tables of docs/performance.md, and `core` is the main rows beside their fastest peers [default: all for the size]"))
                .arg(Arg::new("size").long("size").default_value("quick").value_parser(["tiny", "quick", "full"]).help(
                    "quick takes a few minutes, full more than an hour; tiny is a smoke test",
                ))
                .arg(Arg::new("resume").long("resume").action(ArgAction::SetTrue).help("Skip workloads that already have results for this commit and size"))
                .arg(Arg::new("free-only").long("free-only").action(ArgAction::SetTrue).help("Skip the measurements on busy processors"))
                .arg(Arg::new("rounds").long("rounds").value_parser(value_parser!(u32).range(1..=100)).help("Number of rounds for each system"))
                .arg(Arg::new("results").long("results").value_parser(value_parser!(PathBuf)).help("Directory for results [default: benches/results]"))
                .arg(Arg::new("page").long("page").value_parser(value_parser!(PathBuf)).help("Path of the report [default: benches/results/REPORT.md]"))
                .arg(Arg::new("data").long("data").value_parser(value_parser!(PathBuf)).help(
                    "Directory for the databases, on a real disk [default: CORERING_BENCH_DIR, or beside the build]",
                )),
        )
        .subcommand(
            Command::new("page")
                .about("Regenerate the report from existing results")
                .arg(Arg::new("results").long("results").value_parser(value_parser!(PathBuf)))
                .arg(Arg::new("page").long("page").value_parser(value_parser!(PathBuf))),
        )
        .subcommand(
            Command::new("plot")
                .about("Draw an SVG chart of each workload's results")
                .arg(path("dir").help("Directory for the charts"))
                .arg(Arg::new("results").long("results").value_parser(value_parser!(PathBuf))),
        )
        .subcommand(Command::new("list").about("List the groups and workloads"))
        .subcommand(
            hidden("child")
                .args([word("group"), word("system"), word("size"), path("dir")])
                .arg(Arg::new("only").num_args(0..))
                .arg(word("condition").long("condition").action(ArgAction::Append)),
        )
        .subcommand(hidden("spin").arg(word("parent")))
        .subcommand(hidden("loopback").args([
            Arg::new("port").long("port").required(true).value_parser(value_parser!(u16)),
            Arg::new("dir").long("dir").help("Ignored; accepted because every server is given one"),
        ]))
        .subcommand(hidden("write-and-die").args([
            word("system"),
            word("size"),
            word("value-len").value_parser(value_parser!(usize)),
            path("dir"),
        ]))
}

fn main() {
    let matches = command().get_matches();
    let done = match matches.subcommand() {
        Some(("run", matches)) => measure(matches),
        Some(("page", matches)) => write_page(&results_dir(matches), &page_path(matches)),
        Some(("plot", matches)) => write_charts(&results_dir(matches), dir(matches)),
        Some(("list", _)) => list(),
        Some(("child", matches)) => run_child(matches),
        Some(("spin", matches)) => {
            text(matches, "parent").parse().map(spin::spin).map_err(|_| "invalid parent process id".to_owned())
        }
        Some(("loopback", matches)) => loopback::serve(*matches.get_one("port").expect("it is required")),
        Some(("write-and-die", matches)) => System::parse(text(matches, "system")).and_then(|system| {
            let value_len = *matches.get_one("value-len").expect("it is required");
            work::recovery::write_and_die(system, size(matches)?, value_len, dir(matches))
        }),
        _ => Err("unknown command".to_owned()),
    };
    if let Err(why) = done {
        eprintln!("peers: {why}");
        std::process::exit(1);
    }
}

fn text<'a>(matches: &'a ArgMatches, name: &str) -> &'a str {
    matches.get_one::<String>(name).map_or("", String::as_str)
}

fn dir(matches: &ArgMatches) -> &Path {
    matches.get_one::<PathBuf>("dir").map_or(Path::new("."), PathBuf::as_path)
}

fn size(matches: &ArgMatches) -> Outcome<Size> {
    Size::parse(text(matches, "size")).ok_or_else(|| "unknown size".to_owned())
}

fn results_dir(matches: &ArgMatches) -> PathBuf {
    matches.get_one("results").cloned().unwrap_or_else(|| Path::new(HERE).join("../results"))
}

fn page_path(matches: &ArgMatches) -> PathBuf {
    matches.get_one("page").cloned().unwrap_or_else(|| Path::new(HERE).join(REPORT))
}

/// The default is beside the build, which is on a disk: target/release/peers gives
/// target/bench-data.
fn data_dir(matches: &ArgMatches) -> Outcome<PathBuf> {
    let given = matches.get_one("data").cloned().or_else(|| std::env::var_os("CORERING_BENCH_DIR").map(PathBuf::from));
    let beside = || -> Outcome<PathBuf> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        Ok(program.ancestors().nth(2).unwrap_or(Path::new(".")).join("bench-data"))
    };
    let parent: PathBuf = given.map_or_else(beside, Ok)?;
    // One directory per process, so that concurrent runs disturb only each other's figures, not
    // their files.
    Ok(parent.join(format!("peers-{}", std::process::id())))
}

fn measure(matches: &ArgMatches) -> Outcome<()> {
    let mut names: Vec<String> = matches.get_many("names").into_iter().flatten().cloned().collect();
    for (alias, rows) in headlines::ALIASES {
        if names.extract_if(.., |name| name == alias).count() > 0 {
            names.extend(rows.iter().map(|(name, _)| (*name).to_owned()));
        }
    }
    let is_core = names.extract_if(.., |name| name == selection::NAME).count() > 0;
    if is_core {
        names.extend(selection::WORKLOADS.iter().map(|name| (*name).to_owned()));
    }
    for name in &names {
        if work::find(name).is_none() && !Group::ALL.iter().any(|group| group.name() == name) {
            return Err(format!("unknown workload or group {name}; run `peers list` to see the names"));
        }
    }
    let plan = run::Plan {
        size: size(matches)?,
        names,
        resume: matches.get_flag("resume"),
        results: results_dir(matches),
        data: data_dir(matches)?,
        rounds: matches.get_one("rounds").copied(),
        free_only: matches.get_flag("free-only") || is_core,
        is_core,
    };
    eprintln!("peers: about {} minutes", run::estimate(&plan).as_secs().div_ceil(60));
    let done = run::run(&plan);
    let _ = std::fs::remove_dir_all(&plan.data);
    let measured = done?;
    print!("{}", text::table(&measured));
    write_page(&plan.results, &page_path(matches))
}

fn write_page(results: &Path, page: &Path) -> Outcome<()> {
    let all = Results::read_all(results)?;
    let remarks = page::Remarks::read(&Path::new(HERE).join("remarks.toml"))?;
    let write =
        |page: &Path, text: String| std::fs::write(page, text).map_err(|error| format!("{}: {error}", page.display()));
    write(page, page::page(&all, &remarks))?;
    // Only the project's own report also updates docs/performance.md.
    if page == Path::new(HERE).join(REPORT) {
        let headlines = Path::new(HERE).join(HEADLINES);
        let old = std::fs::read_to_string(&headlines).map_err(|error| format!("{}: {error}", headlines.display()))?;
        write(&headlines, headlines::update_tables(&old, &all)?)?;
    }
    for name in page::missing(&all) {
        eprintln!("peers: no results for {name}");
    }
    Ok(())
}

fn write_charts(results: &Path, dir: &Path) -> Outcome<()> {
    std::fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    Results::read_all(results)?.iter().try_for_each(|results| {
        let path = dir.join(format!("{}.svg", results.workload.name));
        std::fs::write(&path, plot::draw(results)).map_err(|error| format!("{}: {error}", path.display()))
    })
}

fn list() -> Outcome<()> {
    let mut text = String::new();
    for group in Group::ALL {
        let _ = writeln!(text, "{}: {}", group.name(), group.systems().join(", "));
        for workload in WORKLOADS.iter().filter(|workload| workload.group == group) {
            let _ = writeln!(text, "  {:<22} {}", workload.name, workload.what);
        }
    }
    // The reader may close the pipe early.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(())
}

fn run_child(matches: &ArgMatches) -> Outcome<()> {
    let name = text(matches, "group");
    let group = Group::ALL.into_iter().find(|group| group.name() == name).ok_or("unknown group")?;
    let conditions = matches.get_many::<String>("condition").into_iter().flatten();
    let conditions: Option<Vec<_>> = conditions.map(|name| child::Condition::parse(name)).collect();
    child::run(child::Job {
        group,
        system: text(matches, "system").to_owned(),
        size: size(matches)?,
        dir: dir(matches).to_path_buf(),
        only: matches.get_many("only").into_iter().flatten().cloned().collect(),
        conditions: conditions.ok_or("unknown condition")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn committed_pages_match_the_results_and_remarks() {
        let all = Results::read_all(&Path::new(HERE).join("../results")).expect("the results are readable");
        let remarks = page::Remarks::read(&Path::new(HERE).join("remarks.toml")).expect("the remarks are readable");
        let read = |page| std::fs::read_to_string(Path::new(HERE).join(page)).expect("the page exists");
        assert!(
            read(REPORT) == page::page(&all, &remarks),
            "REPORT.md is out of date; run: cargo run -p corering-peers -- page"
        );
        let headlines = read(HEADLINES);
        let updated = headlines::update_tables(&headlines, &all).expect("the page has its table markers");
        assert!(updated == headlines, "docs/performance.md is out of date; run: cargo run -p corering-peers -- page");
    }
}
