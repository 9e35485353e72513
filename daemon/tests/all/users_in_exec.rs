//! A transaction that writes and also changes users. On a grown cluster, `a` and `b` are in different groups.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::cluster_groups::{expect, text};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, until};
use crate::running_requests::{grown, outcome};

/// Runs the check with the ports of the administrator's node and of another.
fn on_each_topology(check: impl Fn(u16, u16)) {
    let server = Server::standalone(&[]);
    check(server.port, server.port);
    let cluster = Cluster::new(&[]);
    check(cluster.port(0), cluster.port(1));
    check(cluster.port(1), cluster.port(0));
    let cluster = grown();
    check(cluster.port(0), cluster.port(0));
}

/// `|` separates the commands.
fn send_exec(client: &mut Client, commands: &str) {
    client.ok("MULTI");
    commands.split('|').for_each(|command| assert_eq!(text(&client.cmd(command)), "QUEUED", "{command}"));
    client.send_raw(b"EXEC\r\n").unwrap();
}

fn exec(client: &mut Client, commands: &str) -> String {
    send_exec(client, commands);
    text(&client.reply().unwrap())
}

fn log_in(port: u16, password: &str) -> Option<Client> {
    let mut user = Client::connect(port);
    (!user.cmd(&format!("AUTH u {password}")).is_error()).then_some(user)
}

/// A prepared transaction holds `a`, so that an EXEC that writes it waits before its commit.
fn hold(admin: &mut Client) -> String {
    let id = admin.text("TX.BEGIN");
    expect(admin, &format!("TX.SET {id} a held => OK\nTX.PREPARE {id} {id} => OK"));
    format!("TX.ROLLBACKPREPARED {id}")
}

#[test]
fn a_blocked_user_does_not_get_what_the_transaction_writes() {
    on_each_topology(|port, other| {
        let mut admin = Client::connect(port);
        for (commands, replies, user_port) in [
            ("ACL DELUSER u|SET b 1|RPUSH a secret", "1 OK 1", other),
            ("RPUSH a secret|ACL SETUSER u resetkeys ~b", "1 OK", other),
            ("RPUSH a secret|ACL SETUSER u -blpop +get|ACL SETUSER v on", "1 OK OK", other),
            ("RPUSH a secret|ACL DELUSER u|ACL SETUSER u on >new ~* +@all", "1 1 OK", other),
            ("RPUSH a secret|ACL SETUSER u resetpass >new|CLIENT KILL USER u", "1 OK 1", port),
            ("CLIENT KILL USER u|RPUSH a secret", "1 1", port),
            ("ACL SETUSER u off|CLIENT KILL USER u|RPUSH a secret", "OK 1 1", port),
        ] {
            for watch in ["UNWATCH", "WATCH c"] {
                admin.cmd("ACL DELUSER u");
                admin.ok("ACL SETUSER u on >old ~* +@all");
                let mut user = log_in(user_port, "old").unwrap();
                user.send_raw(b"BLPOP a 0\r\n").unwrap();
                std::thread::sleep(Duration::from_millis(50));
                admin.ok(watch);
                assert_eq!(exec(&mut admin, commands), replies, "{commands}");
                assert!(!outcome(user).contains("secret"), "{commands}");
                assert_eq!(text(&admin.cmd("LPOP a")), "secret", "{commands}");
            }
        }
    });
}

/// Each writes new values to `b` as the user `u`, until that fails.
fn start_writers(port: u16, admin: &mut Client) -> [JoinHandle<()>; 4] {
    let writers = [(); 4].map(|()| log_in(port, "old").unwrap()).map(|mut user| {
        std::thread::spawn(move || {
            (0..).all(|n| {
                user.send_raw(format!("MSET b late{n} {{b}}2 late\r\n").as_bytes()).is_ok()
                    && user.reply().is_ok_and(|reply| !reply.is_error())
            });
        })
    });
    until("the user writes", || text(&admin.cmd("GET b")).starts_with("late"));
    writers
}

#[test]
fn a_revoked_or_killed_writer_does_not_overwrite_a_later_write() {
    on_each_topology(|port, _| {
        let mut admin = Client::connect(port);
        for commands in [
            "MULTI|SET b final|ACL SETUSER u off|CLIENT KILL USER u|EXEC",
            "MULTI|SET b final|ACL SETUSER u -mset|EXEC",
            "MULTI|SET b final|ACL DELUSER u|EXEC",
            "CLIENT KILL USER u|SET b final",
            "ACL SETUSER u -mset|SET b final",
            "ACL DELUSER u|SET b final",
        ] {
            for _ in 0..5 {
                admin.ok("ACL SETUSER u on >old ~* +@all");
                let writers = start_writers(port, &mut admin);
                admin.send_raw((commands.replace('|', "\r\n") + "\r\n").as_bytes()).unwrap();
                for command in commands.split('|') {
                    let reply = admin.reply().unwrap();
                    assert!(!reply.is_error(), "{command} in {commands}: {}", text(&reply));
                }
                writers.into_iter().for_each(|writer| writer.join().unwrap());
                assert_eq!(text(&admin.cmd("GETDEL b")), "final", "{commands}");
            }
        }
    });
}

#[test]
fn no_write_appears_after_a_pause_or_a_revocation_has_replied() {
    on_each_topology(|port, _| {
        let mut admin = Client::connect(port);
        for command in ["CLIENT PAUSE 60000 WRITE", "ACL SETUSER u -mset", "CLIENT KILL USER u"].repeat(5) {
            admin.ok("ACL SETUSER u on >old ~* +@all");
            let writers = start_writers(port, &mut admin);
            let started = Instant::now();
            assert!(!admin.cmd(command).is_error());
            let (has_given_up, first) = (started.elapsed() >= Duration::from_millis(250), admin.cmd("GET b"));
            std::thread::sleep(Duration::from_millis(20));
            assert!(admin.cmd("GET b") == first || has_given_up, "{command}");
            admin.ok("CLIENT UNPAUSE");
            admin.cmd("ACL DELUSER u");
            writers.into_iter().for_each(|writer| writer.join().unwrap());
            admin.cmd("DEL b");
        }
    });
}

#[test]
fn a_killed_client_does_not_return_with_the_password_that_the_transaction_revokes() {
    on_each_topology(|port, _| {
        let mut admin = Client::connect(port);
        for _ in 0..5 {
            admin.ok("ACL SETUSER u reset on >old +@all");
            let mut user = log_in(port, "old").unwrap();
            let has_returned = std::thread::spawn(move || user.reply().is_err() && log_in(port, "old").is_some());
            assert_eq!(exec(&mut admin, "CLIENT KILL USER u|ACL SETUSER u resetpass >new"), "1 OK");
            assert!(!has_returned.join().unwrap());
        }
    });
}

#[test]
fn a_transaction_whose_watched_key_has_changed_disturbs_nobody() {
    on_each_topology(|port, _| {
        let (mut admin, mut writer) = (Client::connect(port), Client::connect(port));
        admin.ok("ACL SETUSER u on >old ~* +@all");
        for commands in ["CLIENT KILL USER u|SET b 1", "SET b 1|ACL DELUSER u"] {
            for changed in ["a", "b"] {
                let mut user = log_in(port, "old").unwrap();
                user.send_raw(b"BLPOP list 0\r\n").unwrap();
                std::thread::sleep(Duration::from_millis(50));
                admin.ok("WATCH a b");
                writer.ok(&format!("SET {changed} 0"));
                send_exec(&mut admin, commands);
                assert_eq!(admin.reply().unwrap(), Value::Null, "{commands}");
                assert_eq!(exec(&mut admin, "RPUSH list element"), "1");
                assert_eq!(text(&user.reply().unwrap()), "list element", "{commands}");
            }
        }
        admin.ok("WATCH a b");
        assert_eq!(exec(&mut admin, "SET b 1|ACL DELUSER u"), "OK 1");
    });
}

#[test]
fn until_it_ends_a_user_has_only_what_both_its_old_and_its_new_rules_allow() {
    // A single server waits for a held key before it restricts anybody.
    let (replicated, grown) = (Cluster::new(&[]), grown());
    for port in [replicated.port(1), grown.port(0)] {
        let (mut admin, mut second) = (Client::connect(port), Client::connect(port));
        for commits in [true, false] {
            admin.ok("ACL SETUSER u reset on >old >kept ~lost ~kept +@all");
            let (mut user, rules) = (log_in(port, "old").unwrap(), admin.cmd("ACL LIST"));
            let mut rights = || ["lost", "kept", "gained"].map(|key| !user.cmd(&format!("GET {key}")).is_error());
            let logins = || ["old", "kept", "new"].map(|password| log_in(port, password).is_some());
            let release = hold(&mut second);
            admin.ok("WATCH c");
            send_exec(&mut admin, "SET a 1|ACL SETUSER u <old >new resetkeys ~kept ~gained");
            // The leader, which checks requests, is restricted a moment before the node that checks logins.
            until("the user is restricted", || [rights(), logins()] == [[false, true, false]; 2]);
            second.ok("ACL DRYRUN u GET lost");
            let mut restricted = log_in(port, "kept").unwrap();
            for (key, is_by_own_rules) in [("lost", false), ("gained", true)] {
                let error = text(&restricted.cmd(&format!("GET {key}")));
                assert_eq!(error.ends_with("access a key"), is_by_own_rules, "{error}");
            }
            assert_eq!(second.cmd("ACL LIST"), rules);
            if !commits {
                second.ok("SET c 1");
            }
            second.integer(&release);
            assert_eq!(text(&admin.reply().unwrap()) == "OK OK", commits);
            assert_eq!([rights(), logins()], [[!commits, true, commits]; 2]);
        }
    }
}

#[test]
fn the_commands_keep_their_order_and_the_caller_its_rights() {
    on_each_topology(|port, _| {
        let mut admin = Client::connect(port);
        let commands = "ACL SETUSER u +get|SET b 1|ACL USERS|ACL DELUSER u|GET b|ACL SETUSER u bad|ACL USERS";
        let replies = exec(&mut admin, commands);
        assert!(replies.starts_with("OK OK default u 1 1 ") && replies.ends_with("Syntax error default"), "{replies}");
        let commands = "ACL SETUSER u on >new ~* +@all|SET b 1|AUTH u new|ACL WHOAMI";
        assert_eq!(exec(&mut Client::connect(port), commands), "OK OK OK u");
        let sha = "bc70ae583496ef68242126e5f723b4224435af02";
        assert_eq!(exec(&mut admin, &format!("SCRIPT LOAD return(7)|EVALSHA {sha} 1 a")), format!("{sha} 7"));
        admin.ok("ACL SETUSER u resetpass >old");
        let mut user = log_in(port, "old").unwrap();
        assert_eq!(exec(&mut user, "SET b 2|ACL SETUSER u -set resetpass >new"), "OK OK");
        send_exec(&mut user, "INCR b|ACL DELUSER u");
        outcome(user);
        expect(&mut admin, "GET b => 3\nACL SETUSER u on >old ~* +@all => OK");
        until("the restriction has ended", || log_in(port, "old").is_some());
        admin.cmd("ACL DELUSER u");
    });
}

#[test]
fn a_restriction_outlasts_a_short_silence_of_its_node_but_not_its_loss() {
    let mut cluster = Cluster::new(&["--failover", "400"]);
    let (mut admin, mut at_leader) = (Client::connect(cluster.port(1)), Client::connect(cluster.port(0)));
    admin.ok("ACL SETUSER u on >old ~* +@all");
    hold(&mut at_leader);
    send_exec(&mut admin, "SET a 1|ACL DELUSER u");
    until("the user is restricted", || log_in(cluster.port(2), "old").is_none());
    cluster.nodes[1].take().unwrap().kill();
    std::thread::sleep(Duration::from_secs(5));
    assert!(log_in(cluster.port(2), "old").is_none());
    // It lasts 16 s, which a new leader counts from the start.
    std::thread::sleep(Duration::from_secs(10));
    until("the restriction has ended", || log_in(cluster.port(2), "old").is_some());
}
