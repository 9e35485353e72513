//! Revoking permissions: blocked commands, watches, subscriptions, tracking and transactions last
//! exactly as long as their permissions.

use corering_resp::Value;

use super::{NO_KEY, log_in, start, text};
use crate::common::{Client, until};

fn block(client: &mut Client, admin: &mut Client, line: &str) {
    client.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
    until("it waits", || admin.text("INFO clients").contains("blocked_clients:1\r\n"));
}

/// Returns the pushes that arrive before the reply to a PING, or `None` if the connection closes
/// without any.
fn pushes(client: &mut Client) -> Option<String> {
    let mut received = String::new();
    client.send(&["PING"]).ok()?;
    loop {
        match client.raw_reply() {
            Ok(reply) if reply == b"+PONG\r\n" => return Some(received),
            Ok(reply) => received.push_str(&String::from_utf8_lossy(&reply)),
            Err(_) => return Some(received).filter(|received| !received.is_empty()),
        }
    }
}

/// Pairs of a blocking command and a write that serves it.
const WAITS: [(&str, &str); 4] = [
    ("BLPOP k 0", "RPUSH k element"),
    ("BLMOVE k other LEFT LEFT 0", "RPUSH k element"),
    ("BZPOPMIN k 0", "ZADD k 1 element"),
    ("XREAD BLOCK 0 STREAMS k 0", "XADD k 1 element 1"),
];

#[test]
fn a_blocked_command_survives_an_unrelated_acl_change() {
    let (server, mut admin) = start();
    for (wait, write) in WAITS {
        let mut user = log_in(&server, "+@all ~k ~other ~third");
        block(&mut user, &mut admin, wait);
        admin.ok("ACL SETUSER u -flushall resetkeys ~k ~other");
        admin.cmd(write);
        assert!(String::from_utf8_lossy(&user.raw_reply().unwrap()).contains("element"), "{wait}");
        admin.ok("FLUSHALL");
    }
}

#[test]
fn a_blocked_command_is_not_served_after_its_permission_is_revoked() {
    let (server, mut admin) = start();
    for (wait, write) in WAITS {
        for change in ["resetkeys ~other", "-@blocking"] {
            let mut user = log_in(&server, "+@all ~*");
            block(&mut user, &mut admin, wait);
            // Send both in one packet, so that the write runs before the blocked connection is
            // scheduled.
            admin.send_raw(format!("ACL SETUSER u {change}\r\n{write}\r\n").as_bytes()).unwrap();
            assert!(!admin.reply().unwrap().is_error() && !admin.reply().unwrap().is_error());
            assert!(text(&user.reply().unwrap()).starts_with("NOPERM "), "{wait}, {change}");
            assert_eq!(user.text("PING"), "PONG");
            assert_eq!(admin.integer("DEL k"), 1, "{wait}, {change}: the element stays");
        }
    }
}

#[test]
fn a_wait_for_a_lock_lasts_as_long_as_its_permission() {
    let (server, mut admin) = start();
    admin.cmd("SESSION.OPEN TTL 600000");
    for (change, is_granted) in [("-flushall", true), ("resetkeys", false), ("-@write", false)] {
        assert!(!admin.cmd("LOCK.ACQUIRE l WAIT 60000").is_error());
        let mut user = log_in(&server, "+@all ~l");
        user.cmd("SESSION.OPEN TTL 600000");
        block(&mut user, &mut admin, "LOCK.ACQUIRE l BLOCK");
        admin.send_raw(format!("ACL SETUSER u {change}\r\nLOCK.RELEASE l\r\n").as_bytes()).unwrap();
        assert!(!admin.reply().unwrap().is_error() && !admin.reply().unwrap().is_error());
        let reply = user.reply().unwrap();
        if is_granted {
            assert_eq!(user.integer("LOCK.RELEASE l"), 0, "{reply:?}");
        } else {
            assert!(text(&reply).starts_with("NOPERM "), "{change}");
        }
        assert_eq!(admin.cmd("LOCK.INFO l"), Value::Null, "{change}");
    }
}

#[test]
fn a_paused_command_is_checked_again() {
    let (server, mut admin) = start();
    for (change, expected) in [("-flushall", "OK"), ("resetkeys", NO_KEY)] {
        let mut user = log_in(&server, "+@all ~k");
        admin.ok("CLIENT PAUSE 600000 WRITE");
        block(&mut user, &mut admin, "SET k v");
        admin.ok(&format!("ACL SETUSER u {change}"));
        admin.ok("CLIENT UNPAUSE");
        assert_eq!(text(&user.reply().unwrap()), expected);
        assert_eq!(admin.integer("DEL k"), i64::from(expected == "OK"));
    }
}

#[test]
fn a_transaction_is_rolled_back_only_if_it_may_have_lost_a_permission() {
    let (server, mut admin) = start();
    for (change, commits) in [("-flushall ~more", true), ("resetkeys %R~k", false), ("-tx.set", false)] {
        let mut user = log_in(&server, "+@all ~k");
        let id = user.text("TX.BEGIN");
        user.ok(&format!("TX.SET {id} k v"));
        admin.ok(&format!("ACL SETUSER u {change}"));
        assert_eq!(!user.cmd(&format!("TX.COMMIT {id}")).is_error(), commits, "{change}");
        assert_eq!(admin.integer("DEL k"), i64::from(commits));
    }
    let held = admin.text("TX.BEGIN");
    admin.cmd(&format!("TX.GETFORUPDATE {held} k"));
    let mut user = log_in(&server, "+@all ~k");
    let id = user.text("TX.BEGIN");
    block(&mut user, &mut admin, &format!("TX.GETFORUPDATE {id} k"));
    admin.ok("ACL SETUSER u resetkeys");
    assert_eq!(text(&user.reply().unwrap()), NO_KEY);
    assert_eq!(user.text("PING"), "PONG");
}

#[test]
fn pushes_stop_when_the_permission_for_their_command_is_revoked() {
    let (server, mut admin) = start();
    admin.ok("ACL SETUSER poor on nopass +ping");
    for (begin, change) in [
        ("KEY.WATCH k", "-@read"),
        ("KEY.WATCH k", "resetkeys (~k +set)"),
        ("SUBSCRIBE c", "-@pubsub"),
        ("PSUBSCRIBE c*", "resetchannels (&c* +publish)"),
        ("CLIENT TRACKING ON BCAST", "-client|tracking"),
        ("MONITOR", "-@admin"),
    ] {
        let mut user = log_in(&server, "+@all ~* &*");
        let mut other = log_in(&server, "+@all ~* &*");
        for client in [&mut user, &mut other] {
            client.call_raw(&begin.split(' ').collect::<Vec<_>>());
        }
        admin.ok("ACL SETUSER u -flushall");
        assert!(pushes(&mut user).is_some(), "{begin} outlives another change");
        other.send(&["AUTH", "poor", "x"]).unwrap();
        other.read_to_end().unwrap();
        admin.ok(&format!("ACL SETUSER u {change}"));
        admin.ok("SET k secret");
        admin.integer("PUBLISH c secret");
        let received = String::from_utf8(user.read_to_end().unwrap()).unwrap();
        assert!(!received.contains("secret") && !received.contains("invalidate"), "{begin}: {received}");
    }
}

#[test]
fn tracking_reports_only_permitted_keys() {
    let (server, mut admin) = start();
    let mut user = log_in(&server, "~shop:* ~cart:* %W~log:* +get +@connection");
    user.ok("CLIENT TRACKING ON BCAST");
    admin.ok("MSET session:1 v log:1 v shop:1 v");
    if server.is_grown() {
        // These writes follow the resolves, and change nothing.
        ["session:1", "log:1", "shop:1"].iter().for_each(|key| assert_eq!(admin.integer(&format!("SETNX {key} v")), 0));
    }
    let received = pushes(&mut user).unwrap();
    assert!(
        received.contains("shop:1") && !received.contains("session:1") && !received.contains("log:1"),
        "{received}"
    );
    user.ok("CLIENT TRACKING OFF");
    user.ok("CLIENT TRACKING ON");
    user.cmd("GET cart:1");
    admin.ok("ACL SETUSER u resetkeys ~shop:*");
    admin.ok("SET cart:1 v");
    // The client gets no more invalidations for the key, so the server invalidates its whole cache.
    let received = pushes(&mut user).unwrap() + &pushes(&mut user).unwrap();
    let groups = if server.is_grown() { server.groups() + 1 } else { 1 };
    assert!((1..=groups).any(|count| received == ">2\r\n$10\r\ninvalidate\r\n_\r\n".repeat(count)), "{received}");
}
