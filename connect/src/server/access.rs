//! What each call needs: the permissions of the Redis command that does the same, a keyspace that
//! programs may use, and space in a cache.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use super::HostKind;
use super::session::Session;
use crate::engine::{
    self, Client, Condition, Guard, Keyspace, Kind, Previous, ScanRange, SessionKey, Update, Value, WatchKeys,
    WatchUpdate, What,
};
use crate::groups::is_string;
use crate::op::{Action, Applied, Op};
use crate::protocol::*;
use crate::routing::common_prefix;
use crate::service::{CacheOp, QueueOp, SagaOp, ServiceOp};
use crate::{Error, Result};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// The call concerns no key.
    Keyless,
    /// Either right to the key will do, as for `TYPE`.
    Any,
    Reads,
    Writes,
    Both,
    /// The right to write any one key will do.
    WritesSome,
}
use Access::*;

/// A permission that a call needs.
#[derive(Clone, Copy, Debug)]
pub struct Need<'a> {
    /// The name of a command of the daemon.
    pub command: &'static str,
    pub access: Access,
    /// For `select`, its argument.
    pub key: &'a [u8],
    /// The call concerns all keys that begin with `key`.
    pub is_prefix: bool,
}

fn conditional(condition: &Condition) -> Access {
    if matches!(condition, Condition::Equal(_)) { Both } else { Writes }
}

/// Refuses a value that would first evict all other keys of its cache, and then its own.
pub(crate) fn check_fits(client: &Client, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
    if client.cache_limit(keyspace).is_some_and(|limit| (key.len() + value.len()) as u64 > limit.bytes) {
        client.refuse_cache_write(keyspace)?;
    }
    Ok(())
}

impl Session {
    fn may(&self, command: &'static str) -> Result<()> {
        self.may_use(command, Keyless, &[])
    }

    fn may_use(&self, command: &'static str, access: Access, key: &[u8]) -> Result<()> {
        self.host.authorize(Need { command, access, key, is_prefix: false })
    }

    fn may_use_prefix(&self, command: &'static str, access: Access, key: &[u8]) -> Result<()> {
        self.host.authorize(Need { command, access, key, is_prefix: true })
    }

    fn admit_keyspace(&self, keyspace: Keyspace, source: Source) -> Result<()> {
        if keyspace == Keyspace::DEFAULT {
            return Ok(());
        }
        let is_daemon = self.host.kind() != HostKind::SharedDirectory;
        if keyspace >= Keyspace::FIRST_INTERNAL || is_daemon && Keyspace::OF_DAEMON.contains(&keyspace) {
            return Err(Error::invalid(format!("keyspace {} is reserved for the server", keyspace.0)));
        }
        if matches!(source, Source::Latest | Source::Transaction { .. }) {
            self.client.check_keyspace(keyspace)?;
        }
        if self.host.kind() != HostKind::Follower {
            self.confirm_keyspace(&self.client, keyspace)?;
        }
        self.may_use("select", Keyless, keyspace.0.to_string().as_bytes())
    }

    /// A collection is returned in its stored form, which only `DUMP` gives to a Redis client.
    fn may_show(&self, key: &[u8], kind: Kind) -> Result<()> {
        if is_string(kind) { Ok(()) } else { self.may_use("dump", Reads, key) }
    }

    /// Checks the result of a get.
    pub fn admit_value(&self, key: &[u8], found: Option<Value>) -> Result<Option<Value>> {
        found.as_ref().map_or(Ok(()), |value| self.may_show(key, value.kind)).map(|()| found)
    }

    pub fn admit_values(&self, keys: &[&[u8]], found: Vec<Option<Value>>) -> Result<Vec<Option<Value>>> {
        keys.iter().zip(found).map(|(key, value)| self.admit_value(key, value)).collect()
    }

    /// `read` is the operation's key if it is a get.
    pub fn admit_applied(&self, read: Option<Vec<u8>>, applied: Applied) -> Result<Applied> {
        match (read, applied) {
            (Some(key), Applied::Value(found)) => self.admit_value(&key, found).map(Applied::Value),
            (_, applied) => Ok(applied),
        }
    }

    /// Empties the values of a scan that the user may not read. Their keys are not secret.
    pub fn redact_entries(&self, entries: &mut [engine::Entry]) {
        let denied = entries
            .iter_mut()
            .filter(|it| !it.value.bytes.is_empty() && self.may_show(&it.key, it.value.kind).is_err());
        denied.for_each(|entry| entry.value.bytes.clear());
    }

    /// Like [`Session::redact_entries`], for a watch.
    pub fn redact_update(&self, update: &mut WatchUpdate) {
        for (change, previous) in update.event.changes.iter().zip(&mut update.previous) {
            if let Previous::Value(value) = previous
                && self.may_show(&change.key, value.kind).is_err()
            {
                Arc::make_mut(value).bytes.clear();
            }
        }
        for change in &mut update.event.changes {
            if let What::Put { kind, .. } = change.what
                && self.may_show(&change.key, kind).is_err()
                && let What::Put { value, .. } = &mut Arc::make_mut(change).what
            {
                value.clear();
            }
        }
    }

    /// Fails if the number no longer has the name under which the client opened it.
    pub fn confirm_keyspace(&self, client: &Client, keyspace: Keyspace) -> Result<Keyspace> {
        if let Entry::Occupied(name) = self.unconfirmed_keyspaces.borrow_mut().entry(keyspace) {
            if client.find_keyspace(name.get())? != Some(keyspace) {
                let name = name.get().escape_ascii();
                return Err(Error::invalid(format!(
                    "the database was restored or replaced since this handle opened the keyspace \"{name}\"; connect again"
                )));
            }
            name.remove();
        }
        Ok(keyspace)
    }

    /// The daemon's engine leaves it to its callers to count reads and to refuse writes to a full cache.
    fn manages_cache(&self, keyspace: Keyspace) -> bool {
        self.client.may_have_cache_limit(keyspace) && self.host.kind() == HostKind::Server
    }

    fn admit_key(&self, command: &'static str, access: Access, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        self.admit_keyspace(keyspace, Source::Latest)?;
        self.host.authorize(Need { command, access, key, is_prefix: command == "key.seq" })?;
        if self.manages_cache(keyspace) {
            match command {
                "set" | "incrby" | "append" | "key.seq" | "cache.fill" => self.client.check_cache_space(keyspace)?,
                "get" | "cache.get" => self.client.touch(keyspace, key),
                _ => {}
            }
        }
        Ok(())
    }

    /// `DEL` alone reveals nothing of a value. Returns the access that a delete with this condition needs.
    fn admit_comparison(&self, condition: &Condition, key: &[u8]) -> Result<Access> {
        if matches!(condition, Condition::Equal(_)) {
            self.may_use("get", Reads, key).or_else(|_| self.may_use("delex", Both, key))?;
        }
        Ok(conditional(condition))
    }

    /// Another group's key is checked there, against that group's share of the limit.
    fn admit_size(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        if self.manages_cache(keyspace) && (self.slots.get().is_none() || self.owns_key(key)) {
            check_fits(&self.client, keyspace, key, value)
        } else {
            Ok(())
        }
    }

    fn admit_read(
        &self,
        command: &'static str,
        access: Access,
        source: Source,
        keyspace: Keyspace,
        key: &[u8],
    ) -> Result<()> {
        match source {
            Source::Latest => self.admit_key(command, access, keyspace, key),
            _ => self.admit_keyspace(keyspace, source).and_then(|()| self.may_use(command, access, key)),
        }
    }

    fn admit_range(&self, source: Source, range: &ScanRange) -> Result<()> {
        self.admit_keyspace(range.keyspace, source)?;
        self.may("scan")?;
        self.may_use_prefix("get", Reads, common_prefix(range))
    }

    fn admit_options(&self, guards: &[Guard], session: Option<SessionKey>) -> Result<()> {
        session.map_or(Ok(()), |_| self.may("key.put"))?;
        guards.iter().try_for_each(|guard| self.may_use("guard", Reads, &guard.name))
    }

    fn admit_op(&self, Op { keyspace, key, action }: &Op) -> Result<()> {
        let (command, access) = match action {
            Action::Get | Action::Sync => ("get", Reads),
            Action::Put { .. } => ("set", Writes),
            Action::PutIf { condition, .. } => ("set", conditional(condition)),
            Action::Delete => ("del", Writes),
            Action::DeleteIf { condition } => ("del", self.admit_comparison(condition, key)?),
            Action::Incr { .. } => ("incrby", Both),
            Action::Append { .. } => ("append", Writes),
            Action::PutSequential { .. } => ("key.seq", Writes),
            Action::Expire { .. } => ("pexpireat", Writes),
        };
        self.admit_key(command, access, *keyspace, key)?;
        match action {
            Action::Put { value, .. }
            | Action::PutIf { value, .. }
            | Action::Append { value, .. }
            | Action::PutSequential { value, .. } => self.admit_size(*keyspace, key, value),
            _ => Ok(()),
        }
    }

    /// No limit refuses a bulk load: eviction follows it.
    pub fn admit_loaded(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        self.admit_keyspace(keyspace, Source::Latest)?;
        self.may_use("set", Writes, key)
    }

    pub fn admit_write(&self, write: &Write<'_>) -> Result<()> {
        if let Write::Put { session, .. } | Write::Update { session, .. } = write {
            self.admit_options(&[], *session)?;
        }
        match write {
            Write::Put { keyspace, key, .. } => self.admit_key("set", Writes, *keyspace, key),
            Write::Delete { keyspace, key } => self.admit_key("del", Writes, *keyspace, key),
            Write::Update { keyspace, key, update, .. } => {
                let (command, access) = match update {
                    Update::Incr { .. } => ("incrby", Both),
                    Update::Append { .. } => ("append", Writes),
                    Update::DeleteIf(condition) => ("del", self.admit_comparison(condition, key)?),
                    Update::PutSequential { .. } => ("key.seq", Writes),
                    Update::Expire(_) => ("pexpireat", Writes),
                    _ => return Err(Error::malformed()),
                };
                self.admit_key(command, access, *keyspace, key)
            }
            Write::DeleteRange { range } => {
                self.admit_keyspace(range.keyspace, Source::Latest)?;
                let prefix = common_prefix(range);
                self.may_use_prefix(if prefix.is_empty() { "flushdb" } else { "del" }, Writes, prefix)
            }
            Write::Service { op } => self.admit_service(op),
        }?;
        write.stored_value().map_or(Ok(()), |(keyspace, key, value)| self.admit_size(keyspace, key, value))
    }

    fn admit_service(&self, op: &ServiceOp<'_>) -> Result<()> {
        let (command, access) = match op {
            ServiceOp::Queue { op, .. } => match op {
                QueueOp::Send { .. } => ("mq.send", Writes),
                QueueOp::Receive { .. } => ("mq.receive", Both),
                QueueOp::Ack { .. } => ("mq.ack", Writes),
                QueueOp::Reject { .. } | QueueOp::Release { .. } => ("mq.reject", Writes),
                QueueOp::Extend { .. } => ("mq.extend", Writes),
                QueueOp::Prepare { .. } => ("mq.prepare", Writes),
                QueueOp::Commit { .. } => ("mq.commit", Writes),
                QueueOp::Rollback { .. } => ("mq.rollback", Writes),
                QueueOp::Check { .. } => ("mq.check", Both),
                QueueOp::DeadLetters { .. } => ("mq.dead", Reads),
                QueueOp::Redrive { .. } => ("mq.redrive", Writes),
                QueueOp::Discard { .. } => ("mq.discard", Writes),
                QueueOp::Configure { .. } => ("mq.config", Writes),
                QueueOp::Stats => ("mq.info", Reads),
                QueueOp::Purge => ("mq.purge", Writes),
                QueueOp::Delete => ("mq.delete", Writes),
                QueueOp::List { .. } => ("mq.list", Keyless),
            },
            ServiceOp::Saga { op, .. } => match op {
                SagaOp::Start { .. } => ("saga.start", Writes),
                SagaOp::Claim { .. } => ("saga.claim", Both),
                SagaOp::Complete { .. } => ("saga.complete", Writes),
                SagaOp::Fail { .. } | SagaOp::Release { .. } => ("saga.fail", Writes),
                SagaOp::Extend { .. } => ("saga.extend", Writes),
                SagaOp::Abort { .. } => ("saga.abort", Writes),
                SagaOp::Resume { .. } => ("saga.resume", Writes),
                SagaOp::Outcome { .. } => ("saga.status", Reads),
                SagaOp::Runs { .. } => ("saga.runs", Reads),
                SagaOp::Stats => ("saga.info", Reads),
                SagaOp::Delete { .. } => ("saga.delete", Writes),
                SagaOp::List { .. } => ("saga.list", Keyless),
                SagaOp::Barriers { .. } => ("saga.barriers", Keyless),
                SagaOp::ForgetBarrier => ("saga.forget", Writes),
            },
            ServiceOp::Cache { op, .. } => match op {
                CacheOp::Lookup { .. } => ("cache.get", Both),
                CacheOp::Fill { .. } => ("cache.fill", Writes),
                CacheOp::Abandon { .. } => ("cache.abandon", Writes),
                CacheOp::Invalidate { .. } => ("cache.invalidate", Writes),
                CacheOp::Access => ("object|freq", Any),
                CacheOp::Revoke => ("flushdb", Keyless),
                CacheOp::SetLimit { .. } => ("cache.limit", Keyless),
                CacheOp::Stats => ("cache.stats", Keyless),
            },
        };
        match op {
            ServiceOp::Queue { name, .. } | ServiceOp::Saga { name, .. } => self.may_use(command, access, name),
            ServiceOp::Cache { keyspace, key, op } => {
                self.admit_key(command, access, *keyspace, key)?;
                if let CacheOp::Fill { value, .. } = op { self.admit_size(*keyspace, key, value) } else { Ok(()) }
            }
        }
    }

    /// Checks a call, except for the writes of a batch or load, which are checked as they are decoded.
    pub fn admit(&self, request: &Request<'_>) -> Result<()> {
        match request {
            Request::Get { source, keyspace, key } => self.admit_read("get", Reads, *source, *keyspace, key),
            Request::MultiGet { source, keyspace, keys } => {
                keys.iter().try_for_each(|key| self.admit_read("get", Reads, *source, *keyspace, key))
            }
            Request::KindOf { source, keyspace, key } => self.admit_read("type", Any, *source, *keyspace, key),
            Request::OwnerOf { keyspace, key } => self.admit_key("key.session", Any, *keyspace, key),
            Request::Cursor { source, options } | Request::Count { source, options, .. } => {
                self.admit_range(*source, &options.range)
            }
            Request::Estimate { source, range } => self.admit_range(*source, range),
            // An open watch goes on after its keyspace was dropped.
            Request::Watch { object, .. } if self.object::<crate::engine::Watch>(*object).is_ok() => Ok(()),
            Request::Watch { spec, .. } => {
                self.admit_keyspace(spec.keyspace, Source::Latest)?;
                match spec.keys.keys() {
                    WatchKeys::One(key) => self.may_use("key.watch", Reads, key),
                    WatchKeys::Prefix(prefix) => self.may_use_prefix("key.watch", Reads, prefix),
                }
            }
            Request::Op { op, guards, options } => {
                self.admit_options(guards, options.session).and_then(|()| self.admit_op(op))
            }
            Request::Batch { guards, options, .. } => self.admit_options(guards, options.session),
            Request::Service { op, .. } => self.admit_service(op),
            Request::Sync => self.may("waitaof"),
            Request::Snapshot { .. } | Request::Begin { .. } => self.may("tx.begin"),
            Request::Fate { .. } => self.may("tx.fate"),
            Request::Prepared => self.may("tx.prepared"),
            Request::CommitPrepared { .. } => self.may_use_prefix("tx.commitprepared", Writes, &[]),
            Request::RollbackPrepared { .. } => self.may_use_prefix("tx.rollbackprepared", Writes, &[]),
            Request::Tx { op, .. } => match op {
                TxOp::Write { write } => self.admit_write(write),
                TxOp::GetForUpdate { keyspace, key } => self.admit_key("tx.getforupdate", Both, *keyspace, key),
                TxOp::MayPut { keyspace, key, condition } => {
                    self.admit_key("set", conditional(condition), *keyspace, key)
                }
                TxOp::Guard { guard } => self.may_use("tx.guard", Reads, &guard.name),
                TxOp::Barrier { id, .. } => self.may_use("saga.barrier", Both, id),
                TxOp::Commit => self.may("tx.commit"),
                TxOp::Prepare { .. } => self.may_use_prefix("tx.prepare", Writes, &[]),
                TxOp::Savepoint
                | TxOp::RollbackTo { .. }
                | TxOp::Release { .. }
                | TxOp::Usage
                | TxOp::WaitTurn
                | TxOp::Rollback => Ok(()),
            },
            Request::Lock { name, op } => match op {
                LockOp::Acquire { .. } => self.may_use("lock.acquire", Writes, name),
                LockOp::Release { .. } => self.may_use("lock.release", Writes, name),
                LockOp::Downgrade { .. } => self.may_use("lock.downgrade", Writes, name),
                LockOp::Renew { .. } => self.may_use("lock.renew", Writes, name),
                LockOp::Info { .. } => self.may_use("lock.info", Reads, name),
            },
            Request::Locks { .. } => self.may("lock.scan"),
            Request::Session { op } => self.may(match op {
                SessionOp::Open { .. } | SessionOp::Persist { .. } => "session.open",
                SessionOp::KeepAlive { .. } | SessionOp::TakeLoss { .. } | SessionOp::AwaitLoss { .. } => {
                    "session.keepalive"
                }
                SessionOp::End { .. } => "session.close",
                SessionOp::Kill { .. } => "session.kill",
                SessionOp::List => "session.list",
            }),
            Request::Load { .. } => self.may("set"),
            Request::Keyspace { name, op } => {
                self.may("select")?;
                let found = self.client.find_keyspace(name)?;
                found.map_or(Ok(()), |keyspace| self.admit_keyspace(keyspace, Source::Latest))?;
                match op {
                    KeyspaceOp::Drop => self.may_use_prefix("flushdb", Writes, &[]),
                    KeyspaceOp::Open | KeyspaceOp::Create if found.is_none() => self.may_use("set", WritesSome, name),
                    KeyspaceOp::Open | KeyspaceOp::Create | KeyspaceOp::Find => Ok(()),
                }
            }
            Request::Keyspaces => self.may("select"),
            Request::Stats { .. } => self.may("info"),
            Request::Directory { .. } if self.host.kind() != HostKind::SharedDirectory => {
                let what = "this call needs the database's directory, and is not available through a server".into();
                Err(crate::engine::Error::Unsupported { what }.into())
            }
            // Objects were checked when they were created; a change of permissions ends the connection.
            Request::Directory { op: DirectoryOp::Cursor { options, .. } } => {
                self.admit(&Request::Cursor { source: Source::Latest, options: options.clone() })
            }
            Request::Directory { .. }
            | Request::Ping
            | Request::Cancel { .. }
            | Request::Free { .. }
            | Request::Close
            | Request::Page { .. }
            | Request::Pause { .. }
            | Request::LoadPut { .. }
            | Request::LoadPrepare { .. }
            | Request::LoadProgress { .. }
            | Request::LoadCommit { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::*;

    #[test]
    fn a_range_needs_the_permission_for_a_prefix_of_all_its_keys() {
        let range = ScanRange::prefix(Keyspace::DEFAULT, b"app:");
        assert_eq!(common_prefix(&range), b"app:");
        let up_to = |upper| ScanRange { upper, ..range.clone() };
        assert_eq!(common_prefix(&up_to(Bound::Included(b"app;".to_vec()))), b"app");
        assert_eq!(common_prefix(&up_to(Bound::Excluded(b"app;x".to_vec()))), b"app");
        assert_eq!(common_prefix(&up_to(Bound::Unbounded)), b"");
    }
}
