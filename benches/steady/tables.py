"""Prints results as Markdown."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from results import PHASES, Results, Series

PHASE_FIGURES = {
    "per_second": "per second",
    "p99_us": "p99, us",
    "max_ms": "max, ms",
    "cpu_us": "CPU us/op",
    "read_bytes": "bytes read/op",
    "written_bytes": "bytes written/op",
}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 3):.3g}"


def print_row(cells: Iterable[str]) -> None:
    print("| " + " | ".join(cells) + " |", flush=True)


def print_header(titles: Sequence[str]) -> None:
    print_row(titles)
    print("|" + "---|" * len(titles), flush=True)


def print_series(by_version: Mapping[str, Series]) -> None:
    """Prints the medians of each store in one configuration."""
    print_header(["phase", "store", *PHASE_FIGURES.values()])
    for phase, title in PHASES.items():
        for version, series in by_version.items():
            if series.has(phase):
                print_row([title, version, *(number(series.median(phase, figure)) for figure in PHASE_FIGURES)])
    print()
    for version, series in by_version.items():
        peak, end = (number(series.median("disk", figure)) for figure in ("peak", "end"))
        writer = f" The writer reached {number(series.median('writer', 'mb_per_second'))} MB/s." if series.has("writer") else ""
        print(f"- {version}: disk space peaked at {peak} times the live data and ended at {end}.{writer}")
        print(f"  Rounds: {len(series.rounds)}; {series.method}.")
    print()


def ratio(ours: Series, theirs: Series, record: str, figure: str) -> str:
    """The ratio of the medians, in bold if Corering loses."""
    if not (ours.has(record) and theirs.has(record)):
        return ""
    value = ours.median(record, figure) / theirs.median(record, figure)
    loses = value > 1 if record == "disk" else value < 1
    return f"**{value:.2f}**" if loses else f"{value:.2f}"


def print_ratios(pairs: Sequence[tuple[Series, Series]]) -> None:
    print_header(["", *(str(ours.config) for ours, _ in pairs)])
    for phase, title in PHASES.items():
        cells = [ratio(ours, theirs, phase, "per_second") for ours, theirs in pairs]
        if any(cells):
            print_row([title, *cells])
    print_row(["peak disk space (less is better)", *(ratio(ours, theirs, "disk", "peak") for ours, theirs in pairs)])
    print()
    for ours, theirs in pairs:
        if ours.rounds[0].keys() != theirs.rounds[0].keys():
            print(f"{ours.config}: the stores ran different phases, which can change later phases and the disk space.\n")


def print_comparison(stores: Mapping[str, Results], config_names: Sequence[str]) -> None:
    for name in config_names:
        by_version = {results.version: results.series[name] for results in stores.values() if name in results.series}
        if by_version:
            print(f"## {next(iter(by_version.values())).config}\n")
            print_series(by_version)
    if "corering" in stores and "rocksdb" in stores:
        ours, theirs = stores["corering"], stores["rocksdb"]
        pairs = [(ours.series[name], theirs.series[name]) for name in config_names if name in ours.series and name in theirs.series]
        if pairs:
            print(f"## The rate of {ours.version} over that of {theirs.version}\n")
            print_ratios(pairs)
