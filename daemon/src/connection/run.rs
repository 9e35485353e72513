//! Key commands that must yield: reads of many keys or entries, and blocking commands.
//!
//! Guards: the thread's other tasks keep running, however much a command reads. A read of many keys
//! sees one snapshot.

use std::time::Duration;

use corering_engine::Tx;
use corering_exec::cell::Answer;
use corering_exec::desk::{Desk, ENTRIES_PER_TURN};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::found::{Found, STREAM};
use corering_exec::poppers::{InLine, Waited, Wish};
use corering_exec::steps::whole;
use corering_exec::stretch::Stretch;
use corering_exec::wait::{Until, Wait};
use corering_exec::walk::{Visit, Walk};
use corering_exec::work::{Entries, Kind, Work};
use corering_exec::{flush, walk};
use corering_resp::Request;
use futures_lite::future;

use super::session::Session;
use super::tracking;

/// Chunk size for writing a long response.
const CHUNK: usize = 1 << 20;
/// Number of entries to read between yields when they are not written to the reply.
const ENTRIES_READ_PER_TURN: u64 = 4 * ENTRIES_PER_TURN;

impl Session {
    /// Continues work that the executor returned unfinished. All earlier commands have been
    /// answered.
    pub async fn go_on(&mut self, mut work: Work<'_>) -> Outcome {
        let keys = work.keys.all().into_owned();
        match work.kind {
            Kind::Stretch(request, entries) => {
                if !entries.are_many && self.desk.reply_short(keys[0], request, &entries)? {
                    return Ok(());
                }
                self.reply_stretch(request, keys[0], *entries).await
            }
            Kind::Over(step) => {
                self.client().in_order().await?;
                let answer = self.desk.ask_over_all(work.guards, step).await?;
                self.answer(answer).await
            }
            Kind::Visit(visit) => self.visit(&keys, visit).await,
            Kind::Walk(walk) => self.walk(walk).await,
            Kind::Wait(wait) => self.wait(&keys, *wait).await,
            Kind::Flush(keyspace) => {
                let (mut asker, server) = (self.desk.asker.clone(), std::rc::Rc::clone(&self.server));
                let tracking = &server.shared.tracking;
                if tracking.is_on() {
                    asker.client = server.client.marked(tracking::FLUSH);
                }
                let flushed = flush::run(&asker, keyspace, || server.executor.yield_now()).await;
                tracking.flushed();
                flushed?;
                self.reply().ok();
                Ok(())
            }
            // No other kind of work yields.
            kind => {
                work.kind = kind;
                self.desk.run(&mut work, None).map(drop)
            }
        }
    }

    /// Writes a response of any length.
    async fn answer(&mut self, answer: Answer) -> Outcome {
        match answer {
            Answer::Failed(error) => Err(error),
            Answer::Raw(bytes) if bytes.len() > CHUNK => {
                for chunk in bytes.chunks(CHUNK) {
                    self.reply().raw(chunk);
                    self.relieve().await?;
                }
                Ok(())
            }
            answer => answer.write(&mut self.reply()),
        }
    }

    async fn reply_stretch(
        &mut self,
        request: Request<'_>,
        key: &[u8],
        Entries { of, find, shape, .. }: Entries,
    ) -> Outcome {
        let (snapshot, keyspace) = (self.client().view()?, self.keyspace());
        let mut left = {
            let looked = self.client().look_at(&snapshot, key, |look| {
                Found::of(look, keyspace, key)?.with(of, |collection| find(collection, request))
            });
            looked??
        };
        // Once the header is sent, a lost page can no longer be reported as an error. So all pages
        // are read first.
        let mut unread = Stretch { places: left.places.clone(), ..left };
        while !unread.is_empty() {
            let (now, rest) = unread.split(ENTRIES_READ_PER_TURN);
            self.client().look_at(&snapshot, key, |look| {
                Found::of(look, keyspace, key)?.with(of, |collection| {
                    Ok(collection.tree(now.tree)?.walk(now.places.clone(), now.direction, |_, _| true).map(drop)?)
                })
            })??;
            self.relieve().await?;
            unread = rest;
        }
        (shape.head)(&mut self.reply(), left.len());
        while !left.is_empty() {
            let (now, rest) = left.split(ENTRIES_PER_TURN);
            let client = self.client().clone();
            let mut reply = self.reply();
            let written = client.look_at(&snapshot, key, |look| {
                Found::of(look, keyspace, key)?.with(of, |collection| shape.write(collection, &now, &mut reply))
            });
            // The header is already sent, so the client would mistake an error for an element.
            if let Err(error) = written.map_err(CommandError::from).and_then(|written| written) {
                tracing::error!(error.message = %String::from_utf8_lossy(error.as_bytes()), "cannot complete a partly sent reply; closing the connection");
                self.abandon();
                return Ok(());
            }
            self.relieve().await?;
            left = rest;
        }
        Ok(())
    }

    async fn visit(&mut self, keys: &[&[u8]], mut visit: Box<dyn Visit>) -> Outcome {
        let (snapshot, keyspace) = (self.client().view()?, self.keyspace());
        let client = self.client().clone();
        visit.begin(keys.len(), &mut self.reply());
        for (i, key) in keys.iter().enumerate() {
            let visited = client.look_at(&snapshot, key, |look| {
                let found = Found::of(look, keyspace, key)?;
                self.count_lookup(key, found.value.is_some());
                visit.visit(&found, &mut self.reply());
                Ok(())
            });
            if let Err(error) = visited.flatten() {
                visit.fail(error.into(), &mut self.reply())?;
            }
            if self.must_relieve() || Desk::is_turn_over(i + 1) {
                self.relieve().await?;
            }
        }
        visit.end(&mut self.reply());
        Ok(())
    }

    async fn walk(&mut self, mut walk: Box<dyn Walk>) -> Outcome {
        if let Some(asked) = walk.asks()
            && let Some(known) = self.known(asked).await?
        {
            return self.answer(known).await;
        }
        self.look_through(&mut *walk).await?;
        self.answer(walk.answer()).await
    }

    /// Feeds `key_scan` all keys of its ranges, from one snapshot.
    pub async fn look_through(&self, walk: &mut dyn Walk) -> Outcome {
        let client = self.client().clone();
        let snapshot = client.view()?;
        let mut range = Some(walk.begin());
        let mut seen = 0_usize;
        while let Some(next) = range {
            let mut scan = client.scan_async(&snapshot, next).await?;
            while let Some((key, value)) = scan.next_stored()? {
                if !walk.pass(key, value) {
                    break;
                }
                seen += 1;
                if seen.is_multiple_of(walk::ENTRIES_PER_TURN) {
                    self.yield_now().await;
                }
            }
            range = walk.next();
        }
        Ok(())
    }

    /// Runs `pop` until it finds something or the wait times out.
    async fn wait(&mut self, all: &[&[u8]], wait: Wait) -> Outcome {
        let Wait { of, others, consumer, until, mut pop, .. } = wait;
        let (keys, others) = all.split_at(all.len() - others);
        // A killed client does not block.
        let client = self.registry().find(self.info().id).filter(|_| until != Until::Now);
        let line = client.map(|client| {
            let mut pop = pop.copy();
            let own = |keys: &[&[u8]]| keys.iter().map(|key| Box::from(*key)).collect();
            let wish = Wish {
                of,
                keyspace: self.keyspace(),
                keys: own(keys),
                others: own(others),
                consumer,
                take: Box::new(move |tx, key| pop.pop(tx, Some(key))),
            };
            self.asker().hub.poppers.wish(client, wish)
        });
        let place = line.as_ref().map(|line| line.place.clone());
        let look = move |tx: &mut Tx<'_>| {
            let found = pop.pop(tx, None);
            let found = found.or_else(|error| whole(Err(error)).map(|(answer, told)| (Some(answer), told)))?;
            if let (None, Some(place)) = (&found.0, &place) {
                place.join(tx);
            }
            Ok(found)
        };
        let mut answer = self.desk.ask_elements(all, look).await?;
        if answer.is_none()
            && let Some(line) = line
        {
            match self.wait_in_line(&line, all, until).await? {
                // The client has disconnected.
                None => return Ok(()),
                Some(Waited::TimedOut) => {}
                Some(Waited::Answer(given)) => answer = Some(given),
            }
            if of == STREAM {
                self.outdate(keys);
            }
        }
        match answer {
            Some(Answer::Failed(error)) => Err(error),
            Some(answer) => answer.write(&mut self.reply()),
            None => {
                self.reply().null_array();
                Ok(())
            }
        }
    }

    /// Waits until the client is served or times out. Returns `None` if it has disconnected.
    async fn wait_in_line(
        &mut self,
        line: &InLine,
        keys: &[&[u8]],
        until: Until,
    ) -> Result<Option<Waited>, CommandError> {
        loop {
            if let Some(end) = line.take_end() {
                return Ok(Some(end));
            }
            if line.take_wake(self.wall_ms()) {
                let place = line.place.clone();
                self.desk.ask_elements(keys, move |tx| Ok(((), place.look(tx)))).await?;
                continue;
            }
            let left_ms = match until {
                Until::At(ms) => Some(ms.saturating_sub(self.monotonic_ms())),
                Until::Now | Until::Ever => None,
            };
            if left_ms == Some(0) && line.give_up() {
                return Ok(Some(Waited::TimedOut));
            }
            let (changed, ends_ms) = line.sleep();
            let ends_ms = ends_ms.map(|at_ms| at_ms.saturating_sub(self.wall_ms()) + 1);
            let nap_ms = left_ms.filter(|ms| *ms > 0).into_iter().chain(ends_ms).min();
            let timer = self.sleeper(nap_ms.map(Duration::from_millis));
            let woken = async {
                let _ = changed.await;
            };
            if self.wait_watching(&mut Box::pin(future::or(woken, timer))).await.is_none() {
                return Ok(None);
            }
        }
    }
}
