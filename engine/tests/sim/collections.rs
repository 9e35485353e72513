//! Collections in the simulation, with a crash at every point. Each collection is intact, and
//! reflects the last acknowledged operation or the one in flight. Compaction drops the pages of
//! deleted collections only, and keeps those that a snapshot still reads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::runtime::{Host, LocalFuture};
use corering_engine::{
    Collection, Direction, Durability, Edit, Engine, Error, Keyspace, Kind, Options, PagesOf, Snapshot, Tx,
    VALUE_LEN_MAX, View, WriteOptions,
};
use corering_simulator::SimConfig;
use corering_simulator::harness::{CrashPlan, RunContext, SEEDS_VARIABLE, Summary, enumerate};

use crate::support::recovers_for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const LIST: Kind = Kind::FIRST_COLLECTION;
const NAMES: u64 = 4;

type List = Vec<Vec<u8>>;
/// Shared, because the model is cloned at every crash point.
type Lists = BTreeMap<u64, Rc<List>>;

/// What clients know, independent of crashes.
#[derive(Clone, Default, Debug)]
struct Model {
    lists: Lists,
    /// The result that the unacknowledged operation would give one list.
    pending: Option<(u64, Rc<List>)>,
    steps: u64,
    opens: u64,
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn name(n: u64) -> Vec<u8> {
    // Includes a name without a hash tag, and names with half of one.
    format!("{}list:{n}", ["", "{}", "{", "}"][(n % 4) as usize]).into_bytes()
}

async fn open(host: &Arc<dyn Host>, shards: u16) -> Result<Engine, String> {
    let options =
        Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() };
    Engine::open_on(Arc::clone(host), options).await.map_err(error_text)
}

fn read(view: &dyn View, n: u64) -> Result<List, Error> {
    let key = name(n);
    let Some(value) = view.value(KS, &key)? else { return Ok(List::new()) };
    let pages = PagesOf::new(view, KS, &key, value.bytes);
    let mut list = List::new();
    Collection::open(value.bytes, &pages)?.tree(0)?.walk(0..u64::MAX, Direction::Forward, |_, element| {
        list.push(element.to_vec());
        true
    })?;
    Ok(list)
}

fn verify(engine: &Engine, model: &Rc<RefCell<Model>>) -> Result<(), String> {
    let client = engine.client();
    let get = |n| client.look(&name(n), |look| read(look, n)).and_then(|list| list).map_err(error_text);
    let pending = model.borrow_mut().pending.take();
    if let Some((n, attempted)) = pending {
        let found = get(n)?;
        if found == *attempted {
            model.borrow_mut().lists.insert(n, attempted);
        }
    }
    for n in 0..NAMES {
        let (found, expected) = (get(n)?, model.borrow().lists.get(&n).cloned().unwrap_or_default());
        if found != *expected {
            return Err(format!("list {n} has {} elements, expected {}", found.len(), expected.len()));
        }
    }
    Ok(())
}

/// One atomic operation on one list: insert at an end or in the middle, remove elements, or empty
/// it.
async fn change(engine: &Engine, model: &Rc<RefCell<Model>>) -> Result<(), String> {
    let (n, step, mut list) = {
        let mut model = model.borrow_mut();
        model.steps += 1;
        let n = model.steps % NAMES;
        (n, model.steps, model.lists.get(&n).map(|list| List::clone(list)).unwrap_or_default())
    };
    let element = |i: u64| vec![(step + i) as u8; 60 + (step as usize * 37 + i as usize) % 90];
    let len = list.len() as u64;
    let (insert_at, removed) = match step / NAMES % 8 {
        0 | 1 | 4 => (Some(len), 0..0),
        2 | 5 => (Some(0), 0..0),
        3 => (Some(len / 2), 0..0),
        6 => (None, len / 4..len - len / 4),
        _ => (None, 0..len),
    };
    let new: List = insert_at.map_or_else(List::new, |_| (0..40).map(element).collect());
    list.drain(removed.start as usize..removed.end as usize);
    let at = insert_at.unwrap_or(0);
    list.splice(at as usize..at as usize, new.iter().cloned());
    let list = Rc::new(list);
    model.borrow_mut().pending = Some((n, Rc::clone(&list)));
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    let changed = engine.client().run(&name(n), options, move |tx| {
        // Edits the list repeatedly, as pipelined commands do. Some edits fail halfway.
        let edit = |tx: &mut Tx<'_>, f: &dyn Fn(&mut Edit<'_>) -> Result<(), Error>| {
            tx.edit::<_, Error>(KS, &name(n), LIST, 1, |edit| f(edit)).map(drop)
        };
        edit(tx, &|edit| edit.remove_range(0, removed.clone()))?;
        for (nth, elements) in new.chunks(16).rev().enumerate() {
            edit(tx, &|edit| elements.iter().rev().try_for_each(|element| edit.insert_at(0, at, element)))?;
            let refused = edit(tx, &|edit| {
                edit.remove_range(0, nth as u64..30)?;
                Err(Error::Closed)
            });
            assert!(matches!(refused, Err(Error::Closed)));
        }
        Ok(())
    });
    changed.await.map_err(error_text)?;
    let mut model = model.borrow_mut();
    model.pending = None;
    model.lists.insert(n, list);
    Ok(())
}

async fn open_and_write(ctx: &RunContext<Model>, shards: u16, steps: u64) -> Result<(), String> {
    let engine = open(&ctx.host, shards).await?;
    let outcome = async {
        verify(&engine, &ctx.model).map_err(|e| format!("after opening: {e}"))?;
        let mut pinned: Option<(Snapshot, Lists)> = None;
        for step in 0..steps {
            change(&engine, &ctx.model).await?;
            if step % 6 == 2 {
                let snapshot = engine.client().snapshot_async().await.map_err(error_text)?;
                pinned = Some((snapshot, ctx.model.borrow().lists.clone()));
            }
            if step % 6 == 5 {
                engine.compact_async().await.map_err(error_text)?;
                let Some((snapshot, lists)) = &pinned else { continue };
                for n in 0..NAMES {
                    let found = engine.client().look_at(snapshot, &name(n), |look| read(look, n));
                    if found.and_then(|found| found).map_err(error_text)? != *lists.get(&n).cloned().unwrap_or_default()
                    {
                        return Err(format!("a snapshot lost its list {n}"));
                    }
                }
            }
        }
        verify(&engine, &ctx.model).map_err(|e| format!("after writing: {e}"))
    };
    let outcome = outcome.await;
    let closed = engine.close_async().await.map_err(error_text);
    outcome.and(closed)?;
    crate::support::check_closed(&ctx.host).await
}

async fn scenario(ctx: RunContext<Model>) -> Result<(), String> {
    open_and_write(&ctx, 1, 40).await?;
    open_and_write(&ctx, 3, 24).await?;
    open_and_write(&ctx, 2, 12).await
}

async fn check(ctx: RunContext<Model>) -> Result<(), String> {
    let open_count = {
        let mut model = ctx.model.borrow_mut();
        model.opens += 1;
        model.opens
    };
    crate::support::check_crash_state(&ctx.host).await?;
    open_and_write(&ctx, 1 + (open_count % 3) as u16, 8).await
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("collections_are_intact_after_every_crash", seed);
    plan.config = SimConfig { step_budget: 600_000, ..plan.config };
    plan.points_max = std::env::var(SEEDS_VARIABLE).is_err().then_some(16);
    plan.recovery_crashes = 1;
    let scenario = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx)) };
    let check = |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn collections_are_intact_after_every_crash() {
    recovers_for_each_seed(0..4, run);
}

#[test]
fn a_deleted_collection_leaves_no_pages() {
    let sim = corering_simulator::Sim::new(1);
    let host = sim.host();
    let outcome = sim.block_on(async move {
        let (engine, model) = (open(&host, 2).await.unwrap(), Rc::default());
        for _ in 0..23 {
            change(&engine, &model).await.unwrap();
        }
        let bytes = || engine.stats().sum(|shard| shard.table_bytes);
        engine.compact_async().await.unwrap();
        let full = bytes();
        assert!(model.borrow().lists.values().all(|list| !list.is_empty()) && full > 10_000);
        for n in 0..NAMES {
            // A plain delete, as from a program that is unaware of collections.
            engine.client().delete(KS, &name(n), WriteOptions::default()).await.unwrap();
        }
        engine.compact_async().await.unwrap();
        assert_eq!(bytes(), 0);
        engine.close_async().await.unwrap();
    });
    outcome.unwrap_or_else(|stop| panic!("{stop}"));
}

#[test]
fn an_edit_that_fails_halfway_has_no_effect() {
    let sim = corering_simulator::Sim::new(1);
    let host = sim.host();
    let outcome = sim.block_on(async move {
        let (engine, model) = (open(&host, 1).await.unwrap(), Rc::default());
        for _ in 0..12 {
            change(&engine, &model).await.unwrap();
        }
        let refused = engine.client().run(&name(1), WriteOptions::default(), |tx| {
            let edited = tx.edit::<_, Error>(KS, &name(1), LIST, 1, |edit| {
                edit.remove_range(0, 0..30)?;
                edit.insert_at(0, 0, &vec![1; VALUE_LEN_MAX + 1])
            });
            // The enclosing operation continues.
            Ok(matches!(edited, Err(Error::ValueTooLarge { .. })))
        });
        assert!(refused.await.unwrap());
        verify(&engine, &model).unwrap();
        engine.close_async().await.unwrap();
    });
    outcome.unwrap_or_else(|stop| panic!("{stop}"));
}
