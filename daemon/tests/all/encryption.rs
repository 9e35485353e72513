//! Encryption at rest in the server, its tools and a cluster.

use std::path::Path;
use std::process::{Command, ExitStatus};

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, corering, until};

const FLAG: &str = "--encryption-key-file";
/// Part of every key, value, script and user name.
const SECRET: &str = "TopSecret";

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

#[track_caller]
fn run(args: &[&str]) {
    let output = corering(args);
    assert!(output.status.success(), "{args:?}: {output:?}");
}

#[track_caller]
fn assert_refused<T>(result: Result<T, (ExitStatus, String)>, reason: &str) {
    let (status, log) = result.err().expect("it is refused");
    assert!(status.code() == Some(1) && log.contains(reason), "{status}: {log}");
}

#[track_caller]
fn refuse(args: &[&str], reason: &str) {
    let output = corering(args);
    assert_refused::<()>(Err((output.status, String::from_utf8(output.stderr).unwrap())), reason);
}

pub fn new_key(dir: &Path, name: &str) -> String {
    let path = text(&dir.join(name));
    run(&["encryption", "generate", &path]);
    path
}

/// The files that show the secret, as text or in hexadecimal, or a field of a node's identity.
pub fn leaks(dir: impl AsRef<Path>) -> String {
    let patterns = ["-e", SECRET, "-e", "546f70536563726574", "-e", "\"secret\""];
    let output = Command::new("grep").arg("-rlaF").args(patterns).arg(dir.as_ref()).env("LC_ALL", "C").output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

fn write(client: &mut Client, round: u32) {
    client.ok(&format!("SET {SECRET}:{round} {SECRET}"));
    client.ok(&format!("SET {SECRET}:large:{round} {}", SECRET.repeat(150_000)));
    let fields: String = (0..1000).map(|field| format!(" {SECRET}{field} {SECRET}")).collect();
    client.integer(&format!("HSET {SECRET}:hash:{round}{fields}"));
    client.integer(&format!("HSET {SECRET}:hash:{round} last {SECRET}"));
    client.text(&format!("SCRIPT LOAD return'{SECRET}'"));
    client.ok(&format!("ACL SETUSER {SECRET} on >{SECRET} ~{SECRET}*"));
}

fn verify(client: &mut Client, rounds: u32) {
    for round in 0..rounds {
        assert_eq!(client.text(&format!("GET {SECRET}:{round}")), SECRET);
        assert!(client.text(&format!("GET {SECRET}:large:{round}")) == SECRET.repeat(150_000));
        assert_eq!(client.integer(&format!("HLEN {SECRET}:hash:{round}")), 1001);
        assert_eq!(client.text(&format!("HGET {SECRET}:hash:{round} last")), SECRET);
    }
}

#[test]
fn a_converted_database_works_with_the_server_and_every_tool() {
    let home = tempfile::tempdir().unwrap();
    let [plain, db, backup, log, restored, salvaged] =
        ["plain", "db", "backup", "log", "restored", "salvaged"].map(|dir| text(&home.path().join(dir)));
    let [key, other] = ["first.key", "second.key"].map(|name| new_key(home.path(), name));
    refuse(&["encryption", "generate", &key], "exists");
    refuse(&["serve", "--check", FLAG, "/dev/null"], "64 hexadecimal digits");
    let mut server = Server::start_in(plain.as_ref(), &[]);
    write(&mut server.client(), 0);
    server.kill();
    assert_ne!(leaks(&plain), "");
    assert_refused(Server::try_start_in(plain.as_ref(), &[FLAG, &key]), "is not encrypted");
    run(&["encryption", "convert", &plain, &db, "--new-key-file", &key]);
    assert_refused(Server::try_start_in(db.as_ref(), &[]), "no key was given");
    assert_refused(Server::try_start_in(db.as_ref(), &[FLAG, &other]), "another key");

    let mut server = Server::start_in(db.as_ref(), &[FLAG, &key, "--keep-log", &log]);
    run(&["backup", &db, &backup]);
    write(&mut server.client(), 1);
    server.kill();
    assert_eq!(leaks(&db), "");
    let use_tool = |tool: &[&str]| {
        refuse(tool, "no key was given");
        run(&[tool, &[FLAG, &key]].concat());
    };
    use_tool(&["check", &db]);
    use_tool(&["salvage", &db, &salvaged]);
    assert!(Server::start_in(db.as_ref(), &[FLAG, &key, "--keep-log", &log]).stop().success());
    use_tool(&["stat", &db]);
    use_tool(&["restore", &backup, &restored, "--log", &log]);
    use_tool(&["backup", &db, &backup]);
    let [dump, imported] = ["dump.rdb", "imported"].map(|name| text(&home.path().join(name)));
    use_tool(&["export", &dump, "--dir", &db]);
    run(&["import", &dump, "--dir", &imported, FLAG, &key]);
    for dir in [&db, &restored, &salvaged, &imported] {
        run(&["encryption", "rotate", dir, "--old-key-file", &key, "--new-key-file", &other]);
        verify(&mut Server::start_in(dir.as_ref(), &[FLAG, &other]).client(), 2);
    }
    assert_eq!([db, backup, log, restored, salvaged, imported].map(leaks).concat(), "");
}

#[test]
fn a_systemd_credential_supplies_the_key() {
    let home = tempfile::tempdir().unwrap();
    let key = new_key(home.path(), "corering.encryption-key");
    let mut server = Server::start_with_env(&[("CREDENTIALS_DIRECTORY", &text(home.path()))], &[]);
    assert!(server.stop().success() && server.log_text().contains("encrypted data in"));
    run(&["check", &text(server.dir()), FLAG, &key]);
}

#[test]
fn a_cluster_stores_no_plaintext_through_rotation_rebuild_and_failover() {
    let home = tempfile::tempdir().unwrap();
    let [old, new] = ["old.key", "new.key"].map(|name| new_key(home.path(), name));
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &[FLAG, &old]);
    write(&mut Client::connect(cluster.port(0)), 0);
    let invitation = cluster.invitation("start");
    for (flags, reason) in [(&[][..], "the cluster is encrypted"), (&[FLAG, &new], "another key")] {
        assert_refused(cluster.try_start(1, &[&["--join", &invitation], flags].concat()), reason);
    }
    (1..NODES).for_each(|node| cluster.start(node, &[FLAG, &old, "--join", &invitation]));
    cluster.await_voters(NODES);
    write(&mut Client::connect(cluster.port(0)), 1);
    let dirs = [0, 1, 2].map(|node| text(&cluster.dir(node)));
    let rotate = ["encryption", "rotate", &dirs[2], "--old-key-file", &old, "--new-key-file", &new];
    assert_eq!(corering(&rotate).status.code(), Some(5));
    cluster.stop(2);
    run(&rotate);
    assert_refused(cluster.try_start(2, &[]), "no key was given");
    assert_refused(cluster.try_start(2, &[FLAG, &old]), "another key");

    // The node has lost its Raft state, so it is rebuilt from a leader that still has the old key.
    std::fs::remove_file(cluster.dir(2).join("member")).unwrap();
    cluster.start(2, &[FLAG, &new]);
    let backup = text(&home.path().join("backup"));
    until("the node makes a backup", || corering(&["backup", &dirs[2], &backup]).status.success());
    run(&["check", &backup, FLAG, &new]);
    cluster.await_voters(NODES);
    let leader = cluster.leader();
    cluster.nodes[leader].take().unwrap().kill();
    until("another node leads", || cluster.leader() != leader);
    if leader != 2 {
        cluster.move_leader_to(2);
    }
    write(&mut Client::connect(cluster.port(cluster.leader())), 2);
    let survivor = cluster.leader();
    cluster.nodes.iter_mut().flatten().for_each(Server::kill);
    assert_eq!(dirs.each_ref().map(leaks).concat() + &leaks(&backup), "");

    let key = if survivor == 2 { &new } else { &old };
    run(&["stat", &dirs[survivor], FLAG, key]);
    refuse(&["cluster", "alone", &dirs[survivor]], "no key was given");
    run(&["cluster", "alone", &dirs[survivor], FLAG, key]);
    verify(&mut Server::start_in(dirs[survivor].as_ref(), &[FLAG, key]).client(), 3);
}

#[test]
fn a_node_with_a_key_cannot_join_a_plain_cluster() {
    let home = tempfile::tempdir().unwrap();
    let (key, mut cluster) = (new_key(home.path(), "some.key"), Cluster::unstarted(&[]));
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    assert_refused(cluster.try_start(1, &[FLAG, &key, "--join", &invitation]), "the cluster is not encrypted");
    assert!(leaks(cluster.dir(0)).contains("node-0/node"));
    cluster.start(1, &["--join", &invitation]);
}

#[test]
fn a_node_that_restarts_itself_does_not_read_its_key_again() {
    let home = tempfile::tempdir().unwrap();
    let (key, mut cluster) = (new_key(home.path(), "some.key"), Cluster::unstarted(&["--chaos", "yes"]));
    cluster.start(0, &[FLAG, &key]);
    let invitation = cluster.invitation("start");
    (1..NODES).for_each(|node| cluster.start(node, &[FLAG, &key, "--join", &invitation]));
    cluster.await_voters(NODES);
    cluster.stop(2);
    // A copy of a replica is rebuilt, by a new instance of the program.
    let (original, pipe) = (cluster.dir(2).with_extension("old"), text(&home.path().join("pipe")));
    std::fs::rename(cluster.dir(2), &original).unwrap();
    assert!(Command::new("cp").arg("-a").args([original, cluster.dir(2)]).status().unwrap().success());
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let (path, contents) = (pipe.clone(), std::fs::read(&key).unwrap());
    std::thread::spawn(move || std::fs::write(path, contents));
    cluster.start(2, &[FLAG, &pipe]);
    let starts = |cluster: &Cluster| cluster.nodes[2].as_ref().unwrap().log_text().matches("ready on").count();
    until("the node is rebuilt", || cluster.nodes[2].as_ref().unwrap().log_text().contains("rebuilding it"));
    until("it votes again", || cluster.run(&["cluster"]).is_ok_and(|it| it.contains("1 of 3 voters can fail")));
    let before = starts(&cluster);
    let kill = ["chaos", "kill", "--node", "2", "--count", "1", "--for", "1ms"];
    until("the node is killed", || cluster.run(&kill).is_ok());
    until("it is back", || starts(&cluster) > before);
}

#[test]
fn a_key_that_is_easy_to_guess_or_to_steal_draws_a_warning() {
    use std::os::unix::fs::PermissionsExt as _;
    let home = tempfile::tempdir().unwrap();
    let (random, dir) = (std::fs::read(new_key(home.path(), "some.key")).unwrap(), home.path().join("data"));
    std::fs::create_dir(&dir).unwrap();
    for (name, contents, mode, warning) in [
        ("key", &random[..], 0o640, ""),
        ("key", b"the quick brown fox jumps over!\n", 0o600, "is not random"),
        ("key", &[0; 32], 0o600, "is not random"),
        ("key", &random, 0o644, "is open to all users"),
        ("data/key", &random, 0o600, "is in the data directory"),
    ] {
        let path = home.path().join(name);
        std::fs::write(&path, contents).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let said = String::from_utf8(corering(&["serve", "--check", "--dir", &text(&dir), FLAG, &text(&path)]).stdout)
            .unwrap();
        assert!(said.contains(warning) && said.contains("warning") != warning.is_empty(), "{warning}: {said}");
    }
}

#[test]
fn a_hard_linked_backup_keeps_its_key_and_a_lost_keyring_is_named() {
    let home = tempfile::tempdir().unwrap();
    let [old, new] = ["old.key", "new.key"].map(|name| new_key(home.path(), name));
    let [dir, backup, first, second, saved] =
        ["data", "backup", "1", "2", "saved"].map(|it| text(&home.path().join(it)));
    let link = |to: &str| assert!(Command::new("cp").args(["-al", &backup, to]).status().unwrap().success());
    assert!(Server::start_in(dir.as_ref(), &[FLAG, &old]).stop().success());
    run(&["backup", &dir, &backup, FLAG, &old]);
    link(&first);
    run(&["encryption", "rotate", &dir, "--old-key-file", &old, "--new-key-file", &new]);
    run(&["backup", &dir, &backup, FLAG, &new]);
    link(&second);
    run(&["encryption", "rotate", &backup, "--old-key-file", &new, "--new-key-file", &old]);
    for (generation, key) in [(&first, &old), (&second, &new), (&backup, &old)] {
        run(&["check", generation, FLAG, key]);
    }
    std::fs::remove_file(Path::new(&dir).join("keyring")).unwrap();
    refuse(&["salvage", &dir, &saved], "`keyring` is missing");
}

#[test]
fn groups_and_their_backup_store_no_plaintext() {
    let home = tempfile::tempdir().unwrap();
    let (key, mut cluster) = (new_key(home.path(), "some.key"), Cluster::unstarted(&["--groups-per-node", "1"]));
    let [backup, restored] = ["backup", "restored"].map(|name| text(&home.path().join(name)));
    cluster.start(0, &[FLAG, &key]);
    write(&mut Client::connect(cluster.port(0)), 0);
    let invitation = cluster.invitation("start");
    cluster.run(&["cluster", "grow"]).unwrap();
    cluster.start(1, &[FLAG, &key, "--join", &invitation]);
    until("the new node has both groups", || cluster.dir(1).join("groups/08192/member").exists());
    write(&mut Client::connect(cluster.port(1)), 1);
    cluster.run(&["cluster", "backup", &backup]).unwrap();
    let inner = format!("{backup}/inner");
    let nested = corering(&["cluster", "backup", &inner, "--port", &cluster.port(0).to_string()]);
    assert!(nested.status.success() && format!("{nested:?}").contains("is inside the backup"), "{nested:?}");
    std::fs::remove_dir_all(inner).unwrap();
    refuse(&["restore", &backup, &restored], "no key was given");
    run(&["restore", &backup, &restored, FLAG, &key]);
    let counted = corering(&["salvage", &backup, &text(&home.path().join("salvaged")), "--json", FLAG, &key]);
    let counted: serde_json::Value = serde_json::from_slice(&counted.stdout).unwrap();
    assert_eq!(counted["keys"], Client::connect(cluster.port(0)).integer("DBSIZE"));
    assert_eq!([leaks(cluster.dir(0)), leaks(cluster.dir(1)), leaks(&backup), leaks(&restored)].concat(), "");
    verify(&mut Server::start_in(restored.as_ref(), &[FLAG, &key]).client(), 2);

    let (new, node) = (new_key(home.path(), "new.key"), text(&cluster.dir(0)));
    cluster.nodes.iter_mut().filter_map(Option::take).for_each(|mut node| node.kill());
    std::fs::copy(cluster.dir(0).join("keyring"), cluster.dir(1).join("keyring")).unwrap();
    let other = text(&cluster.dir(1));
    let rotated = corering(&["encryption", "rotate", &other, "--old-key-file", &key, "--new-key-file", &new]);
    assert!(!rotated.status.success() && format!("{rotated:?}").contains("is another node"), "{rotated:?}");
    let (part, copy) = (format!("{node}/groups/00000"), text(&home.path().join("copy")));
    let keys = ["--old-key-file", &key, "--new-key-file", &new];
    for args in [
        vec!["serve", "--dir", &part, "--port", "0"],
        vec!["serve", "--dir", &part, "--port", "0", FLAG, &key],
        vec!["salvage", &part, &copy],
        vec!["stat", &part, FLAG, &key],
        vec!["check", &part, FLAG, &key],
        vec!["backup", &part, &copy, FLAG, &key],
        vec!["salvage", &part, &copy, FLAG, &key],
        [&["encryption", "rotate", &part][..], &keys].concat(),
        [&["encryption", "convert", &part, &copy][..], &keys].concat(),
    ] {
        refuse(&args, "is a part of a node");
    }
    assert!(!Path::new(&part).join("node").exists());
    for dir in [&node, &backup] {
        run(&["encryption", "rotate", dir, "--old-key-file", &key, "--new-key-file", &new]);
        run(&["check", dir, FLAG, &new]);
    }
    std::fs::remove_file(Path::new(&backup).join("keyring")).unwrap();
    let checked = corering(&["check", &backup, FLAG, &new]);
    assert!(format!("{checked:?}").contains("the keyring is missing"), "{checked:?}");
    run(&["cluster", "alone", &node, "--group", "all", FLAG, &new]);
    cluster.start(0, &[FLAG, &new]);
    verify(&mut Client::connect(cluster.port(0)), 2);
}

#[test]
fn the_keyring_of_another_database_is_not_damage() {
    let home = tempfile::tempdir().unwrap();
    let (key, dirs) = (new_key(home.path(), "some.key"), ["one", "other"].map(|name| home.path().join(name)));
    dirs.iter().for_each(|dir| assert!(Server::start_in(dir, &[FLAG, &key]).stop().success()));
    std::fs::copy(dirs[1].join("keyring"), dirs[0].join("keyring")).unwrap();
    refuse(&["check", &text(&dirs[0]), FLAG, &key], "`keyring` belongs to another database");
    assert_refused(Server::try_start_in(&dirs[0], &[FLAG, &key]), "`keyring` belongs to another database");
    let backup = text(&home.path().join("backup"));
    refuse(&["backup", &text(&dirs[0]), &backup, FLAG, &key], "`keyring` belongs to another database");
    std::fs::remove_file(dirs[1].join("keyring")).unwrap();
    refuse(&["check", &text(&dirs[1])], "is encrypted");
}

#[test]
fn a_backup_with_the_keyring_of_another_database_is_not_rotated() {
    let home = tempfile::tempdir().unwrap();
    let [key, new] = ["some.key", "new.key"].map(|name| new_key(home.path(), name));
    let [one, other, backup] = ["one", "other", "backup"].map(|name| home.path().join(name));
    for dir in [&one, &other] {
        assert!(Server::start_in(dir, &[FLAG, &key]).stop().success());
    }
    run(&["backup", &text(&one), &text(&backup), FLAG, &key]);
    std::fs::copy(other.join("keyring"), backup.join("keyring")).unwrap();
    let rotated = corering(&["encryption", "rotate", &text(&backup), "--old-key-file", &key, "--new-key-file", &new]);
    assert!(!rotated.status.success() && format!("{rotated:?}").contains("belongs to another database"), "{rotated:?}");
}

#[test]
fn a_backup_gets_the_keyring_that_the_server_has_unlocked() {
    for is_grown in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let [key, retired] = ["some.key", "retired.key"].map(|name| new_key(home.path(), name));
        let [foreign, outdated, backup] = ["foreign", "outdated", "backup"].map(|name| home.path().join(name));
        assert!(Server::start_in(&foreign, &[FLAG, &key]).stop().success());
        let mut cluster = Cluster::unstarted(&["--groups-per-node", "1"]);
        cluster.start(0, &[FLAG, &key]);
        write(&mut Client::connect(cluster.port(0)), 0);
        if is_grown {
            cluster.invitation("start");
            cluster.run(&["cluster", "grow"]).unwrap();
        }
        let (dir, keyring) = (text(&cluster.dir(0)), cluster.dir(0).join("keyring"));
        run(&["backup", &dir, &text(&outdated)]);
        run(&["encryption", "rotate", &text(&outdated), "--old-key-file", &key, "--new-key-file", &retired]);
        assert!(!cluster.logs().contains("keyring"), "{}", cluster.logs());
        for replacement in [Some(&foreign), Some(&outdated), None] {
            std::fs::remove_file(&keyring).unwrap();
            replacement.inspect(|from| _ = std::fs::copy(from.join("keyring"), &keyring).unwrap());
            run(&["backup", &dir, &text(&backup)]);
            run(&["check", &text(&backup), FLAG, &key]);
        }
        until("it is logged", || cluster.logs().contains("keyring is missing, damaged or replaced"));
        cluster.stop(0);
        std::fs::copy(backup.join("keyring"), &keyring).unwrap();
        cluster.start(0, &[FLAG, &key]);
        verify(&mut Client::connect(cluster.port(0)), 1);
    }
}

#[test]
fn a_running_node_saves_its_identity_with_the_key_that_it_started_with() {
    let home = tempfile::tempdir().unwrap();
    let [foreign, right] = ["foreign", "right"].map(|name| home.path().join(name));
    let (key, mut cluster) = (new_key(home.path(), "some.key"), Cluster::unstarted(&[]));
    assert!(Server::start_in(&foreign, &[FLAG, &key]).stop().success());
    cluster.start(0, &[FLAG, &key]);
    cluster.invitation("start");
    until("users are shared", || cluster.logs().contains("now apply to all nodes"));
    let (keyring, node) = (cluster.dir(0).join("keyring"), cluster.dir(0).join("node"));
    for (user, replacement) in [("first", Some(foreign.join("keyring"))), ("second", None)] {
        std::fs::rename(&keyring, &right).unwrap();
        replacement.inspect(|from| _ = std::fs::copy(from, &keyring).unwrap());
        let before = node.metadata().unwrap().len();
        Client::connect(cluster.port(0)).ok(&format!("ACL SETUSER {user}"));
        until("the user is saved", || node.metadata().unwrap().len() > before);
        cluster.stop(0);
        std::fs::rename(&right, &keyring).unwrap();
        cluster.start(0, &[FLAG, &key]);
        until("it serves", || !Client::connect(cluster.port(0)).cmd("SET key 1").is_error());
    }
}

#[test]
fn the_keyring_of_another_node_is_named() {
    let home = tempfile::tempdir().unwrap();
    let (key, mut cluster) = (new_key(home.path(), "some.key"), Cluster::unstarted(&[]));
    cluster.start(0, &[FLAG, &key]);
    let invitation = cluster.invitation("start");
    cluster.start(1, &[FLAG, &key, "--join", &invitation]);
    cluster.stop(1);
    run(&["check", &text(&cluster.dir(1)), FLAG, &key]);
    std::fs::copy(cluster.dir(0).join("keyring"), cluster.dir(1).join("keyring")).unwrap();
    let checked = corering(&["check", &text(&cluster.dir(1)), FLAG, &key]);
    let (status, log) = Server::try_start_in(&cluster.dir(1), &[FLAG, &key]).err().expect("it is refused");
    for (status, said) in [(checked.status, format!("{checked:?}")), (status, log)] {
        assert!(status.code() == Some(2) && said.contains("`keyring` is another node"), "{status}: {said}");
    }
}

#[test]
fn a_slip_in_naming_the_key_is_reported_before_the_start() {
    let home = tempfile::tempdir().unwrap();
    let [key, other] = ["key", "other"].map(|name| new_key(home.path(), name));
    let [dir, backup] = ["data", "backup"].map(|name| text(&home.path().join(name)));
    let check = |flags: &[&'static str], key: &str| {
        corering(&[&["serve", "--check", "--dir", &dir, FLAG, key], flags].concat())
    };
    assert!(String::from_utf8_lossy(&check(&[], "").stdout).contains("names no key"));
    assert_eq!(check(&["--encryption-required", "yes"], "").status.code(), Some(1));
    let (mut server, plain) =
        (Server::start_in(dir.as_ref(), &[FLAG, &key]), Server::standalone(&["--save-to", &backup]));
    assert!(server.client().text("INFO persistence").contains("encrypted:1"));
    assert!(plain.client().text("INFO persistence").contains("encrypted:0"));
    plain.client().ok("SAVE");
    assert!(server.stop().success());
    assert_eq!([&key, &other, ""].map(|key| check(&[], key).status.code()), [Some(0), Some(1), Some(1)]);
    let config = text(&home.path().join("config.toml"));
    std::fs::write(&config, format!("dir = {dir:?}\nencryption-key-file = {key:?}")).unwrap();
    run(&["check", "--config", &config]);
    refuse(&["serve", "--check", "--dir", &dir, FLAG, &key, "--save-to", &backup], "only one of");
}
