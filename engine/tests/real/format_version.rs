//! A database, and its backup, carry a version that release 0.1.0 refuses from the first use of
//! something that it would misread.

use std::path::Path;

use corering_engine::backup::restore;
use corering_engine::prelude::*;
use corering_engine::runtime::Host;
use corering_engine::runtime::host::Machine;
use corering_engine::services::queue::{NewMessage, Queue};
use corering_engine::{CacheLimit, EvictionPolicy, RestoreOptions};
use corering_format::mirror_file::MirrorFile;

const KS: Keyspace = Keyspace::DEFAULT;

fn version(dir: &Path) -> u8 {
    let fs = Machine::new(dir, false).unwrap().fs();
    MirrorFile::peek(&fs, Path::new("superblock")).unwrap().unwrap()[0]
}

fn transact(db: &Client, prepares: bool) {
    let mut tx = db.begin(TransactionOptions::default()).unwrap();
    tx.put(KS, b"k", b"v").unwrap();
    if prepares { tx.prepare("name").wait().map(drop) } else { tx.commit().wait().map(drop) }.unwrap();
}

#[test]
fn the_first_use_of_a_later_feature_raises_the_version() {
    type Use = fn(&Client);
    let uses: [(&str, u8, Use); 7] = [
        ("put", 3, |db| _ = db.put(KS, b"k", b"v", WriteOptions::default()).wait().unwrap()),
        ("transaction", 3, |db| transact(db, false)),
        ("range delete", 5, |db| _ = db.delete_range(ScanRange::all(KS), WriteOptions::default()).wait().unwrap()),
        ("keyspace", 5, |db| _ = db.keyspace("name").wait().unwrap()),
        ("prepare", 5, |db| transact(db, true)),
        ("queue", 5, |db| _ = db.call(Queue::named("q").unwrap().send(NewMessage::new("m")).unwrap()).wait().unwrap()),
        ("cache limit", 5, |db| {
            db.set_cache_limit(KS, Some(CacheLimit { bytes: 1 << 20, policy: EvictionPolicy::AllKeysLru }))
                .wait()
                .unwrap()
        }),
    ];
    for (name, expected, first_use) in uses {
        let home = tempfile::tempdir().unwrap();
        let [dir, image, restored] = ["db", "image", "restored"].map(|name| home.path().join(name));
        let engine = Engine::open(&dir, Options { shards: Some(2), ..Options::default() }).unwrap();
        first_use(&engine.client());
        assert_eq!(version(&dir), expected, "{name}");
        engine.backup(&image).unwrap();
        engine.close().unwrap();
        restore(&image, None, &restored, &RestoreOptions::default()).unwrap();
        assert_eq!([version(&dir), version(&restored)], [expected; 2], "{name}");
    }
}
