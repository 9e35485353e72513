"""The configurations, and one store's raw results with their JSON file."""

from __future__ import annotations

import json
import statistics
from dataclasses import asdict, dataclass, field
from pathlib import Path

KEY_BYTES = 16

Figures = dict[str, float]
# The records of one run, by name.
Round = dict[str, Figures]


class Refused(Exception):
    """The benchmark cannot run as requested. The message gives the cause."""


@dataclass(frozen=True)
class Config:
    value_bytes: int
    keys: int
    # `None` means no limit.
    memory_mb: int | None

    @staticmethod
    def sized(*, value_bytes: int, data_mb: float, memory_mb: int | None) -> Config:
        return Config(value_bytes, max(1, int(data_mb * 1e6) // (KEY_BYTES + value_bytes)), memory_mb)

    @property
    def data_mb(self) -> float:
        return self.keys * (KEY_BYTES + self.value_bytes) / 1e6

    def __str__(self) -> str:
        value = f"{self.value_bytes} B" if self.value_bytes < 1024 else f"{self.value_bytes // 1024} KB"
        memory = "memory" if self.memory_mb is None else f"{self.memory_mb:,} MB"
        return f"{value}; {self.data_mb:,.0f} MB in {memory}"


CONFIGS = {
    "128b": Config(value_bytes=128, keys=4_000_000, memory_mb=None),
    "1kb": Config.sized(value_bytes=1024, data_mb=2000, memory_mb=700),
    "64kb": Config.sized(value_bytes=65536, data_mb=2000, memory_mb=700),
}

# The phases of phases.cpp, in the order in which they run, with their titles.
PHASES = {
    "load": "load",
    "overwrite": "overwrite twice",
    "get-beside-writer": "gets beside a writer",
    "seek-beside-writer": "a seek and 10 rows, beside a writer",
    "get": "gets, later",
    "get-absent": "gets of absent keys",
    "multi-get": "multi-get of 32",
    "seek": "a seek and 10 rows, later",
    "batch": "atomic batch of 10",
}


@dataclass
class Series:
    """The rounds of one store in one configuration."""

    config: Config
    # The other settings that influence the figures, as text for the report.
    method: str
    rounds: list[Round] = field(default_factory=list)

    def has(self, record: str) -> bool:
        return record in self.rounds[0]

    def median(self, record: str, figure: str) -> float:
        return statistics.median(each[record][figure] for each in self.rounds)


@dataclass
class Results:
    store: str
    version: str
    # By the name of the configuration.
    series: dict[str, Series] = field(default_factory=dict)

    def save(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"{self.store}.json").write_text(json.dumps(asdict(self), indent=1) + "\n")

    @staticmethod
    def load(path: Path) -> Results:
        try:
            saved = json.loads(path.read_text())
            series = {name: Series(Config(**each["config"]), each["method"], each["rounds"]) for name, each in saved["series"].items()}
            return Results(saved["store"], saved["version"], series)
        except (ValueError, KeyError, TypeError) as error:
            raise Refused(f"{path} was not written by --save: {error!r}") from error
