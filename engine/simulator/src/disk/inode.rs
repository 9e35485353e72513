//! The contents of one simulated file: what reads see, what is guaranteed to survive a machine
//! crash, and what may survive.
//!
//! Each block has a version chain: `base` (durable), the unsynced versions (any of which a crash
//! may leave), and `cur` (what reads see). The length has its own chain. A sync advances the base.
//! A failed sync detaches `cur` from the chain: reads still see bytes that can no longer become
//! durable.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_runtime::BLOCK;

use super::crash::{Damage, SECTOR};
use crate::rng::{Rng, splitmix};

/// One version of a block; `None` is all zeroes.
pub type Page = Option<Arc<[u8; BLOCK]>>;

/// The maximum number of unsynced versions per block. Beyond it a middle version is dropped, which
/// only reduces the set of legal outcomes that can occur.
const VERSIONS_MAX: usize = 12;

#[derive(Clone)]
struct Version {
    seq: u64,
    page: Page,
    /// The zeroes come from a truncation. Whether they apply depends on which length survives.
    is_truncation: bool,
}

#[derive(Clone, Default)]
struct Chain {
    base: Page,
    unsynced: Vec<Version>,
    cur: Page,
    /// Whether the block occupies disk space.
    reserved: bool,
}

#[derive(Clone, Default)]
pub struct Inode {
    chains: Vec<Chain>,
    /// Blocks whose chain has versions that are not durable.
    dirty: BTreeSet<usize>,
    len: u64,
    /// The sequence number of the change that set the durable length, and that length.
    base_len: (u64, u64),
    unsynced_lens: Vec<(u64, u64)>,
}

fn to_usize(n: u64) -> usize {
    usize::try_from(n).expect("a simulated file fits into memory")
}

pub fn blocks_of(len: u64) -> usize {
    to_usize(len.div_ceil(BLOCK as u64))
}

fn bytes(page: &Page) -> &[u8; BLOCK] {
    static ZEROES: [u8; BLOCK] = [0; BLOCK];
    page.as_deref().unwrap_or(&ZEROES)
}

fn same(a: &Page, b: &Page) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => Arc::ptr_eq(a, b),
        (None, None) => true,
        _ => false,
    }
}

fn patched(page: &Page, at: usize, data: &[u8]) -> Page {
    if data.len() == BLOCK && data == bytes(&None) {
        return None;
    }
    let mut new = *bytes(page);
    new[at..at + data.len()].copy_from_slice(data);
    Some(Arc::new(new))
}

/// Splits a byte range by block. Yields the block, the offset within it, and the range of the data.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (usize, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let at = offset + done as u64;
        let (block, within) = (to_usize(at / BLOCK as u64), to_usize(at % BLOCK as u64));
        let n = (BLOCK - within).min(len - done);
        done += n;
        Some((block, within, done - n..done))
    })
}

impl Chain {
    fn tip(&self) -> &Page {
        self.unsynced.last().map_or(&self.base, |v| &v.page)
    }

    fn push(&mut self, version: Version) {
        self.unsynced.push(version);
        if self.unsynced.len() > VERSIONS_MAX {
            let tip = self.unsynced.len() - 1;
            let writes: Vec<usize> = (0..tip).filter(|i| !self.unsynced[*i].is_truncation).collect();
            if let Some(middle) = writes.get(writes.len() / 2) {
                self.unsynced.remove(*middle);
            }
        }
    }

    fn write(&mut self, seq: u64, at: usize, data: &[u8]) {
        let new = patched(&self.cur, at, data);
        let candidate = if same(&self.cur, self.tip()) { new.clone() } else { patched(self.tip(), at, data) };
        self.cur = new;
        self.push(Version { seq, page: candidate, is_truncation: false });
    }

    fn write_durable(&mut self, at: usize, data: &[u8]) {
        let clean = self.unsynced.is_empty() && same(&self.base, &self.cur);
        let new = patched(&self.cur, at, data);
        self.base = if clean { new.clone() } else { patched(&self.base, at, data) };
        if data.len() == BLOCK {
            self.unsynced.clear();
            self.base = new.clone();
        }
        for version in &mut self.unsynced {
            version.page = patched(&version.page, at, data);
        }
        self.cur = new;
    }

    /// Makes the versions up to `up_to_seq` durable.
    fn sync(&mut self, up_to_seq: u64) {
        let n = self.unsynced.partition_point(|v| v.seq <= up_to_seq);
        if let Some(last) = self.unsynced.drain(..n).next_back() {
            self.base = last.page;
        }
    }
}

impl Inode {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn space(&self) -> u64 {
        self.chains.iter().filter(|chain| chain.reserved).count() as u64 * BLOCK as u64
    }

    /// The additional disk space that a write or reservation of this range would take.
    pub fn space_for(&self, offset: u64, len: u64) -> u64 {
        let blocks = to_usize(offset / BLOCK as u64)..blocks_of(offset + len);
        let taken = |block: &usize| self.chains.get(*block).is_some_and(|chain| chain.reserved);
        blocks.filter(|block| !taken(block)).count() as u64 * BLOCK as u64
    }

    pub fn reserve(&mut self, len: u64) {
        self.reserve_blocks(0..blocks_of(len));
    }

    fn reserve_blocks(&mut self, blocks: std::ops::Range<usize>) {
        self.grow(blocks.end);
        self.chains[blocks].iter_mut().for_each(|chain| chain.reserved = true);
    }

    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.unsynced_lens.is_empty()
    }

    fn grow(&mut self, blocks: usize) {
        if self.chains.len() < blocks {
            self.chains.resize_with(blocks, Chain::default);
        }
    }

    /// Fills `buf` from `offset`. The read is short at end of file.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> usize {
        let n = to_usize(self.len.saturating_sub(offset).min(buf.len() as u64));
        for (block, within, range) in pieces(offset, n) {
            let page = self.chains.get(block).map_or(&None, |c| &c.cur);
            let len = range.len();
            buf[range].copy_from_slice(&bytes(page)[within..within + len]);
        }
        n
    }

    pub fn write(&mut self, seq: u64, offset: u64, data: &[u8]) {
        self.before_write(seq, offset, data.len());
        for (block, within, range) in pieces(offset, data.len()) {
            self.chains[block].write(seq, within, &data[range]);
            self.dirty.insert(block);
        }
    }

    /// Writes the bytes durably. Also makes the length durable if a crash could otherwise leave one
    /// that excludes them.
    pub fn write_durable(&mut self, seq: u64, offset: u64, data: &[u8]) {
        self.before_write(seq, offset, data.len());
        let end = offset + data.len() as u64;
        if self.unsynced_lens.iter().map(|l| l.1).chain([self.base_len.1]).any(|len| len < end) {
            self.sync_lens(seq);
        }
        for (block, within, range) in pieces(offset, data.len()) {
            self.chains[block].write_durable(within, &data[range]);
            if self.chains[block].unsynced.is_empty() {
                self.dirty.remove(&block);
            }
        }
    }

    fn before_write(&mut self, seq: u64, offset: u64, len: usize) {
        let end = offset + len as u64;
        self.reserve_blocks(to_usize(offset / BLOCK as u64)..blocks_of(end));
        if end > self.len {
            self.len = end;
            self.unsynced_lens.push((seq, end));
        }
    }

    pub fn set_len(&mut self, seq: u64, len: u64) {
        if len == self.len {
            return;
        }
        self.unsynced_lens.push((seq, len));
        if len < self.len {
            self.truncate(seq, len);
        }
        self.len = len;
    }

    /// Zeroes everything from `len` on.
    fn truncate(&mut self, seq: u64, len: u64) {
        let kept_blocks = blocks_of(len);
        let within = to_usize(len % BLOCK as u64);
        for block in to_usize(len / BLOCK as u64)..self.chains.len() {
            let chain = &mut self.chains[block];
            let zeroed = |page: &Page| match block < kept_blocks {
                true => patched(page, within, &[0; BLOCK][within..]),
                false => None,
            };
            let candidate = zeroed(chain.tip());
            chain.cur = if same(&chain.cur, chain.tip()) { candidate.clone() } else { zeroed(&chain.cur) };
            chain.push(Version { seq, page: candidate, is_truncation: true });
            chain.reserved &= block < kept_blocks;
            self.dirty.insert(block);
        }
    }

    /// Makes all changes up to `up_to_seq` durable.
    pub fn sync(&mut self, up_to_seq: u64) {
        let chains = &mut self.chains;
        self.dirty.retain(|block| {
            chains[*block].sync(up_to_seq);
            !chains[*block].unsynced.is_empty()
        });
        self.sync_lens(up_to_seq);
    }

    fn sync_lens(&mut self, up_to_seq: u64) {
        let n = self.unsynced_lens.partition_point(|l| l.0 <= up_to_seq);
        if let Some(last) = self.unsynced_lens.drain(..n).next_back() {
            self.base_len = last;
        }
    }

    /// A failed sync: each covered block either became durable or is lost to every later sync.
    pub fn sync_failed(&mut self, up_to_seq: u64, rng: &mut Rng) {
        let chains = &mut self.chains;
        self.dirty.retain(|block| {
            let chain = &mut chains[*block];
            match rng.coin() {
                true => chain.sync(up_to_seq),
                false => chain.unsynced.retain(|v| v.seq > up_to_seq),
            }
            !chain.unsynced.is_empty()
        });
        if rng.coin() {
            self.sync_lens(up_to_seq);
        }
    }

    /// Applies a machine crash. Whatever survives is durable and visible.
    pub fn crash(&mut self, damage: &mut Damage) {
        let style = damage.style_of_file();
        let rng = &mut damage.rng;
        let kept_lens = style.prefix(rng, self.unsynced_lens.iter().map(|l| l.0));
        let last = self.unsynced_lens[..kept_lens].last().copied();
        let (len_seq, len) = last.unwrap_or(self.base_len);
        for block in 0..self.chains.len() {
            let chain = &mut self.chains[block];
            if !chain.unsynced.is_empty() {
                chain.base = surviving_version(chain, len_seq, &style, rng);
                chain.unsynced.clear();
            }
            chain.cur = chain.base.clone();
        }
        self.dirty.clear();
        self.unsynced_lens.clear();
        (self.len, self.base_len) = (len, (len_seq, len));
        self.discard_beyond(len);
    }

    fn discard_beyond(&mut self, len: u64) {
        self.chains.truncate(blocks_of(len));
        let within = to_usize(len % BLOCK as u64);
        if let (Some(chain), true) = (self.chains.get_mut(to_usize(len / BLOCK as u64)), within > 0) {
            chain.base = patched(&chain.base, within, &[0; BLOCK][within..]);
            chain.cur = chain.base.clone();
        }
    }

    /// Corrupts a byte in every version, as a failing medium does.
    pub fn damage(&mut self, offset: u64, change: impl Fn(u8) -> u8) {
        let (block, within) = (to_usize(offset / BLOCK as u64), to_usize(offset % BLOCK as u64));
        self.grow(block + 1);
        let chain = &mut self.chains[block];
        let shared = same(&chain.base, &chain.cur);
        let changed = |page: &Page| patched(page, within, &[change(bytes(page)[within])]);
        chain.base = changed(&chain.base);
        for version in &mut chain.unsynced {
            version.page = changed(&version.page);
        }
        chain.cur = if shared { chain.base.clone() } else { changed(&chain.cur) };
    }

    /// A hash of the contents and length that reads see.
    pub fn fingerprint(&self) -> u64 {
        let blocks = self.chains.iter().enumerate().filter(|(_, c)| c.cur.is_some());
        blocks.fold(splitmix(self.len), |h, (i, c)| {
            splitmix(h ^ splitmix(i as u64) ^ xxhash_rust::xxh3::xxh3_64(bytes(&c.cur)))
        })
    }

    /// Records a changed page of a shared region.
    pub fn store_page(&mut self, seq: u64, block: usize, page: &[u8; BLOCK]) {
        self.write(seq, block as u64 * BLOCK as u64, page);
    }

    /// The bytes of a whole block as reads see them.
    pub fn page(&self, block: usize) -> &[u8; BLOCK] {
        self.chains.get(block).map_or(bytes(&None), |c| bytes(&c.cur))
    }

    /// The offset of the first written block at or after `offset`, or the end of the file.
    pub fn zeros_end(&self, offset: u64) -> u64 {
        let first = to_usize(offset / BLOCK as u64);
        let written = self.chains.iter().skip(first).position(|chain| chain.cur.is_some());
        written.map_or(self.len, |at| (first + at) as u64 * BLOCK as u64).max(offset)
    }

    pub fn read_all(&self) -> Vec<u8> {
        let mut all = vec![0; to_usize(self.len)];
        self.read(0, &mut all);
        all
    }
}

/// Picks one version of a block that a crash may leave.
fn surviving_version(chain: &Chain, len_seq: u64, style: &super::crash::DamageStyle, rng: &mut Rng) -> Page {
    let first_lost_truncation =
        chain.unsynced.iter().position(|v| v.is_truncation && v.seq > len_seq).unwrap_or(chain.unsynced.len());
    let possible = &chain.unsynced[..first_lost_truncation];
    let from = possible.iter().rposition(|v| v.is_truncation);
    let version = |kept: usize| -> &Page {
        match from.map_or(kept, |truncation| kept.max(truncation + 1)) {
            0 => &chain.base,
            n => &possible[n - 1].page,
        }
    };
    let seqs = || possible.iter().map(|v| v.seq);
    if !style.tears(rng) {
        return version(style.prefix(rng, seqs())).clone();
    }
    let mut torn = [0; BLOCK];
    for at in (0..BLOCK).step_by(SECTOR) {
        let page = version(style.prefix(rng, seqs()));
        torn[at..at + SECTOR].copy_from_slice(&bytes(page)[at..at + SECTOR]);
    }
    Some(Arc::new(torn))
}
