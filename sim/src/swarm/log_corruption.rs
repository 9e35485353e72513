//! Corrupts the middle of a write-ahead log left by a killed process. Either the open fails with
//! the file's name, or no data is lost.
//!
//! Only batches below the durable mark are corrupted. Above it, corruption is indistinguishable
//! from a torn write.

use std::cell::RefCell;
use std::rc::Rc;

use corering_engine::Error;
use corering_engine::format::batch::{BATCH_HEADER_LEN, DecodedHeader, decode_header};
use corering_engine::runtime::BLOCK;
use corering_simulator::{Disk, Rng, Sim};

use super::world::World;
use super::{Slot, close, open_once, verify};
use crate::support::{check, text};

/// A batch that a later batch of the same shard records as durable.
struct DurableBatch {
    path: String,
    offset: usize,
    len: usize,
}

fn durable_batches(disk: &Disk) -> Vec<DurableBatch> {
    let mut found = Vec::new();
    for (path, _) in disk.files().into_iter().filter(|(path, _)| path.ends_with(".seg")) {
        let bytes = disk.read(&path).unwrap_or_default();
        for offset in (BLOCK..bytes.len()).step_by(BLOCK) {
            if let DecodedHeader::Valid(header) = decode_header(&bytes[offset..]) {
                let batch =
                    DurableBatch { path: path.clone(), offset, len: BATCH_HEADER_LEN + header.payload_len as usize };
                found.push((header, batch));
            }
        }
    }
    let mark = |shard| found.iter().filter(|(h, _)| h.shard == shard).map(|(h, _)| h.durable).max().unwrap_or_default();
    let marks: Vec<_> = found.iter().map(|(header, _)| header.end() <= mark(header.shard)).collect();
    found.into_iter().zip(marks).filter_map(|((_, batch), is_durable)| is_durable.then_some(batch)).collect()
}

/// Corrupts a durable batch, if there is one, on a copy of the disk, and checks the result of
/// opening it.
pub fn corrupt_log(world: &World, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "damage");
    let mut disk = world.sim.disk(|disk| disk.clone());
    let batches = durable_batches(&disk);
    if batches.is_empty() {
        return Ok(());
    }
    let DurableBatch { path, offset, len } = rng.pick(&batches);
    let what = if rng.coin() {
        let at = offset + rng.index(*len);
        disk.flip_bit(path, at as u64, rng.below(8) as u8).map_err(text)?;
        format!("a flipped bit in byte {at} of {path}")
    } else {
        let mut bytes = disk.read(path).map_err(text)?;
        bytes[*offset..offset + BLOCK].fill(0);
        disk.write(path, &bytes).map_err(text)?;
        format!("zeros at byte {offset} of {path}")
    };
    world.stats.borrow_mut().record_op("log corruption");
    let sim = Sim::with(seed, world.config.machine.clone(), disk);
    // The copy's wall clock starts over. Advance it so that expired keys stay expired.
    sim.jump_wall_ms(i64::try_from(world.sim.now_ns() / 1_000_000 + world.jumped_ms.get()).unwrap_or(i64::MAX));
    let copy = Rc::new(world.copied_to(&sim));
    let result =
        sim.block_on(open_and_verify(Rc::clone(&copy), path.clone(), rng)).map_err(text).and_then(|result| result);
    sim.power_off();
    let detected = result.map_err(|e| format!("{what}: {e}"))?;
    world.stats.borrow_mut().record_op(if detected { "log corruption detected" } else { "harmless log corruption" });
    Ok(())
}

/// Returns whether the open failed. Fails on wrong data, or on an error that does not name the
/// damaged file.
async fn open_and_verify(world: Rc<World>, path: String, mut rng: Rng) -> Result<bool, String> {
    let host = world.sim.host();
    let report = check(&host).await.map_err(text)?;
    match open_once(&world, &host, &mut rng).await {
        Ok(engine) => {
            let slot: Slot = Rc::new(RefCell::new(None));
            let result = verify(&world, &engine).await;
            close(&world, &slot, &engine).await?;
            result.map(|()| false)
        }
        Err(error @ Error::Corrupt { .. }) if error.to_string().contains(&path) => {
            let named = report.damages.iter().any(|damage| damage.path.ends_with(&path));
            if named {
                Ok(true)
            } else {
                Err(format!("the open failed with '{error}', but the check found no damage in that file: {report}"))
            }
        }
        Err(error) => Err(format!("the error does not name the damaged file: {error}")),
    }
}
