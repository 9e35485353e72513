//! Backward compatibility: the databases of every release open in this build with all their data,
//! with their original shard count and with others.
//!
//! `tests/released/COMMIT/` has archives of databases that the release itself wrote, and its
//! server's replies to some queries. `closed` was shut down cleanly, and `killed` crashed. `backup`
//! has a backup and its log archive. `encrypted` opens with `sample-key.txt`.

use std::path::{Path, PathBuf};
use std::process::Command;

use corering_resp::Value;
use serde_json::Value as Json;

use crate::common::{Client, Server, corering};

/// Lists the files of a release whose names have this ending.
fn files(commit: &str, ending: &str) -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit);
    let all = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> = all.filter(|path| path.to_string_lossy().ends_with(ending)).collect();
    files.sort();
    files
}

/// Converts a reply to the JSON of the query files. Each byte becomes the character with that code
/// point. A status starts with `+`, and an error with `-`.
fn reply_to_json(reply: Value) -> Json {
    let text = |bytes: &[u8]| bytes.iter().map(|byte| char::from(*byte)).collect::<String>();
    match reply {
        Value::Null => Json::Null,
        Value::Integer(number) => number.into(),
        Value::Simple(bytes) => format!("+{}", text(&bytes)).into(),
        Value::Error(bytes) => format!("-{}", text(&bytes)).into(),
        Value::Bulk(bytes) => text(&bytes).into(),
        Value::Array(values) => values.into_iter().map(reply_to_json).collect(),
        other => panic!("not a reply of RESP2: {other:?}"),
    }
}

fn argument(word: &Json) -> Vec<u8> {
    match word {
        Json::String(text) => text.chars().map(|char| u8::try_from(u32::from(char)).unwrap()).collect(),
        number => number.to_string().into_bytes(),
    }
}

fn assert_replies(client: &mut Client, queries: &[Json], context: &str) {
    for query in queries {
        let (command, expected) = (query[0].as_array().unwrap(), &query[1]);
        let arguments: Vec<Vec<u8>> = command.iter().map(argument).collect();
        assert_eq!(&reply_to_json(client.call(&arguments)), expected, "{context}: {command:?}");
    }
}

/// Restores `image/` and `log/` in `backup`, and returns the new database's directory.
fn restore_backup(backup: &Path) -> PathBuf {
    let (image, log, new) = (backup.join("image"), backup.join("log"), backup.with_file_name("restored"));
    let output = corering(&["restore", image.to_str().unwrap(), new.to_str().unwrap(), "--log", log.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    new
}

/// The last `final_writes` queries change the data, so they run only once.
fn assert_opens_intact(commit: &str, final_writes: usize) {
    let archives = files(commit, ".tar.xz");
    assert!(!archives.is_empty());
    for archive in archives {
        let name = archive.file_name().unwrap().to_string_lossy().replace(".tar.xz", "");
        let json = std::fs::read(archive.with_file_name(format!("{name}.json"))).unwrap();
        let queries: Vec<Json> = serde_json::from_slice(&json).unwrap();
        // `None` keeps the original shard count.
        for shards in [None, Some("1"), Some("3")] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path().join("data");
            std::fs::create_dir(&dir).unwrap();
            let unpacked = Command::new("tar").arg("-xJf").arg(&archive).arg("-C").arg(&dir).status().unwrap();
            assert!(unpacked.success(), "tar and xz unpack {}", archive.display());
            let dir = if name == "backup" { restore_backup(&dir) } else { dir };
            let mut flags: Vec<&str> = shards.into_iter().flat_map(|shards| ["--shards", shards]).collect();
            let key = archive.with_file_name("sample-key.txt");
            flags.extend(
                ["--encryption-key-file", key.to_str().unwrap()].iter().filter(|_| name.ends_with("encrypted")),
            );
            for (start, queries) in [("first", &queries[..queries.len() - final_writes]), ("second", &queries)] {
                let mut server = Server::start_in(&dir, &flags);
                assert_replies(&mut server.client(), queries, &format!("{commit} {name}, {shards:?}, {start} start"));
                server.stop();
            }
        }
    }
}

#[test]
fn databases_of_9634840_open_intact() {
    assert_opens_intact("9634840", 0);
}

#[test]
fn databases_and_the_backup_of_2d3b80d_open_intact() {
    assert_opens_intact("2d3b80d", 0);
}

#[test]
fn databases_and_the_backup_of_517011c_open_intact() {
    assert_opens_intact("517011c", 3);
}
