//! Permissions, metrics, subcommands and backups of queues and sagas.

use super::{check, receive, start};
use crate::common::{Server, corering};
use crate::operations::{metrics_port, scrape};

#[test]
fn names_need_key_permissions() {
    let (_server, client) = &mut start();
    client.ok("ACL SETUSER producer on nopass +@queue +@transaction -@dangerous %W~own");
    client.ok("AUTH producer x");
    let id = client.text("TX.BEGIN");
    check(
        client,
        &format!(
            "MQ.SEND own x => 1
        MQ.SEND other x => NOPERM *
        MQ.RECEIVE own => NOPERM *
        MQ.DEAD own => NOPERM *
        MQ.PURGE own => NOPERM *
        TX.CALL {id} MQ.SEND own x => OK
        TX.CALL {id} MQ.SEND other x => NOPERM *
        TX.CALL {id} SAGA.START own x STEP a => NOPERM *"
        ),
    );
}

#[test]
fn metrics_and_subcommands_show_names_as_text() {
    let server = Server::standalone(&["--metrics", "127.0.0.1:0"]);
    let client = &mut server.client();
    for name in [&b"jobs"[..], b"a\n\"b", b"\xfe", b"\xff"] {
        client.call(&[b"MQ.SEND", name, b"\x1b[2J"]);
    }
    let receipt = receive(client, "jobs");
    check(client, &format!("MQ.REJECT jobs {receipt} DEAD REASON bad => 0\nSAGA.START order x ID 7 STEP pay => 7"));
    let metrics = scrape(metrics_port(&server));
    for line in [
        r#"corering_queue_messages{queue="jobs",state="dead"} 1"#,
        r#"corering_queue_messages{queue="a\\n\\\"b",state="ready"} 1"#,
        r#"corering_queue_events_total{queue="\\xfe",event="sent"} 1"#,
        r#"corering_saga_runs{saga="order",state="ready"} 1"#,
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line}");
    }
    let run = |words: &str| {
        let output = corering(&format!("{words} --port {}", server.port).split(' ').collect::<Vec<_>>());
        let text = String::from_utf8(output.stdout).unwrap();
        let rows = text.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        output.status.success().then(|| rows.collect::<Vec<_>>())
    };
    assert_eq!(run("queues").unwrap().len(), 4);
    assert_eq!(run("queues jobs").unwrap(), ["jobs 0 0 0 0 0 0 1 0 ms 0 ms"]);
    assert_eq!(run("queues jobs --dead").unwrap(), [r"1 1 - bad \u{1b}[2J"]);
    assert_eq!(run("sagas order --runs").unwrap(), ["7 running pay action 0 - -"]);
    assert!(run("sagas order --parked").unwrap().is_empty());
    assert!(run("sagas --json").unwrap().contains(&r#""active": 1,"#.to_owned()));
    assert_eq!([run("queues typo"), run("sagas order --run 8")], [None, None]);
}

#[test]
fn a_held_queue_or_saga_does_not_hide_the_others() {
    let (server, client) = &mut start();
    let id = client.text("TX.BEGIN");
    for name in ["free", "held"] {
        check(client, &format!("MQ.SEND {name} x => 1\nSAGA.START {name} x ID 7 STEP pay => 7"));
    }
    client.ok(&format!("TX.CALL {id} MQ.SEND held y"));
    client.ok(&format!("TX.CALL {id} SAGA.START held y STEP pay"));
    client.ok(&format!("TX.PREPARE {id} first"));
    for tool in ["queues", "sagas"] {
        let output = corering(&[tool, "--port", &server.port.to_string()]);
        let [rows, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(
            output.status.code() == Some(1) && rows.contains("free") && errors.contains("held: TRYAGAIN"),
            "{output:?}"
        );
    }
}

#[test]
fn a_backup_has_the_queues_sagas_and_barriers() {
    let home = tempfile::tempdir().unwrap();
    let [backup, restored] = ["backup", "restored"].map(|name| home.path().join(name).display().to_string());
    let server = Server::start(&["--shards", "2", "--save-to", &backup]);
    let client = &mut server.client();
    (0..200).for_each(|n| _ = client.integer(&format!("MQ.SEND q {n} ORDER k")));
    let receipt = receive(client, "q VISIBILITY 600000");
    check(client, "SAGA.START s x ID 7 STEP a => 7\nSAGA.BARRIER b ACTION => 1\nSAVE => OK");
    assert!(corering(&["restore", &backup, &restored]).status.success());
    let server = Server::start_in(restored.as_ref(), &["--shards", "3"]);
    check(
        &mut server.client(),
        &format!(
            "MQ.LIST => [q]
        MQ.ACK q {receipt} => OK
        MQ.INFO q => [depth 199 ready 1 *]
        SAGA.CLAIM s => [[id 7 *]]
        SAGA.BARRIER b ACTION => 0"
        ),
    );
}

#[test]
fn a_barrier_skips_only_the_commands_after_it_and_warns_of_a_skipped_acknowledgement() {
    let server = Server::standalone(&[]);
    let client = &mut server.client();
    client.integer("MQ.SEND q x");
    let ack = format!("MQ.ACK q {}", receive(client, "q"));
    let barrier = "SAGA.BARRIER id COMPENSATE";
    check(client, &format!("MULTI => OK\n{barrier} => QUEUED\n{ack} => QUEUED\nEXEC => [0 nil]"));
    crate::common::until("it is logged", || server.log_text().contains("queue MQ.ACK before the barrier"));
    check(client, &format!("MULTI => OK\n{ack} => QUEUED\n{barrier} => QUEUED\nEXEC => [* 0]\n{ack} => STALE *"));
}

#[test]
fn a_metric_says_that_queues_are_omitted() {
    let server = Server::standalone(&["--metrics", "127.0.0.1:0", "--durability", "none"]);
    let client = &mut server.client();
    for (queues, omitted) in [(0..1000, 0), (1000..1001, 1)] {
        queues.for_each(|queue| _ = client.integer(&format!("MQ.SEND {queue} x")));
        assert!(
            scrape(metrics_port(&server)).contains(&format!("corering_services_omitted{{kind=\"queue\"}} {omitted}"))
        );
    }
}

#[test]
fn a_repeated_start_and_an_option_of_msend_can_be_noticed() {
    let server = Server::standalone(&[]);
    let client = &mut server.client();
    check(client, "SAGA.START order x ID 7 NX STEP pay => 7\nSAGA.START order y ID 7 STEP pay => 7");
    assert_eq!(client.cmd("SAGA.START order y ID 7 NX STEP pay"), corering_resp::Value::Null);
    assert_eq!(client.cmd("MQ.MSEND q x DELAY 5000").as_array().unwrap().len(), 3);
    crate::common::until("the warning", || server.log_text().contains("MQ.MSEND has no options"));
}

#[test]
fn a_rollback_warns_only_if_it_creates_its_queue() {
    let server = Server::standalone(&[]);
    check(&mut server.client(), "MQ.PREPARE orders 1 x => 1\nMQ.ROLLBACK orders 2 => 0\nMQ.ROLLBACK odrers 1 => 0");
    crate::common::until("the warning", || server.log_text().contains("odrers"));
    assert!(!server.log_text().contains("orders"));
}
