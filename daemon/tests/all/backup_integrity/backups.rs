//! Corruption in a database or in its backup, and backups of the wrong database.

use std::collections::BTreeSet;

use corering_engine::format::footer::FOOTER_LEN;
use corering_resp::Value;

use super::{KEYS, TestDir, compact, fill, flip_bit, metric, value_of};
use crate::backup::{expect_failure, expect_success, text};
use crate::common::cluster::Cluster;
use crate::common::{Client, corering, until};

/// Returns the keys whose GET fails, and asserts that all others have their values.
fn failing_keys(client: &mut Client) -> BTreeSet<usize> {
    (0..KEYS).for_each(|key| client.send(&["GET", &format!("k{key}")]).unwrap());
    let fails = |key: &usize| match client.reply().unwrap() {
        Value::Error(_) => true,
        value => {
            assert_eq!(value, Value::Bulk(value_of(*key).into_bytes()), "k{key}");
            false
        }
    };
    (0..KEYS).filter(fails).collect()
}

/// Compacts, and returns the output. Its inputs are removed in the background.
fn compacted_table(home: &TestDir, client: &mut Client) -> std::path::PathBuf {
    compact(client);
    home.files("data/shard-0000/tables", "table").into_iter().max().unwrap()
}

fn make_damaged_database(home: &TestDir) {
    let mut server = home.serve("data", &[]);
    fill(&mut server.client());
    assert!(server.stop().success());
    flip_bit(&home.largest_table("data/shard-0000/tables"), 100_000);
}

#[test]
fn damage_that_only_a_backup_has_found_is_reported() {
    let home = TestDir::new();
    let server = home.serve("data", &["--metrics", "127.0.0.1:0"]);
    fill(&mut server.client());
    flip_bit(&compacted_table(&home, &mut server.client()), 100_000);
    assert_eq!(metric(&server, r#"corering_damaged_blocks{shard="0"}"#), 0.0);
    assert_eq!(expect_failure(&home.run("backup", &["data", "image"], &[])).0, 2);
    assert_eq!(metric(&server, r#"corering_damaged_blocks{shard="0"}"#), 1.0);
}

#[test]
fn a_backup_reports_a_lost_manifest_or_superblock_and_has_the_keys() {
    for lost in ["data/shard-0000/manifest", "data/superblock"] {
        let home = TestDir::new();
        let server = home.serve("data", &["--save-to", text(&home.path("image"))]);
        server.client().ok("SET key value");
        std::fs::remove_file(home.path(lost)).unwrap();
        server.client().ok("SAVE");
        until("it logs the loss", || server.log_text().contains(&format!("{lost} is missing, so the next start")));
        expect_success(&home.run("restore", &["image", "restored"], &[]));
        assert_eq!(home.serve("restored", &[]).client().text("GET key"), "value");
    }
}

#[test]
fn a_table_that_no_longer_opens_is_replaced_if_the_server_can_still_read_it() {
    for fault in ["footer", "filter", "removed", "removed after a backup", "directory removed", "truncated"] {
        let home = TestDir::new();
        let mut server = home.serve("data", &["--metrics", "127.0.0.1:0"]);
        fill(&mut server.client());
        let table = compacted_table(&home, &mut server.client());
        assert_eq!(failing_keys(&mut server.client()).len(), 0);
        let bytes = std::fs::read(&table).unwrap();
        let filter_end = bytes[..bytes.len() - FOOTER_LEN].iter().rposition(|byte| *byte != 0).unwrap();
        let back_up = || home.run("backup", &["data", "image"], &[]);
        match fault {
            "footer" => flip_bit(&table, (bytes.len() - FOOTER_LEN + 40) as u64),
            "filter" => flip_bit(&table, filter_end as u64),
            "directory removed" => std::fs::remove_dir_all(table.parent().unwrap()).unwrap(),
            "truncated" => std::fs::File::options().write(true).open(&table).unwrap().set_len(4096).unwrap(),
            _ => {
                if fault != "removed" {
                    expect_success(&back_up());
                }
                std::fs::remove_file(&table).unwrap();
            }
        }
        let damaged = || metric(&server, r#"corering_damaged_blocks{shard="0"}"#);
        if fault == "truncated" {
            assert!(expect_failure(&back_up()).1.contains(text(&table)));
            assert_eq!(damaged(), 1.0);
            server.stop();
            assert!(server.log_text().contains("the next start may fail"));
            continue;
        }
        expect_success(&back_up());
        if fault == "directory removed" {
            assert_eq!(server.stop().code(), Some(2));
            continue;
        }
        // Otherwise the stop waits for it.
        if fault == "filter" {
            until("a compaction replaces the table", || damaged() == 0.0);
        }
        assert!(server.stop().success());
        assert!(server.log_text().contains("an SSTable in use is damaged or missing"), "{fault}");
        expect_success(&home.run("restore", &["image", "restored"], &[]));
        for dir in ["data", "restored"] {
            assert_eq!(failing_keys(&mut home.serve(dir, &[]).client()).len(), 0, "{fault}, {dir}");
        }
    }
}

#[test]
fn a_backup_passes_a_damaged_block_only_on_request_and_names_the_lost_keys() {
    let home = TestDir::new();
    make_damaged_database(&home);
    let server = home.serve("data", &["--metrics", "127.0.0.1:0"]);
    let mut client = server.client();
    let lost = failing_keys(&mut client);
    assert!((1..50).contains(&lost.len()), "{lost:?}");
    for name in ["before-compaction", "after-compaction"] {
        let earlier = std::fs::read(home.path("image/image")).ok();
        let (status, message) = expect_failure(&home.run("backup", &["data", "image"], &[]));
        assert!(status == 2 && message.contains("were lost with a damaged block"), "{status}: {message}");
        assert_eq!(std::fs::read(home.path("image/image")).ok(), earlier);
        let output = home.run("backup", &["data", "image"], &["--json", "--skip-damaged-blocks"]);
        let report: serde_json::Value = serde_json::from_str(&expect_success(&output)).unwrap();
        let [first, last] = ["first", "last"].map(|end| report["lost_keys"][0][end].as_str().unwrap());
        assert!(lost.iter().all(|key| (first..=last).contains(&format!("k{key}").as_str())), "{report}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(last));
        assert!(metric(&server, "corering_backup_lost_ranges") > 0.0);
        let restored = home.run("restore", &["image", name], &[]);
        expect_success(&restored);
        assert!(String::from_utf8_lossy(&restored.stderr).contains("were lost"));
        assert_eq!(failing_keys(&mut home.serve(name, &[]).client()), lost, "{name}");
        compact(&mut client);
    }
}

#[test]
fn an_export_that_skips_damage_leaves_out_a_key_that_has_lost_a_page() {
    let long = format!("{0}MARK{0}", "x".repeat(20_000));
    for commands in [&[["HSET", "lost", "field"]][..], &[["SETRANGE", "lost", "0"], ["SETRANGE", "lost", "50000"]]] {
        let home = TestDir::new();
        let mut server = home.serve("data", &["--compression", "none"]);
        let mut client = server.client();
        client.ok("SET kept value");
        client.ok(&format!("SET padding {}", "y".repeat(8_000)));
        for command in commands {
            assert!(!client.call(&[&command[..], &[long.as_str()]].concat()).is_error());
        }
        assert!(server.stop().success());
        let table = home.largest_table("data/shard-0000/tables");
        let at = std::fs::read(&table).unwrap().windows(4).rposition(|bytes| bytes == b"MARK").unwrap();
        flip_bit(&table, at as _);
        let export =
            |flags: &[&str]| home.run("export", &["rest.rdb"], &[&["--dir", text(&home.path("data"))], flags].concat());
        assert_eq!(expect_failure(&export(&[])).0, 2);
        expect_success(&export(&["--skip-damaged-blocks", "yes"]));
        let file = std::fs::read(home.path("rest.rdb")).unwrap();
        assert_eq!([b"kept", b"lost"].map(|name| file.windows(4).any(|bytes| bytes == name)), [true, false]);
    }
}

#[test]
fn whatever_reads_all_keys_fails_at_a_damaged_block_unless_told_to_skip_it() {
    let home = TestDir::new();
    make_damaged_database(&home);
    let export = |file: &str, flags: &[&str]| {
        home.run("export", &[file], &[&["--dir", text(&home.path("data"))], flags].concat())
    };
    assert_eq!(expect_failure(&export("all.rdb", &[])).0, 2);
    assert!(!home.path("all.rdb").exists());
    expect_success(&export("rest.rdb", &["--skip-damaged-blocks", "yes"]));
    let script = "return#redis.call('keys','*')";
    for skips in ["no", "yes"] {
        let mut server = home.serve("data", &["--skip-damaged-blocks", skips]);
        let mut client = server.client();
        for is_compacted in [false, true] {
            for command in ["DBSIZE", "KEYS *", "SCAN 0 COUNT 100000", &format!("EVAL {script} 0")] {
                let reply = client.cmd(command);
                let names_the_loss =
                    matches!(&reply, Value::Error(text) if String::from_utf8_lossy(text).contains("were lost"));
                assert_eq!(
                    (reply.is_error(), names_the_loss),
                    (skips == "no", skips == "no"),
                    "{command} {is_compacted}"
                );
            }
            assert!(client.text("INFO keyspace").contains("db0:keys=29"));
            compact(&mut client);
        }
        client.ok("SELECT 1");
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(0));
        assert!(server.stop().success());
    }
}

#[test]
fn a_flush_deletes_the_keys_of_a_damaged_block_too() {
    let forms = [&["FLUSHALL"][..], &["MULTI", "FLUSHDB", "EXEC"]];
    for (commands, skips) in forms.into_iter().flat_map(|commands| [(commands, "no"), (commands, "yes")]) {
        let home = TestDir::new();
        make_damaged_database(&home);
        let server = home.serve("data", &["--skip-damaged-blocks", skips]);
        let mut client = server.client();
        let lost = failing_keys(&mut client).pop_first().unwrap();
        assert!(client.cmd(&format!("MSETNX k{lost} value")).is_error());
        commands.iter().for_each(|command| assert!(!client.cmd(command).is_error(), "{command}"));
        assert_eq!(client.cmd(&format!("GET k{lost}")), Value::Null);
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(0));
        compact(&mut client);
        expect_success(&home.run("backup", &["data", "image"], &[]));
    }
}

#[test]
fn a_start_completes_an_interrupted_flush_beside_a_damaged_block() {
    let home = TestDir::new();
    make_damaged_database(&home);
    let engine = corering_engine::Engine::open(home.path("data"), Default::default()).unwrap();
    // The intent record for database 0, up to any commit.
    let intent = [&b"flush\0\0\0\x01"[..], &[0xff; 8]].concat();
    engine.client().put(corering_exec::METADATA, &intent, b"", Default::default()).wait().unwrap();
    engine.close().unwrap();
    let server = home.serve("data", &["--skip-damaged-blocks", "no"]);
    assert!(!server.client().text("INFO keyspace").contains("db0:"));
}

#[test]
fn the_database_is_intact_again_once_every_lost_key_is_rewritten_or_deleted() {
    let home = TestDir::new();
    make_damaged_database(&home);
    let mut server = home.serve("data", &[]);
    let mut client = server.client();
    let mut lost = failing_keys(&mut client);
    let last = lost.pop_first().unwrap();
    compact(&mut client);
    lost.iter().for_each(|key| client.ok(&format!("SET k{key} {}", value_of(*key))));
    // Many new keys in the damaged range: some pass the table's filter, but none may count as the
    // missing key.
    let new = (0..2000).flat_map(|n| [format!("k{last}+{n}"), "new".to_owned()]);
    assert!(!client.call(&["MSET".to_owned()].into_iter().chain(new).collect::<Vec<_>>()).is_error());
    compact(&mut client);
    assert_eq!(failing_keys(&mut client), BTreeSet::from([last]));
    assert!(server.stop().success());
    let check = home.run("check", &["data"], &[]);
    assert_eq!(expect_failure(&check).0, 2);
    assert!(String::from_utf8_lossy(&check.stdout).contains("were lost with a damaged block"));

    let mut server = home.serve("data", &[]);
    let mut client = server.client();
    assert!(!client.cmd(&format!("DEL k{last}")).is_error());
    compact(&mut client);
    assert_eq!(client.cmd(&format!("GET k{last}")), Value::Null);
    assert!(expect_success(&home.run("backup", &["data", "image"], &["--json"])).contains(r#""lost_keys":[]"#));
    assert!(server.stop().success());
    expect_success(&home.run("check", &["data"], &[]));
}

#[test]
fn the_database_is_intact_again_once_the_owner_of_a_lost_page_is_gone() {
    // Longer pages would be in a value table, which needs no gap.
    let long = format!("{0}MARK{0}", "x".repeat(5_000));
    let hash = [["HSET", "lost", "a"], ["HSET", "lost", "b"], ["HSET", "lost", "c"]];
    let string = [["SETRANGE", "lost", "0"], ["SETRANGE", "lost", "50000"]];
    for (commands, read, remedy) in [
        (&hash[..], "HGETALL lost", "DEL lost"),
        (&hash, "HGETALL lost", "FLUSHALL"),
        (&string, "GET lost", "SET lost new"),
    ] {
        let home = TestDir::new();
        let mut server = home.serve("data", &["--compression", "none"]);
        let mut client = server.client();
        for key in ["before", "next"] {
            (0..4).for_each(|field| _ = client.integer(&format!("HSET {key} {field} {}", "y".repeat(10_000))));
        }
        for command in commands {
            assert!(!client.call(&[&command[..], &[long.as_str()]].concat()).is_error());
        }
        compact(&mut client);
        assert!(server.stop().success());
        let table = home.largest_table("data/shard-0000/tables");
        let at = std::fs::read(&table).unwrap().windows(4).position(|bytes| bytes == b"MARK").unwrap();
        flip_bit(&table, at as u64);

        let mut server = home.serve("data", &[]);
        let mut client = server.client();
        // The first compaction makes a gap table, and the second must keep it.
        for _ in 0..2 {
            compact(&mut client);
            assert!(client.cmd(read).is_error(), "{read}");
            assert_eq!(expect_failure(&home.run("backup", &["data", "image"], &[])).0, 2);
            assert!(!server.log_text().contains("a compaction failed"));
        }
        // The block's range reaches back to the last page of the key before.
        assert!(!client.cmd("DEL before").is_error() && !client.cmd(remedy).is_error());
        assert!(!client.call(&["HSET", "later", "field", &long]).is_error());
        compact(&mut client);
        assert!(expect_success(&home.run("backup", &["data", "image"], &["--json"])).contains(r#""lost_keys":[]"#));
        assert!(server.stop().success());
        expect_success(&home.run("check", &["data"], &[]));
    }
}

#[test]
fn an_intact_copy_in_the_earlier_backup_replaces_a_damaged_table() {
    let home = TestDir::new();
    let mut server = home.serve("data", &[]);
    fill(&mut server.client());
    expect_success(&home.run("backup", &["data", "linked"], &[]));
    assert!(server.stop().success());
    home.copy("linked", "image");
    flip_bit(&home.largest_table("data/shard-0000/tables"), 100_000);
    expect_success(&home.run("backup", &["data", "image"], &[]));
    expect_success(&home.run("restore", &["image", "new"], &[]));
    assert!(failing_keys(&mut home.serve("new", &[]).client()).is_empty());
}

#[test]
fn a_damaged_backup_is_found_salvaged_and_repaired_by_the_next() {
    let home = TestDir::new();
    let server = home.serve("data", &[]);
    fill(&mut server.client());
    expect_success(&home.run("backup", &["data", "image"], &[]));
    expect_success(&home.run("check", &["image"], &[]));
    expect_success(&home.run("salvage", &["image", "whole"], &[]));
    let table = home.largest_table("image/tables");
    let len = table.metadata().unwrap().len();
    // A data block, the filter and the footer.
    for at in [100_000, len - 8192 + 100, len - 4090] {
        // The backup hard-links the database's file, which must stay intact.
        std::fs::copy(&table, home.path("copy")).unwrap();
        std::fs::rename(home.path("copy"), &table).unwrap();
        flip_bit(&table, at);
        let check = home.run("check", &["image"], &[]);
        assert!(
            expect_failure(&check).0 == 2 && String::from_utf8_lossy(&check.stdout).contains(text(&table)),
            "byte {at}"
        );
        let (salvaged, restored) = (format!("salvaged-{at}"), format!("restored-{at}"));
        assert_eq!(expect_failure(&home.run("salvage", &["image", &salvaged], &[])).0, 2);
        let keys = home.serve(&salvaged, &[]).client().integer("DBSIZE") as usize;
        assert!((KEYS - 50..=KEYS).contains(&keys), "byte {at}: {keys}");
        expect_success(&home.run("backup", &["data", "image"], &[]));
        expect_success(&home.run("check", &["image"], &[]));
        expect_success(&home.run("restore", &["image", &restored], &[]));
        assert!(failing_keys(&mut home.serve(&restored, &[]).client()).is_empty());
    }
}

#[test]
fn the_backup_of_another_database_is_replaced_only_on_request() {
    let home = TestDir::new();
    let server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    expect_success(&home.run("backup", &["data", "image"], &[]));
    let empty = home.serve("empty", &["--save-to", text(&home.path("image"))]);
    let (status, stderr) = expect_failure(&home.run("backup", &["empty", "image"], &[]));
    assert!(status == 1 && stderr.contains("another database") && stderr.contains("--replace"), "{stderr}");
    assert!(empty.client().cmd("SAVE").is_error());

    // A restored database may back up to the same directory, even when none of the original's
    // tables is left.
    expect_success(&home.run("restore", &["image", "restored"], &[]));
    let restored = home.serve("restored", &[]);
    assert_eq!(restored.client().text("GET a"), "1");
    compact(&mut restored.client());
    expect_success(&home.run("backup", &["restored", "image"], &[]));

    // The table names identify a backup whose root file is corrupt.
    flip_bit(&home.path("image/image"), 50);
    assert_eq!(expect_failure(&home.run("backup", &["empty", "image"], &[])).0, 1);
    expect_success(&home.run("backup", &["restored", "image"], &[]));
    expect_success(&home.run("backup", &["empty", "image"], &["--replace"]));
    empty.client().ok("SAVE");
}

#[test]
fn reading_a_collection_that_lost_pages_is_an_error() {
    let home = TestDir::new();
    let mut server = home.serve("data", &[]);
    let mut client = server.client();
    let fields = (0..2000).flat_map(|n| [format!("f{n}"), n.to_string()]);
    assert!(
        !client.call(&["HSET".to_owned(), "h".to_owned()].into_iter().chain(fields).collect::<Vec<_>>()).is_error()
    );
    client.ok("SAVE");
    client.integer("HSET h later 1");
    assert!(server.stop().success());
    std::fs::remove_file(&home.files("data/shard-0000/tables", "table")[0]).unwrap();
    assert_eq!(expect_failure(&home.run("salvage", &["data", "new"], &[])).0, 2);
    let salvaged = home.serve("new", &[]);
    let mut client = salvaged.client();
    for command in ["HGETALL h", "HKEYS h", "HVALS h"] {
        assert!(client.cmd(command).is_error(), "{command}");
    }
    client.ok("SET still connected");
}

#[test]
fn salvage_of_a_cluster_node_lists_its_raft_log_as_lost() {
    let mut cluster = Cluster::new(&[]);
    cluster.stop(1);
    let home = TestDir::new();
    let output = corering(&["salvage", text(&cluster.dir(1)), text(&home.path("new"))]);
    assert_eq!(expect_failure(&output).0, 2);
    assert!(String::from_utf8_lossy(&output.stdout).contains("cluster alone"));
}

#[test]
fn a_cluster_keeps_a_foreign_backup_and_any_leader_replaces_its_own() {
    let home = TestDir::new();
    let server = home.serve("data", &[]);
    server.client().ok("SET a 1");
    expect_success(&home.run("backup", &["data", "image"], &[]));
    let mut cluster = Cluster::new(&[]);
    let image = home.path("image");
    let back_up = |cluster: &Cluster, flags: &[&str]| {
        corering(&[&["backup", text(&cluster.dir(cluster.leader())), text(&image)], flags].concat())
    };
    let probed = Cluster::new(&[]);
    let mut client = Client::connect(probed.port(probed.leader()));
    for command in ["CACHE.LIMIT 1 1mb allkeys-lru", "HSET probe a 1", "DEL probe", "MQ.CONFIG q VISIBILITY 5000"] {
        assert!(!client.cmd(command).is_error(), "{command}");
    }
    assert!(
        !client.call(&["FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() end)"]).is_error()
    );
    for empty in [&cluster, &probed] {
        let (status, stderr) = expect_failure(&back_up(empty, &[]));
        assert!(status == 1 && stderr.contains("another database"), "{stderr}");
    }
    client.ok("SET key 1");
    expect_success(&back_up(&probed, &[]));
    drop(probed);

    // A backup that has only the catalog is empty too, so the next leader may replace it.
    expect_success(&back_up(&cluster, &["--replace"]));
    let next = (cluster.leader() + 1) % 3;
    cluster.move_leader_to(next);
    until("it replaces the empty backup", || back_up(&cluster, &[]).status.success());

    Client::try_connect(cluster.port(cluster.leader())).unwrap().ok("SET b 1");
    expect_success(&back_up(&cluster, &["--replace"]));
    cluster.stop(cluster.leader());
    until("the next leader replaces the backup", || back_up(&cluster, &[]).status.success());

    drop(cluster);
    let other = Cluster::new(&[]);
    Client::connect(other.port(other.leader())).ok("SET c 1");
    let (status, stderr) = expect_failure(&back_up(&other, &[]));
    assert!(status == 1 && stderr.contains("another database"), "{stderr}");
    expect_success(&back_up(&other, &["--replace"]));
}
