//! Queues, sagas and caches in commits over groups behave as on a single server.

use crate::cluster_groups::{TAGS, expect, grow, text, three_nodes};
use crate::common::{Client, Server};

fn on_each_topology(check: impl Fn(&mut Client)) {
    let server = Server::standalone(&[]);
    check(&mut server.client());
    let cluster = three_nodes();
    grow(&cluster);
    check(&mut Client::connect(cluster.port(1)));
}

#[test]
fn an_invalidation_keeps_its_place_among_a_transactions_writes() {
    const SET: &str = "TX.SET ID KEY new";
    const INVALIDATE: &str = "TX.CALL ID CACHE.INVALIDATE KEY";
    on_each_topology(|client| {
        for (steps, result) in [([SET, INVALIDATE], "Null"), ([INVALIDATE, SET], "new")] {
            for key in TAGS {
                client.ok(&format!("SET {key} old"));
                let id = client.text("TX.BEGIN");
                steps.iter().for_each(|step| client.ok(&step.replace(" ID ", &format!(" {id} ")).replace("KEY", key)));
                client.integer(&format!("TX.COMMIT {id}"));
                expect(client, &format!("GET {key} => {result}"));
            }
        }
    });
}

#[test]
fn lists_include_an_acknowledged_commit_over_groups() {
    on_each_topology(|client| {
        for number in 0..40 {
            let name = format!("n{number:02}");
            for (write, list) in [("SAGA.BARRIER NAME COMPENSATE", "SAGA.BARRIERS"), ("MQ.SEND NAME m", "MQ.LIST")] {
                expect(client, &format!("MULTI => OK\nSET a 1 => QUEUED\n{} => QUEUED", write.replace("NAME", &name)));
                assert!(!client.cmd("EXEC").is_error());
                assert!(text(&client.cmd(list)).contains(&name), "{list} lacks {name}");
            }
        }
    });
}
