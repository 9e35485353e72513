//! Adapts the engine to the register model of the linearizability checker: runs `corering-proof`
//! calls on keys of the default keyspace.

// Each test binary uses only one way to wait.
#![allow(dead_code)]

use corering_engine::{Client, Condition, Error, Keyspace, Pending, PutIf, Value, WriteOptions};
use corering_proof::{CallResult, Condition as Asked, Op, Ret};

const KS: Keyspace = Keyspace::DEFAULT;

/// A call that was submitted.
pub enum Call {
    Read(Result<Option<Value>, Error>),
    Put(Pending<corering_engine::CommitTs>),
    Delete(Pending<bool>),
    PutIf(Pending<PutIf>),
    Incr(Pending<i64>),
}

pub fn key_of(key: u64) -> Vec<u8> {
    format!("register:{key}").into_bytes()
}

fn encode(value: i64) -> Vec<u8> {
    value.to_string().into_bytes()
}

pub fn submit(client: &Client, key: u64, op: Op, options: WriteOptions) -> Call {
    let key = key_of(key);
    match op {
        Op::Get => Call::Read(client.get(KS, &key)),
        Op::Put(value) => Call::Put(client.put(KS, &key, &encode(value), options)),
        Op::Delete => Call::Delete(client.delete(KS, &key, options)),
        Op::PutIf(condition, value) => {
            let condition = match condition {
                Asked::Absent => Condition::Absent,
                Asked::Present => Condition::Present,
                Asked::Equal(expected) => Condition::Equal(encode(expected)),
            };
            Call::PutIf(client.put_if(KS, &key, &encode(value), condition, options))
        }
        Op::Incr(by) => Call::Incr(client.incr(KS, &key, by, options)),
    }
}

impl Call {
    /// Blocks this thread, which may perform the flush itself.
    pub fn wait(self) -> CallResult<Ret> {
        to_outcome(match self {
            Call::Read(found) => found.map(value_to_ret),
            Call::Put(pending) => pending.wait().map(|_| Ret::Done),
            Call::Delete(pending) => pending.wait().map(Ret::Existed),
            Call::PutIf(pending) => pending.wait().map(put_if_to_ret),
            Call::Incr(pending) => pending.wait().map(Ret::Sum),
        })
    }

    /// Waits as an async task, so others perform the flush.
    pub async fn finish(self) -> CallResult<Ret> {
        to_outcome(match self {
            Call::Read(found) => found.map(value_to_ret),
            Call::Put(pending) => pending.await.map(|_| Ret::Done),
            Call::Delete(pending) => pending.await.map(Ret::Existed),
            Call::PutIf(pending) => pending.await.map(put_if_to_ret),
            Call::Incr(pending) => pending.await.map(Ret::Sum),
        })
    }
}

fn value_to_ret(found: Option<Value>) -> Ret {
    let number = |value: Value| String::from_utf8(value.bytes).ok().and_then(|text| text.parse().ok());
    Ret::Value(found.map(|value| number(value).expect("only integers are written")))
}

fn put_if_to_ret(outcome: PutIf) -> Ret {
    Ret::Applied(matches!(outcome, PutIf::Done(_)))
}

fn to_outcome(result: Result<Ret, Error>) -> CallResult<Ret> {
    match result {
        Ok(ret) => CallResult::Ok(ret),
        Err(error) if error.may_have_committed() || matches!(error, Error::Closed) => CallResult::Indeterminate,
        Err(error) if error.is_retryable() => CallResult::Failed,
        Err(error) => panic!("unexpected error for a valid call: {error}"),
    }
}
