//! The crash model: how much unsynced data survives a crash. One seed decides all of it.
//!
//! Independent choices per block would hide the rare outcomes that break protocols, such as all of
//! one file and none of another. So each crash, and each file in it, first draws a style, which
//! then guides the choices.

use super::super::rng::Rng;

/// The unit that a disk writes atomically.
pub const SECTOR: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CrashKind {
    /// The process was killed. The kernel keeps every completed write and all of each shared
    /// region.
    Process,
    /// The machine lost power. Only synced data is guaranteed to survive.
    Machine,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Style {
    /// No unsynced change survives.
    Old,
    /// Every change survives.
    New,
    /// Changes up to one sequence number survive, and none after it.
    Until(u64),
    /// Each block is decided independently.
    Blocks,
    /// Each sector is decided independently.
    Sectors,
}

impl Style {
    /// How many of the changes with these sequence numbers survive. They form a prefix, because
    /// later writes to a location replace earlier ones.
    pub fn prefix(&self, rng: &mut Rng, seqs: impl ExactSizeIterator<Item = u64>) -> usize {
        match *self {
            Style::Old => 0,
            Style::New => seqs.len(),
            Style::Until(moment) => seqs.take_while(|seq| *seq <= moment).count(),
            Style::Blocks | Style::Sectors => rng.index(seqs.len() + 1),
        }
    }

    pub fn tears(&self, rng: &mut Rng) -> bool {
        *self == Style::Sectors && !rng.one_in(4)
    }
}

/// The random choices of one crash.
pub struct Damage {
    pub(crate) rng: Rng,
    everywhere: Option<Style>,
    last_seq: u64,
}

impl Damage {
    /// `last_seq` is the number of the last change made before the crash.
    pub(crate) fn new(seed: u64, last_seq: u64) -> Damage {
        let mut rng = Rng::stream(seed, "damage");
        let everywhere = match rng.below(8) {
            0 => Some(Style::Old),
            1 => Some(Style::New),
            2 => Some(Style::Until(rng.between(0, last_seq))),
            3 => Some(Style::Sectors),
            _ => None,
        };
        Damage { rng, everywhere, last_seq }
    }

    pub(crate) fn style_of_file(&mut self) -> Style {
        if let Some(style) = self.everywhere {
            return style;
        }
        match self.rng.below(5) {
            0 => Style::Old,
            1 => Style::New,
            2 => Style::Until(self.rng.between(0, self.last_seq)),
            3 => Style::Blocks,
            _ => Style::Sectors,
        }
    }

    /// Returns the sector-aligned byte ranges of an in-flight write that reached the disk.
    pub(crate) fn torn(&mut self, len: usize) -> Vec<std::ops::Range<usize>> {
        let style = self.rng.below(4);
        let cut = self.rng.index(len / SECTOR + 1);
        let sectors = (0..len).step_by(SECTOR).map(|at| at..(at + SECTOR).min(len));
        sectors
            .enumerate()
            .filter(|(i, _)| match style {
                0 => false,
                1 => true,
                2 => *i < cut,
                _ => self.rng.coin(),
            })
            .map(|(_, range)| range)
            .collect()
    }
}
