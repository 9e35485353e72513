//! Users, settings, scripts and functions belong to the cluster.

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, corering, until};

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";

/// Connects to a node once it has a leader. `password` is that of `default`, or empty.
fn connect(cluster: &Cluster, at: usize, password: &str) -> Client {
    let mut connected = None;
    until("the node serves writes", || {
        connected = Client::try_connect(cluster.port(at)).ok();
        connected.as_mut().is_some_and(|client| {
            client.try_call(&["AUTH", "default", password]).is_ok()
                && client.try_call(&["SET", "k", "v"]).is_ok_and(|reply| !reply.is_error())
        })
    });
    connected.unwrap()
}

fn setting(client: &mut Client, name: &str) -> String {
    let reply = client.call(&["CONFIG", "GET", name]);
    String::from_utf8_lossy(reply.as_array().unwrap()[1].as_bytes().unwrap()).into_owned()
}

fn users(client: &mut Client) -> String {
    let reply = client.cmd("ACL USERS");
    let names: Vec<&[u8]> = reply.as_array().unwrap().iter().filter_map(Value::as_bytes).collect();
    String::from_utf8(names.join(&b' ')).unwrap()
}

/// Waits until the node has reported its configuration to the cluster. Returns its log.
fn await_report(cluster: &Cluster, at: usize) -> String {
    let log = || cluster.nodes[at].as_ref().unwrap().log_text();
    until("the node has reported its configuration", || log().contains("using the cluster's users"));
    log()
}

fn restart(cluster: &mut Cluster, at: usize, flags: &[&str]) -> String {
    await_report(cluster, at);
    cluster.stop(at);
    std::fs::remove_file(cluster.dir(at).with_extension("log")).unwrap();
    cluster.start(at, flags);
    await_report(cluster, at)
}

#[test]
fn changes_survive_a_failover_and_a_restart_of_all_nodes() {
    let mut cluster = Cluster::bootstrap_after(&["--user", "old on >pw +@all"], |cluster| {
        Client::connect(cluster.port(0)).ok("ACL SETUSER early on");
    });
    let leader = cluster.leader();
    let survivor = (leader + 1) % NODES;
    connect(&cluster, leader, "").ok("CONFIG SET maxclients 77 appendfsync no maxmemory 1gb");
    let mut client = connect(&cluster, survivor, "");
    assert_eq!(client.integer("ACL DELUSER old nobody"), 1);
    client.ok("ACL SETUSER app on >pw ~app:* +get (~other:* +set)");
    let flushed = client.text("SCRIPT LOAD return(1)");
    client.ok("SCRIPT FLUSH");
    let sha = client.text("SCRIPT LOAD return(2)");
    assert!(!client.call(&["FUNCTION", "LOAD", LIBRARY]).is_error());
    assert!(client.cmd("CONFIG SET maxmemory 2gb timeout never").is_error());
    client.ok("CONFIG SET requirepass secret");
    let rules = client.cmd("ACL LIST");

    let check = |cluster: &Cluster, at: usize| {
        let client = &mut connect(cluster, at, "secret");
        assert!(Client::connect(cluster.port(at)).cmd("GET k").as_bytes().unwrap().starts_with(b"NOAUTH"));
        assert_eq!((users(client).as_str(), &client.cmd("ACL LIST")), ("app default early", &rules));
        assert_eq!([setting(client, "durability"), setting(client, "maxmemory")], ["none", "1073741824"]);
        assert_ne!(setting(client, "maxclients"), "77");
        assert_eq!([client.integer(&format!("EVALSHA {sha} 0")), client.integer("FCALL seven 0")], [2, 7]);
        assert!(client.cmd(&format!("EVALSHA {flushed} 0")).is_error());
        client.ok("AUTH app pw");
        assert!(!client.cmd("GET app:1").is_error() && client.cmd("GET k").is_error());
    };
    cluster.nodes[leader] = None;
    check(&cluster, survivor);
    cluster.nodes.fill_with(|| None);
    (0..NODES).for_each(|at| cluster.start(at, &[]));
    (0..NODES).for_each(|at| check(&cluster, at));
}

#[test]
fn a_follower_has_an_acknowledged_password_even_after_a_restart_without_a_leader() {
    let mut cluster = Cluster::new(&[]);
    let leader = cluster.leader();
    connect(&cluster, leader, "").ok("CONFIG SET requirepass secret");
    cluster.nodes.fill_with(|| None);
    cluster.start((leader + 1) % NODES, &[]);
    let refusal = cluster.run(&["cluster"]).unwrap_err();
    assert!(refusal.contains("NOAUTH"), "{refusal}");
}

#[test]
fn concurrent_changes_through_all_nodes_are_all_kept() {
    let cluster = Cluster::new(&[]);
    std::thread::scope(|scope| {
        for writer in 0..2 * NODES {
            let mut client = connect(&cluster, writer % NODES, "");
            scope.spawn(move || (0..5).for_each(|round| client.ok(&format!("ACL SETUSER app ~key:{writer}:{round}"))));
        }
    });
    for at in 0..NODES {
        let rules = connect(&cluster, at, "").call_raw(&["ACL", "LIST"]);
        assert_eq!(String::from_utf8_lossy(&rules).matches("~key:").count(), 10 * NODES);
    }
}

#[test]
fn an_edited_configuration_applies_when_all_nodes_have_it() {
    let mut cluster = Cluster::new(&["--user", "old on"]);
    let mut client = connect(&cluster, 0, "");
    client.ok("ACL SETUSER kept on");
    client.ok("CONFIG SET requirepass forgotten");
    cluster.flags = &["--user", "new on", "--requirepass", "fresh"];
    for at in 0..NODES {
        assert_eq!(users(&mut connect(&cluster, at, "forgotten")), "default kept old");
        let log = restart(&mut cluster, at, &[]);
        assert_eq!(log.contains("setting requirepass, user default, user new"), at < NODES - 1, "{log}");
    }
    assert_eq!(users(&mut connect(&cluster, 0, "fresh")), "default kept new");
}

#[test]
fn an_edited_configuration_applies_when_the_last_node_without_it_is_removed() {
    let mut cluster = Cluster::new(&["--user", "old on"]);
    cluster.flags = &["--user", "new on"];
    (0..2).for_each(|at| drop(restart(&mut cluster, at, &[])));
    cluster.move_leader_to(0);
    assert_eq!(users(&mut connect(&cluster, 0, "")), "default old");
    cluster.admin("remove", 2);
    until("the edit applies", || users(&mut connect(&cluster, 0, "")) == "default new");
}

#[test]
fn a_saved_acl_file_does_not_bring_back_a_deleted_user_until_it_is_loaded() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--aclfile", file.path().to_str().unwrap()];
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &flags);
    cluster.invitation("start");
    await_report(&cluster, 0);
    let mut client = connect(&cluster, 0, "");
    client.ok("ACL SETUSER app on");
    client.ok("ACL SAVE");
    assert_eq!(client.integer("ACL DELUSER app"), 1);
    restart(&mut cluster, 0, &flags);
    let mut client = connect(&cluster, 0, "");
    assert_eq!(users(&mut client), "default");
    client.ok("ACL LOAD");
    restart(&mut cluster, 0, &flags);
    assert_eq!(users(&mut connect(&cluster, 0, "")), "app default");
}

#[test]
fn a_user_leaves_with_its_line_however_the_acl_file_took_effect() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--aclfile", file.path().to_str().unwrap()];
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &flags);
    std::fs::write(&file, "user loaded on\nuser deleted on").unwrap();
    let mut client = connect(&cluster, 0, "");
    client.ok("ACL LOAD");
    assert_eq!(client.integer("ACL DELUSER deleted"), 1);
    cluster.invitation("start");
    await_report(&cluster, 0);
    connect(&cluster, 0, "").ok("ACL SETUSER copied on");
    std::fs::write(&file, "user loaded on\nuser deleted on\nuser copied on\nuser new on").unwrap();
    until("the node has read its file", || await_report(&cluster, 0).contains("the ACL file was edited"));
    assert_eq!(users(&mut connect(&cluster, 0, "")), "copied default loaded");
    std::fs::write(&file, "user deleted on\nuser new on").unwrap();
    restart(&mut cluster, 0, &flags);
    assert_eq!(users(&mut connect(&cluster, 0, "")), "default new");
}

#[test]
fn a_node_that_has_missed_a_change_does_not_save_its_outdated_users() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = Cluster::new(&[]);
    connect(&cluster, 2, "").ok("ACL SETUSER deleted on");
    cluster.stop(2);
    assert_eq!(connect(&cluster, 0, "").integer("ACL DELUSER deleted"), 1);
    cluster.nodes.fill_with(|| None);
    cluster.start(2, &["--aclfile", file.path().to_str().unwrap()]);
    let mut client = Client::connect(cluster.port(2));
    assert!(client.text("ACL SAVE").starts_with("CLUSTERDOWN"));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "");
    cluster.start(0, &[]);
    until("the users are saved", || !client.cmd("ACL SAVE").is_error());
    assert_eq!(std::fs::read_to_string(&file).unwrap().lines().count(), 1);
}

#[test]
fn a_database_that_leaves_its_cluster_keeps_its_functions_and_uses_its_own_users() {
    let mut cluster = Cluster::unstarted(&[]);
    cluster.start(0, &["--user", "old on"]);
    cluster.invitation("start");
    await_report(&cluster, 0);
    connect(&cluster, 0, "").call(&["FUNCTION", "LOAD", LIBRARY]);
    cluster.stop(0);
    assert!(corering(&["cluster", "alone", cluster.dir(0).to_str().unwrap()]).status.success());
    assert_eq!(Server::start_in(&cluster.dir(0), &[]).client().integer("FCALL seven 0"), 7);
    std::fs::remove_file(cluster.dir(0).with_extension("log")).unwrap();
    cluster.start(0, &["--user", "new on"]);
    cluster.invitation("start");
    restart(&mut cluster, 0, &["--user", "new on"]);
    let mut client = connect(&cluster, 0, "");
    assert_eq!((users(&mut client).as_str(), client.integer("FCALL seven 0")), ("default new", 7));
}

#[test]
fn removing_an_outdated_password_from_the_configuration_keeps_the_current_one() {
    let mut cluster = Cluster::new(&[]);
    cluster.flags = &["--requirepass", "outdated"];
    (0..NODES).for_each(|at| drop(restart(&mut cluster, at, &[])));
    connect(&cluster, 0, "outdated").ok("CONFIG SET requirepass current");
    cluster.flags = &[];
    (0..NODES).for_each(|at| drop(restart(&mut cluster, at, &[])));
    connect(&cluster, 0, "current");
    assert!(Client::connect(cluster.port(0)).text("GET k").starts_with("NOAUTH"));
}

#[test]
fn a_restarted_node_does_not_take_unknown_functions_for_none() {
    let mut cluster = Cluster::new(&[]);
    let library = "#!lua name=a\nredis.register_function('f', function() end)";
    assert!(!connect(&cluster, cluster.leader(), "").call(&["FUNCTION", "LOAD", library]).is_error());
    cluster.nodes.fill_with(|| None);
    cluster.start(0, &[]);
    let mut client = Client::connect(cluster.port(0));
    crate::cluster_groups::expect(&mut client, "FUNCTION LIST => CLUSTERDOWN…\nFUNCTION DUMP => CLUSTERDOWN…");
    std::thread::scope(|scope| {
        scope.spawn(|| until("the flush succeeds", || !client.cmd("FUNCTION FLUSH").is_error()));
        cluster.start(1, &[]);
    });
    crate::cluster_groups::expect(&mut client, "FCALL f 0 => ERR Function not found");
}
