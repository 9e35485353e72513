//! The list of all commands, by family.

use std::sync::LazyLock;

use corering_types::hash::{field_expiry, hashes};
use corering_types::key::{databases, dump, keys, object, sort};
use corering_types::list::{list_pops, lists};
use corering_types::set::sets;
use corering_types::stream::{group_reads, groups, info as stream_info, streams};
use corering_types::string::{bitmaps, hyperloglog, hyperloglog_debug, lcs, multi_key, strings};
use corering_types::zset::{geo, set_ops, sorted_sets};

use super::admin::{
    acl, cache_limits, client, config as config_command, connection, debug, docs, latency, memory, modules, monitor,
    multi_node, pubsub, read_levels, replication, scripts, sentinel, server, slow_log,
};
use super::functions;
use super::lock::{guard, locks, sessions};
use super::script;
use super::services::{deferred, queues, refills, sagas};
use super::tx::{interactive as tx, multi as transaction, prepared, watches};
use crate::command::migrate;
use crate::command::spec::Command;

/// Returns the commands of all families.
pub fn commands() -> impl Iterator<Item = &'static Command> {
    static FAMILIES: LazyLock<Vec<&'static [Command]>> = LazyLock::new(families);
    FAMILIES.iter().copied().flatten()
}

/// Converts commands that do not use the connection to this server's command type.
fn bind(commands: &[corering_types::spec::Command]) -> &'static [Command] {
    commands.iter().map(|command| command.for_connection()).collect::<Vec<_>>().leak()
}

fn families() -> Vec<&'static [Command]> {
    vec![
        bind(strings::COMMANDS),
        bind(lcs::COMMANDS),
        bind(bitmaps::COMMANDS),
        bind(hyperloglog::COMMANDS),
        bind(hyperloglog_debug::COMMANDS),
        bind(multi_key::COMMANDS),
        bind(hashes::COMMANDS),
        bind(field_expiry::COMMANDS),
        bind(lists::COMMANDS),
        bind(list_pops::COMMANDS),
        bind(sets::COMMANDS),
        bind(sorted_sets::COMMANDS),
        bind(set_ops::COMMANDS),
        bind(geo::COMMANDS),
        bind(streams::COMMANDS),
        bind(groups::COMMANDS),
        bind(group_reads::COMMANDS),
        bind(stream_info::COMMANDS),
        bind(keys::COMMANDS),
        bind(databases::COMMANDS),
        bind(dump::COMMANDS),
        migrate::COMMANDS,
        bind(sort::COMMANDS),
        connection::COMMANDS,
        client::COMMANDS,
        acl::COMMANDS,
        config_command::COMMANDS,
        docs::COMMANDS,
        bind(object::COMMANDS),
        server::COMMANDS,
        replication::COMMANDS,
        read_levels::COMMANDS,
        slow_log::COMMANDS,
        monitor::COMMANDS,
        debug::COMMANDS,
        memory::COMMANDS,
        cache_limits::COMMANDS,
        modules::COMMANDS,
        multi_node::COMMANDS,
        sentinel::COMMANDS,
        latency::COMMANDS,
        sessions::COMMANDS,
        locks::COMMANDS,
        guard::COMMANDS,
        transaction::COMMANDS,
        tx::COMMANDS,
        prepared::COMMANDS,
        deferred::COMMANDS,
        queues::COMMANDS,
        sagas::COMMANDS,
        refills::COMMANDS,
        pubsub::COMMANDS,
        script::COMMANDS,
        scripts::COMMANDS,
        functions::COMMANDS,
        watches::COMMANDS,
        super::calls::COMMANDS,
    ]
}
