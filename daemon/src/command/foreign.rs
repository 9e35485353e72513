//! Commands and categories of Redis 8.8 and Valkey 9.1 that ACL rules may name, so that their ACL
//! files load here.
//!
//! Guards: a rule that names one of them grants nothing. If the daemon has a command of the same
//! name, the entry here is ignored.

use corering_acl::CatalogEntry;

use super::table;
use crate::command::spec::Categories;

const COMMANDS: &str = "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop \
    arring arscan arseek arset client|capa client|import-source client|maint_notifications clusterscan cluster|cancelslotmigrations \
    cluster|flushslot cluster|getslotmigrations cluster|migrateslots cluster|migration cluster|slot-stats cluster|syncslots commandlog \
    commandlog|get commandlog|help commandlog|len commandlog|reset digest hotkeys hotkeys|get hotkeys|help hotkeys|reset hotkeys|start \
    hotkeys|stop increx msetex script|show trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem \
    vsetattr vsim xackdel xcfgset xdelex xidmprecord xnack";

/// Includes the categories of the modules that Redis 8 ships.
const CATEGORIES: [&str; 9] = ["array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];

/// The commands that the daemon lacks. They are in no category.
pub fn commands() -> impl Iterator<Item = CatalogEntry> {
    let missing = COMMANDS.split(' ').filter(|name| table::find_by_full_name(name.as_bytes()).is_none());
    missing.map(|name| CatalogEntry { name: name.to_owned(), categories: 0, is_always_allowed: false })
}

/// The categories that the daemon lacks. They have no bit, and so no members.
pub fn categories() -> impl Iterator<Item = (&'static str, u32)> {
    let is_missing = |name: &&str| Categories::all().all(|(own, _)| own.trim_start_matches('@') != *name);
    CATEGORIES.into_iter().filter(is_missing).map(|name| (name, 0))
}
