//! Unreadable files and flipped bits.

use super::*;

/// An unreadable file fails the open with an error that names it, and no data is lost as a result.
fn run_unreadable_file(seed: u64) -> Result<u64, String> {
    let sim = sim_with(seed, Disk::new());
    let model = Model::default();
    let files = ["*.table", "*.seg", "superblock", "*/manifest", "*/stage"][(seed % 5) as usize];
    sim.block_on({
        let (host, model) = (sim.host(), Rc::clone(&model));
        async move {
            let engine = open(&host).await.map_err(error_text)?;
            let filled = fill(&engine, &model).await;
            // Kill the engine, so that recovery needs the log too.
            std::mem::forget(engine);
            filled
        }
    })
    .map_err(error_text)??;
    sim.crash(CrashKind::Process);
    sim.set_faults(Faults::new([FaultRule::new(files, Fault::ReadError, Trigger::From(0))]));
    let opened = sim.block_on(async { open(&sim.host()).await.map(std::mem::forget) }).map_err(error_text)?;
    let part = files.trim_start_matches('*');
    match opened {
        Err(error @ Error::Io { .. }) if error.to_string().contains(part) => {}
        other => return Err(format!("{files} is unreadable, but the open returned {other:?}")),
    }
    sim.set_faults(Faults::default());
    sim.block_on(verify_reopened(&sim.host(), &model)).map_err(error_text)??;
    sim.power_off();
    Ok(1)
}

#[test]
fn an_unreadable_file_fails_the_open_and_is_named_in_the_error() {
    for_seeds(0..10, run_unreadable_file);
}

/// A cleanly closed database of two shards with tables.
fn closed_database() -> (Disk, BTreeMap<Vec<u8>, u64>) {
    let sim = sim_with(3, Disk::new());
    let model = Model::default();
    sim.block_on({
        let (host, model) = (sim.host(), Rc::clone(&model));
        async move {
            let engine = open(&host).await.unwrap();
            fill(&engine, &model).await.unwrap();
            engine.close_async().await.unwrap();
        }
    })
    .unwrap();
    let disk = sim.disk(|disk| disk.clone());
    sim.power_off();
    let expected = model.borrow().iter().map(|(key, state)| (name(*key), state.acknowledged.unwrap())).collect();
    (disk, expected)
}

/// Reads all data, by scan and by key.
async fn read_all(host: Arc<dyn Host>, keys: Vec<Vec<u8>>) -> Result<BTreeMap<Vec<u8>, u64>, Error> {
    let engine = open(&host).await?;
    let reading = async {
        let client = engine.client();
        let snapshot = client.snapshot_async().await?;
        let mut found = BTreeMap::new();
        for entry in client.scan_async(&snapshot, ScanRange::all(KS)).await? {
            let entry = entry?;
            found.insert(entry.key, number_of(&entry.value.bytes).unwrap());
        }
        for key in keys {
            let value = client.get(KS, &key)?.map(|value| number_of(&value.bytes).unwrap());
            assert_eq!(value, found.get(&key).copied(), "a scan and a read by key differ");
        }
        Ok(found)
    };
    let read = reading.await;
    let closed = engine.close_async().await;
    read.and_then(|found| closed.map(|()| found))
}

#[test]
fn a_flipped_bit_gives_correct_data_or_an_error_that_names_the_file() {
    let (disk, expected) = closed_database();
    let files = disk.files();
    let mut refused = 0;
    for seed in seeds_from_env(0..240) {
        let mut rng = Rng::stream(seed, "rot");
        let (path, _) = rng.pick(&files).clone();
        let bytes = disk.read(&path).unwrap();
        // Pick a byte at or near written data: most of the space of a superblock or manifest is
        // zeros.
        let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let near = if written.is_empty() { 0 } else { *rng.pick(&written) as u64 };
        let byte = (near + rng.below(64)).min(bytes.len() as u64 - 1);
        let mut corrupted = disk.clone();
        corrupted.flip_bit(&path, byte, rng.below(8) as u8).unwrap();
        let sim = sim_with(seed, corrupted);
        let read = sim.block_on(read_all(sim.host(), expected.keys().cloned().collect())).unwrap();
        match read {
            Ok(found) => assert_eq!(found, expected, "byte {byte} of {path}, seed {seed}"),
            Err(error @ (Error::Corrupt { .. } | Error::Incompatible { .. })) => {
                let message = error.to_string();
                let names_the_log = path.contains("/wal/") && message.contains("/wal");
                assert!(message.contains(&path) || names_the_log, "byte {byte} of {path}, seed {seed}: {message}");
                refused += 1;
            }
            Err(error) => panic!("byte {byte} of {path}, seed {seed}: {error}"),
        }
        sim.power_off();
    }
    println!("{refused} refused");
    assert!(refused > 0 || seeds_from_env(0..240).count() < 100, "no flipped bit was detected");
}
