//! Commands that run in one group after another, and whose replies are combined.
//!
//! Guards: every slot is visited, also during a split. The next group starts where the slots of the
//! leader that has just answered end.

use std::collections::BTreeMap;

use corering_connect::groups::has_atomic_cache_limits;
use corering_engine::services::COUNT_MAX;
use corering_engine::slots::{SLOTS, slot_of};
use corering_exec::cursors::ScanPosition;
use corering_exec::errors::{CommandError, CommandResult};
use corering_groups::GroupId;
use corering_resp::{OwnedRequest, ReplyReader, Request, Value, parse_i64};
use corering_types::args::parse_cursor;

use super::router::{NO_OWNER, Routing};
use crate::command::lock::locks::LIST_DEFAULT;
use crate::command::migrate::{TARGET_ERROR, listed_keys};
use crate::command::reach::Reach;
use crate::command::script::error_in;
use crate::command::spec::Flags;
use crate::command::table;
use crate::connection::DISCONNECTED;
use crate::connection::forwarding::batch::Batch;
use crate::connection::registry::ClientFlags;

/// Tells a cursor over groups from one that was issued before the cluster grew.
const CURSOR_MARK: u64 = 1 << 52;

/// An encoded reply, and the first slot of the next group.
type Answer = (Vec<u8>, u16);

pub fn split_replies(bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut reader = ReplyReader::new();
    reader.feed(bytes);
    std::iter::from_fn(|| reader.next_raw().ok()?).collect()
}

pub fn decode(reply: &[u8]) -> Value {
    let mut reader = ReplyReader::new();
    reader.feed(reply);
    reader.next_value().ok().flatten().unwrap_or(Value::Null)
}

fn elements(array: &[u8]) -> Vec<Vec<u8>> {
    split_replies(memchr::memchr(b'\n', array).map_or(&[], |at| &array[at + 1..]))
}

/// The name in a listing's element, which is the name itself or has it as its first field.
fn name_in(element: &[u8]) -> Option<Vec<u8>> {
    match &decode(element) {
        Value::Map(fields) => &fields.first()?.1,
        Value::Array(fields) => fields.get(1)?,
        name => name,
    }
    .as_bytes()
    .map(<[u8]>::to_vec)
}

/// Whether the first field of a reply to `FUNCTION STATS`, `running_script`, is set.
fn shows_running_script(stats: &[u8]) -> bool {
    elements(stats).get(1).is_some_and(|running| decode(running) != Value::Null)
}

fn sum(replies: &[Vec<u8>]) -> i64 {
    replies.iter().filter_map(|reply| decode(reply).as_integer()).sum()
}

/// A field of a cache in `CACHE.STATS`.
fn number_in(cache: &[Value], name: &str) -> i64 {
    let field = cache.as_chunks().0.iter().find(|[key, _]| key.as_bytes() == Some(name.as_bytes()));
    field.and_then(|[_, value]| value.as_integer()).unwrap_or(0)
}

/// How much of its limit a cache uses, together with those of `all` that share it.
fn percent_used(cache: &[Value], all: &[Vec<Value>]) -> i64 {
    let shared = all.iter().filter(|it| number_in(it, "shared") == 1).map(|it| number_in(it, "used-bytes"));
    let used = if number_in(cache, "shared") == 1 { shared.sum() } else { number_in(cache, "used-bytes") };
    used.saturating_mul(100) / number_in(cache, "limit-bytes").max(1)
}

/// Replaces an error that would promise that nothing has changed.
fn stopped_midway(done: &str, error: &CommandError) -> CommandError {
    let text = String::from_utf8_lossy(error.as_bytes());
    let cause = text.split_once(' ').map_or(&*text, |(_, cause)| cause);
    CommandError::text(format!("UNKNOWN the command was executed only for {done}: {cause}"))
}

impl Routing<'_> {
    /// Returns false, without a reply, for any other command.
    pub async fn run_in_several_groups(&mut self, request: Request<'_>) -> Result<bool, CommandError> {
        match table::find_for_request(request).map_or("", |entry| entry.full_name.as_str()) {
            "scan" | "lock.scan" => self.scan(request).await?,
            "cache.stats" => self.cache_stats(request).await?,
            "keys" => self.list(request, None).await?,
            "lock.list" => self.list(request, Some(LIST_DEFAULT)).await?,
            "mq.list" | "saga.list" | "saga.barriers" => self.list(request, Some(COUNT_MAX)).await?,
            "dbsize" | "client|unblock" => {
                self.ask_all(request).await.map(|counts| self.session.reply().integer(sum(&counts)))?
            }
            // The root group coordinates it.
            "cache.limit" if has_atomic_cache_limits(&self.root.thread.node.groups) => return Ok(false),
            "flushdb" | "flushall" | "cache.limit" => self.change_all(request).await?,
            "randomkey" => self.random_key(request).await?,
            "watch" => self.watch(request).await?,
            "migrate" => return self.migrate(request).await,
            "wait" | "waitaof" => return self.wait(request).await,
            "key.watch" => self.start_watch(request).await?,
            "key.unwatch" => self.end_watches(request).await?,
            "key.progress" => self.report_progress(request).await?,
            // The root group then runs these too, and replies.
            "client|pause" | "client|unpause" => return self.ask_all(request).await.map(|_| false),
            "client|caching" => {
                self.note_caching(request.arg(2));
                return Ok(false);
            }
            // A script runs at the leader of its keys. If no group has one, the root group replies.
            "script|kill" | "function|kill" => return self.ask_about_script(request, |_| true).await,
            "function|stats" => return self.ask_about_script(request, shows_running_script).await,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns `None` if the request's keys have left the group.
    async fn try_ask(&mut self, group: GroupId, request: Request<'_>) -> Result<Option<Answer>, CommandError> {
        let writes = table::find_for_request(request).is_some_and(|entry| entry.command.flags.has(Flags::WRITE));
        let mut batch = Batch { is_alone: true, writes_end: writes.into(), ..Batch::default() };
        batch.commands.push(request);
        self.forwarder(group).captured = Some(Vec::new());
        self.forward(group, batch).await;
        let (mut answer, forwarder) = (None, self.forwarder(group));
        let end = forwarder.slots_end.unwrap_or(SLOTS);
        for reply in split_replies(&forwarder.captured.take().unwrap_or_default()) {
            if reply.starts_with(b">") {
                self.session.executor.output.buffer().extend(reply);
            } else {
                answer = Some(error_in(&reply).map_or(Ok((reply, end)), Err));
            }
        }
        answer.transpose()
    }

    pub(super) async fn ask(&mut self, group: GroupId, request: Request<'_>) -> Result<Answer, CommandError> {
        let answer = self.try_ask(group, request).await?;
        answer.ok_or(if self.session.is_closing() { DISCONNECTED } else { NO_OWNER })
    }

    /// Cluster clients add up some replies of all nodes. At the slot port, those commands therefore
    /// skip from `slot` to the next group that this node leads.
    async fn next_group(&mut self, mut slot: u16, request: Request<'_>) -> Result<u16, CommandError> {
        let is_added_up =
            ["scan", "keys", "dbsize"].iter().any(|name| request.arg(0).eq_ignore_ascii_case(name.as_bytes()));
        while slot < SLOTS && is_added_up && self.session.info().has(ClientFlags::SLOT_PORT) {
            let (slots, groups) = (self.range_of(slot).await?, &self.root.thread.node.groups);
            match groups.leader_of(GroupId(slot)) {
                Some((leader, _)) if Some(leader) == groups.own_node() => break,
                Some(_) => slot = slots.end(),
                None => self.await_map().await?,
            }
        }
        Ok(slot)
    }

    async fn ask_all(&mut self, request: Request<'_>) -> Result<Vec<Vec<u8>>, CommandError> {
        Ok(self.ask_all_by_group(request).await?.into_values().collect())
    }

    /// An error such as `CLUSTERDOWN` or `TRYAGAIN` promises that nothing has changed, which holds only until the first group has replied.
    async fn change_all(&mut self, request: Request<'_>) -> CommandResult {
        let mut slot = 0;
        while slot < SLOTS {
            slot = match self.ask(GroupId(slot), request).await {
                Ok((_, end)) => end,
                Err(error) if slot > 0 && error != DISCONNECTED && !error.as_bytes().starts_with(b"UNKNOWN ") => {
                    return Err(stopped_midway(&format!("the slots below {slot}"), &error));
                }
                Err(error) => return Err(error),
            };
        }
        self.session.reply().ok();
        Ok(())
    }

    async fn ask_all_by_group(&mut self, request: Request<'_>) -> Result<BTreeMap<GroupId, Vec<u8>>, CommandError> {
        let (mut replies, mut slot) = (BTreeMap::new(), self.next_group(0, request).await?);
        while slot < SLOTS {
            let (reply, end) = self.ask(GroupId(slot), request).await?;
            replies.insert(GroupId(slot), reply);
            slot = self.next_group(end, request).await?;
            self.session.ctx().reply_limits().check(replies.values().map(Vec::len).sum(), "ask for less at a time")?;
        }
        Ok(replies)
    }

    /// Passes on the first group's reply that is wanted, or else a refusal to kill a script. Returns
    /// whether there was either.
    async fn ask_about_script(
        &mut self,
        request: Request<'_>,
        is_wanted: fn(&[u8]) -> bool,
    ) -> Result<bool, CommandError> {
        let groups = Vec::from_iter(self.root.thread.node.groups.slot_map().ranges().iter().copied().map(GroupId::of));
        let mut refusal = None;
        for group in groups {
            match self.ask(group, request).await {
                Ok((reply, _)) if is_wanted(&reply) => {
                    self.session.reply().raw(&reply);
                    return Ok(true);
                }
                Err(error) if [&b"BUSY "[..], b"UNKILLABLE "].iter().any(|code| error.as_bytes().starts_with(code)) => {
                    refusal.get_or_insert(error);
                }
                _ => {}
            }
        }
        refusal.map_or(Ok(false), Err)
    }

    /// With `default_count`, the reply has the first `COUNT` elements by name.
    async fn list(&mut self, request: Request<'_>, default_count: Option<usize>) -> CommandResult {
        let mut all = Vec::from_iter(self.ask_all(request).await?.iter().flat_map(|reply| elements(reply)));
        if let Some(default) = default_count {
            let option = (1..request.len()).step_by(2).rfind(|at| request.arg(*at).eq_ignore_ascii_case(b"count"));
            all.sort_by_cached_key(|element| name_in(element));
            all.truncate(option.and_then(|at| parse_i64(request.arg(at + 1))).map_or(default, |count| count as usize));
        }
        let mut reply = self.session.reply();
        reply.array(all.len());
        all.iter().for_each(|element| reply.raw(element));
        Ok(())
    }

    /// This node's cursor stands for a group and that group's cursor. If it is unknown here, its two
    /// bytes of prefix still name the group, which is then scanned from its start.
    async fn scan(&mut self, request: Request<'_>) -> CommandResult {
        let services = std::sync::Arc::clone(&self.root.thread.follower.shared.services);
        let cursor = parse_cursor(request.arg(1)).ok_or(CommandError::INVALID_CURSOR)?;
        let mut position = match services.cursors.position(cursor.saturating_sub(CURSOR_MARK)) {
            ScanPosition::Start => Vec::new(),
            ScanPosition::After(position) | ScanPosition::From(position) => position,
        };
        if position.len() <= 2 {
            position.resize(2, 0);
            position.push(b'0');
        }
        let slot = u16::from_be_bytes([position[0], position[1]]) % SLOTS;
        let start = self.range_of(slot).await?.start();
        // A scan finishes the group that it has begun, wherever that is led by now.
        let group = GroupId(if cursor == 0 { self.next_group(start, request).await? } else { start });
        if group.0 == SLOTS {
            self.session.reply().raw(b"*2\r\n$1\r\n0\r\n*0\r\n");
            return Ok(());
        }
        let mut args = Vec::from_iter(request.iter().map(<[u8]>::to_vec));
        args[1] = if group.0 == slot { position.split_off(2) } else { b"0".to_vec() };
        let (reply, end) = self.ask(group, OwnedRequest::from_args(&args).request()).await?;
        let [inner, found] = &elements(&reply)[..] else { return Err(CommandError::INVALID_CURSOR) };
        let inner = decode(inner).as_bytes().unwrap_or_default().to_vec();
        let next = match if inner == b"0" { self.next_group(end, request).await? } else { group.0 } {
            SLOTS => 0,
            slot => {
                CURSOR_MARK + services.cursors.after(&[&slot.to_be_bytes()[..], &inner].concat(), || fastrand::u64(..))
            }
        };
        let mut reply = self.session.reply();
        reply.array(2);
        reply.bulk(next.to_string().as_bytes());
        reply.raw(found);
        Ok(())
    }

    /// Adds up the groups' shares of each cache, and names the group that is closest to its limit.
    async fn cache_stats(&mut self, request: Request<'_>) -> CommandResult {
        let (mut caches, mut fullest) = (BTreeMap::<Option<i64>, Vec<Value>>::new(), BTreeMap::new());
        let mut shares = Vec::new();
        for (group, reply) in self.ask_all_by_group(request).await? {
            let words = |share: &Vec<u8>| Vec::from_iter(elements(share).iter().map(|word| decode(word)));
            let own = Vec::from_iter(elements(&reply).iter().map(words));
            for share in &own {
                let percent = percent_used(share, &own);
                let most = fullest.entry(number_in(share, "db")).or_insert((group, percent));
                if percent > most.1 {
                    *most = (group, percent);
                }
            }
            shares.extend(own);
        }
        for share in shares {
            let cache = caches.entry(share.get(1).and_then(Value::as_integer)).or_default();
            for (total, part) in cache.chunks_mut(2).zip(share.chunks(2)) {
                if let ([Value::Bulk(name), Value::Integer(total)], [_, Value::Integer(part)]) = (total, part) {
                    let is_amount = !matches!(&name[..], b"db" | b"shared" | b"measuring");
                    *total = if is_amount { total.saturating_add(*part) } else { *part.max(total) };
                }
            }
            if cache.is_empty() {
                *cache = share;
            }
        }
        let (maxmemory, mut reply) = (self.session.settings().maxmemory.cast_signed(), self.session.reply());
        reply.array(caches.len());
        for cache in caches.into_values() {
            let is_shared = number_in(&cache, "shared") == 1;
            reply.map(cache.len() / 2 + 2);
            for [name, value] in cache.as_chunks().0 {
                let name = name.as_bytes().unwrap_or_default();
                reply.bulk(name);
                match value {
                    // A group omits the databases that it has not used.
                    _ if is_shared && name == b"limit-bytes" => reply.integer(maxmemory),
                    Value::Integer(number) => reply.integer(*number),
                    text => reply.bulk(text.as_bytes().unwrap_or_default()),
                }
            }
            let (group, percent) = fullest[&number_in(&cache, "db")];
            for (name, number) in [("fullest-group", group.0.into()), ("fullest-group-percent", percent)] {
                reply.bulk(name.as_bytes());
                reply.integer(number);
            }
        }
        Ok(())
    }

    async fn random_key(&mut self, request: Request<'_>) -> CommandResult {
        let first = self.range_of(fastrand::u16(..SLOTS)).await?.start();
        let mut slot = first;
        loop {
            let (reply, end) = self.ask(GroupId(slot), request).await?;
            slot = end % SLOTS;
            if decode(&reply) != Value::Null || slot == first {
                self.session.reply().raw(&reply);
                return Ok(());
            }
        }
    }

    /// Sends each group the request with its share of the keys, which start at `first_key`.
    async fn ask_owners(
        &mut self,
        request: Request<'_>,
        first_key: usize,
        mut on_reply: impl FnMut(Result<Answer, CommandError>) -> CommandResult,
    ) -> CommandResult {
        let mut keys = Vec::from_iter(request.skip(first_key).iter());
        while let Some(first) = keys.first() {
            let slots = self.range_of(slot_of(first)).await?;
            let (own, others): (Vec<&[u8]>, _) = keys.iter().partition(|key| slots.contains(slot_of(key)));
            let args = Vec::from_iter(request.iter().take(first_key).chain(own).map(<[u8]>::to_vec));
            match self.try_ask(GroupId::of(slots), OwnedRequest::from_args(&args).request()).await.transpose() {
                Some(reply) => keys = on_reply(reply).map(|()| others)?,
                None => self.await_map().await?,
            }
        }
        Ok(())
    }

    /// Each group adds its keys to the connection's context.
    async fn watch(&mut self, request: Request<'_>) -> CommandResult {
        self.ask_owners(request, 1, |reply| reply.map(drop)).await.map(|()| self.session.reply().ok())
    }

    /// Each group moves its keys. Returns false if they all have one slot.
    async fn migrate(&mut self, request: Request<'_>) -> Result<bool, CommandError> {
        let is_spread = matches!(Reach::of_request(request), Reach::Keys(span) if span.lowest < span.highest);
        let Some(keys) = listed_keys(request).filter(|_| is_spread) else { return Ok(false) };
        let (mut has_moved, mut refusal) = (false, None);
        let on_reply = |reply: Result<Answer, CommandError>| {
            match reply {
                Ok((reply, _)) => has_moved |= reply == b"+OK\r\n",
                // A key that the target refuses does not hold back the others.
                Err(error) if error.as_bytes().starts_with(TARGET_ERROR) => _ = refusal.get_or_insert(error),
                Err(error) => return Err(error),
            }
            Ok(())
        };
        match self.ask_owners(request, keys.start, on_reply).await {
            Err(error)
                if has_moved
                    && [&b"TRYAGAIN "[..], b"CLUSTERDOWN "].iter().any(|it| error.as_bytes().starts_with(it)) =>
            {
                return Err(stopped_midway("some of the keys", &error));
            }
            asked => asked?,
        }
        refusal.map_or(Ok(()), Err)?;
        self.session.reply().simple(if has_moved { "OK" } else { "NOKEY" });
        Ok(true)
    }
}
