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
pub(crate) enum DamageStyle {
    /// No unsynced change survives.
    LoseAll,
    /// Every change survives.
    KeepAll,
    /// Changes up to one sequence number survive, and none after it.
    Until(u64),
    /// Each block is decided independently.
    Blocks,
    /// Each sector is decided independently.
    Sectors,
}

impl DamageStyle {
    /// How many of the changes with these sequence numbers survive. They form a prefix, because
    /// later writes to a location replace earlier ones.
    pub fn prefix(&self, rng: &mut Rng, seqs: impl ExactSizeIterator<Item = u64>) -> usize {
        match *self {
            DamageStyle::LoseAll => 0,
            DamageStyle::KeepAll => seqs.len(),
            DamageStyle::Until(moment) => seqs.take_while(|seq| *seq <= moment).count(),
            DamageStyle::Blocks | DamageStyle::Sectors => rng.index(seqs.len() + 1),
        }
    }

    pub fn tears(&self, rng: &mut Rng) -> bool {
        *self == DamageStyle::Sectors && !rng.one_in(4)
    }
}

/// The random choices of one crash.
pub struct Damage {
    pub(crate) rng: Rng,
    global_style: Option<DamageStyle>,
    last_seq: u64,
}

impl Damage {
    /// `last_seq` is the number of the last change made before the crash.
    pub(crate) fn new(seed: u64, last_seq: u64) -> Damage {
        let mut rng = Rng::stream(seed, "damage");
        let global_style = match rng.below(8) {
            0 => Some(DamageStyle::LoseAll),
            1 => Some(DamageStyle::KeepAll),
            2 => Some(DamageStyle::Until(rng.between(0, last_seq))),
            3 => Some(DamageStyle::Sectors),
            _ => None,
        };
        Damage { rng, global_style, last_seq }
    }

    pub(crate) fn style_of_file(&mut self) -> DamageStyle {
        if let Some(style) = self.global_style {
            return style;
        }
        match self.rng.below(5) {
            0 => DamageStyle::LoseAll,
            1 => DamageStyle::KeepAll,
            2 => DamageStyle::Until(self.rng.between(0, self.last_seq)),
            3 => DamageStyle::Blocks,
            _ => DamageStyle::Sectors,
        }
    }

    /// Returns the sector-aligned byte ranges of an in-flight write that reached the disk.
    pub(crate) fn torn(&mut self, len: usize) -> Vec<std::ops::Range<usize>> {
        let style = self.rng.below(4);
        let prefix_len = self.rng.index(len / SECTOR + 1);
        let sectors = (0..len).step_by(SECTOR).map(|at| at..(at + SECTOR).min(len));
        sectors
            .enumerate()
            .filter(|(i, _)| match style {
                0 => false,
                1 => true,
                2 => *i < prefix_len,
                _ => self.rng.coin(),
            })
            .map(|(_, range)| range)
            .collect()
    }
}
