//! ACL permissions cannot be bypassed.

mod calls;
mod equivalence;
mod generated;
mod revocation;

use corering_resp::Value;

use crate::common::{Client, Server};

const NO_KEY: &str = "NOPERM No permissions to access a key";

fn start() -> (Server, Client) {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let admin = server.client();
    (server, admin)
}

/// Resets the user `u` to exactly these rules and returns a RESP3 connection authenticated as `u`.
fn log_in(server: &Server, rules: &str) -> Client {
    server.client().ok(&format!("ACL SETUSER u reset on nopass {rules}"));
    let mut client = server.client();
    assert!(!client.cmd("HELLO 3 AUTH u x").is_error());
    client
}

fn text(reply: &Value) -> String {
    String::from_utf8_lossy(reply.as_bytes().unwrap_or_else(|| panic!("{reply:?}"))).into_owned()
}

#[test]
fn migrate_moves_only_permitted_keys() {
    let ((source, mut admin), (target, mut target_admin)) = (start(), start());
    for key in ["", "hr:pay", "shop:a", "keys"] {
        admin.call(&["SET", key, "value"]);
    }
    let mut user = log_in(&source, "~shop:* +migrate");
    let port = target.port.to_string();
    let mut migrate = |options: &str| {
        let head = ["MIGRATE", "127.0.0.1", &port, "", "0", "60000"];
        text(&user.call(&head.into_iter().chain(options.split_whitespace()).collect::<Vec<_>>()))
    };
    for options in ["KEYS hr:pay keys shop:a", "KEYS shop:a keys", "", "COPY", "AUTH keys", "AUTH2 keys shop:a"] {
        assert_eq!(migrate(options), NO_KEY, "{options}");
    }
    assert_eq!((admin.integer("DBSIZE"), target_admin.integer("DBSIZE")), (4, 0));
    assert_eq!(migrate("AUTH2 default keys KEYS shop:a"), "OK");
    assert_eq!(target_admin.text("GET shop:a"), "value");
    let keys = admin.call_raw(&["COMMAND", "GETKEYS", "MIGRATE", "h", "p", "", "0", "0", "KEYS", "a", "keys", "b"]);
    assert_eq!(keys, b"*3\r\n$1\r\na\r\n$4\r\nkeys\r\n$1\r\nb\r\n");
}

#[test]
fn a_scan_bound_named_prefix_is_not_taken_for_the_option() {
    let (server, mut admin) = start();
    admin.ok("SET secret 1");
    let mut user = log_in(&server, "+@transaction +@read ~TO* ~PREFIX*");
    let id = user.text("TX.BEGIN");
    assert_eq!(user.text(&format!("TX.SCAN {id} FROM prefix TO z")), NO_KEY);
    assert_eq!(user.text(&format!("TX.SCAN {id} FROM prefix PREFIX s")), NO_KEY);
}

#[test]
fn acl_errors_match_redis() {
    let (server, mut admin) = start();
    let mut user = log_in(&server, "+get +publish +eval ~a");
    assert_eq!(user.text("CONFIG GET port"), "NOPERM User u has no permissions to run the 'config|get' command");
    assert_eq!(user.text("GET b"), NO_KEY);
    assert_eq!(user.text("PUBLISH c m"), "NOPERM No permissions to access a channel");
    let in_script = user.text("EVAL return(redis.pcall('get','b')) 0");
    assert_eq!(in_script, "ERR ACL failure in script: No permissions to access a key");
    assert_eq!(admin.text("ACL DRYRUN u GET b"), "User u has no permissions to access the 'b' key");
    // redis-py sends this when it connects.
    admin.ok("ACL LOG RESET");
    assert!(user.text("CLIENT MAINT_NOTIFICATIONS ON").starts_with("ERR unknown subcommand"));
    assert_eq!(admin.cmd("ACL LOG"), Value::Array(Vec::new()));
}

#[test]
fn new_users_get_the_default_channels() {
    let server = Server::start(&["--shards", "1", "--acl-pubsub-default", "allchannels", "--user", "first +publish"]);
    let mut admin = server.client();
    admin.ok("ACL SETUSER second (+publish)");
    admin.ok("CONFIG SET acl-pubsub-default resetchannels");
    admin.ok("ACL SETUSER third +publish");
    let mut may_publish = |user: &str| admin.text(&format!("ACL DRYRUN {user} PUBLISH c m")) == "OK";
    assert_eq!(["first", "second", "third"].map(&mut may_publish), [true, true, false]);
    admin.ok("ACL SETUSER first reset +publish");
    assert_ne!(admin.text("ACL DRYRUN first PUBLISH c m"), "OK");
}

#[test]
fn config_get_shows_no_secret() {
    let server =
        Server::standalone(&["--masterauth", "hunter2", "--user", "app on >hunter2", "--requirepass", "hunter2"]);
    let mut admin = Client::connect(server.port);
    admin.ok("AUTH hunter2");
    let all = String::from_utf8(admin.call_raw(&["CONFIG", "GET", "*"])).unwrap();
    assert!(all.contains("masterauth\r\n$10\r\n(redacted)") && !all.contains("hunter2"), "{all}");
}

#[test]
fn no_client_of_a_cluster_can_announce_a_failover() {
    let (server, mut admin) = start();
    admin.ok("MULTI");
    admin.cmd("PUBLISH +switch-master x");
    let in_exec = admin.cmd("EXEC");
    let in_script = admin.cmd("EVAL return(redis.call('publish','+switch-master','x')) 0");
    let by_user = log_in(&server, "&* +publish").cmd("PUBLISH +switch-master x");
    for reply in [in_exec, in_script, by_user, admin.cmd("PUBLISH +switch-master x")] {
        assert_eq!(reply.is_error(), server.is_node(), "{reply:?}");
    }
}
