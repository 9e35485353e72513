//! The log messages of a database, from its own threads and from callers' threads.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use corering_engine::{
    Engine, Error, Keyspace, MESSAGE_LEN_MAX, MESSAGES_MAX, Message, MessageLevel, Messages, Options, WriteOptions,
};
use corering_runtime::LogScope;

fn open(dir: &Path, options: Options) -> (Engine, Messages) {
    let messages = Messages::default();
    (
        Engine::open_with_messages(dir, Options { shards: (!options.read_only).then_some(1), ..options }, &messages)
            .unwrap(),
        messages,
    )
}

fn drain(messages: &Messages) -> Vec<Message> {
    std::iter::from_fn(|| messages.wait(Some(Duration::ZERO)).unwrap()).collect()
}

#[test]
fn a_damaged_block_is_reported_once_and_only_to_its_database() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("damaged");
    let (engine, _) = open(&path, Options::default());
    engine.client().put(Keyspace::DEFAULT, b"key", b"value", WriteOptions::default()).wait().unwrap();
    engine.close().unwrap();
    let table = fs::read_dir(path.join("shard-0000/tables")).unwrap().next().unwrap().unwrap().path();
    fs::File::options().write(true).open(&table).unwrap().write_all_at(b"\xff\xff\xff", 30).unwrap();

    // A database without a queue reaches the call site first.
    let plain = Engine::open(&path, Options { read_only: true, ..Options::default() }).unwrap();
    let (engine, messages) = open(&path, Options { read_only: true, ..Options::default() });
    assert!(drain(&messages).iter().any(|m| m.level == MessageLevel::Info && m.text.contains("1 shards, 1 tables")));
    assert!(plain.client().get(Keyspace::DEFAULT, b"key").is_err());
    let (_other, other_messages) = open(&dir.path().join("other"), Options::default());
    for _ in 0..3 {
        assert!(matches!(engine.client().get(Keyspace::DEFAULT, b"key"), Err(Error::Corrupt { .. })));
    }
    let [message] = &drain(&messages)[..] else { panic!("not exactly one message") };
    assert!(message.level == MessageLevel::Error && message.text.contains(table.to_str().unwrap()), "{message:?}");
    assert!(drain(&other_messages).iter().all(|message| message.level != MessageLevel::Error));
}

#[test]
fn a_failing_log_archive_is_reported_from_its_thread() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let (engine, messages) =
        open(&dir.path().join("db"), Options { keep_log: Some(archive.clone()), ..Options::default() });
    while fs::remove_dir_all(&archive).is_err() {}
    fs::write(&archive, "no longer a directory").unwrap();
    engine.client().put(Keyspace::DEFAULT, b"key", b"value", WriteOptions::default()).wait().unwrap();
    let mut all = std::iter::from_fn(|| messages.wait(Some(Duration::from_secs(60))).unwrap());
    assert!(all.any(|message| message.level == MessageLevel::Error && message.text.contains("cannot archive the log")));
}

#[test]
fn a_full_queue_drops_the_oldest_messages_and_says_so() {
    let messages = Messages::default();
    LogScope::new(&messages).run(|| {
        tracing::debug!(target: "corering", "not queued");
        (0..MESSAGES_MAX + 4).for_each(|n| tracing::warn!(target: "corering", n, "a\nb"));
        tracing::error!(target: "corering", "{}", "é".repeat(MESSAGE_LEN_MAX));
    });
    tracing::error!(target: "corering", "outside the scope");
    assert_eq!(messages.count(), MESSAGES_MAX);
    let all = drain(&messages);
    assert_eq!((all[0].dropped, all[1].dropped, &*all[0].text), (5, 0, "a\\nb; n=5"));
    assert_eq!((all[MESSAGES_MAX - 1].text.len(), messages.count()), (MESSAGE_LEN_MAX - 1, 0));
    messages.close();
    assert!(matches!(messages.wait(None), Err(Error::Closed)));
}
