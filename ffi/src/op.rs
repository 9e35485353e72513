//! Operations of multi-operation calls and queues: the C form and the result.

use std::ffi::c_void;

pub(crate) use corering_connect::op::{Action, Applied, Op};

use crate::db::Db;
use crate::engine::{CommitTs, Committed, Condition, UpdateResult, Value};
use crate::failure::Failure;
use crate::options;
use crate::raw::{Caller, c_struct};
use crate::reply::{self, Reply};
use crate::session::corering_session;
use crate::status::corering_status::{self, *};
use crate::update_buffered::publish_results;
use crate::value::corering_value;

/// A byte slice in the program's memory.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_bytes {
    pub data: *const c_void,
    pub len: usize,
}

/// What a conditional write requires of the current value.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_condition_kind {
    /// No condition.
    CORERING_IF_ALWAYS = 0,
    /// The key does not exist.
    CORERING_IF_ABSENT = 1,
    /// The key exists.
    CORERING_IF_PRESENT = 2,
    /// The value's bytes are exactly `expected`.
    CORERING_IF_EQUAL = 3,
    /// The value was written by exactly the commit `version`.
    CORERING_IF_VERSION = 4,
}
use corering_condition_kind::*;

/// The condition of a conditional write.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_condition {
    /// A `corering_condition_kind`.
    pub kind: u32,
    /// Zero.
    pub reserved: u32,
    /// For CORERING_IF_EQUAL.
    pub expected: *const c_void,
    pub expected_len: usize,
    /// For CORERING_IF_VERSION.
    pub version: u64,
}

/// What an operation does.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_op_kind {
    /// Read a key.
    CORERING_OP_GET = 1,
    /// Store `value` under a key.
    CORERING_OP_PUT = 2,
    /// Remove a key.
    CORERING_OP_DELETE = 3,
    /// Store `value` under a key if `condition` holds.
    CORERING_OP_PUT_IF = 4,
    /// Add `delta` to the number under a key.
    CORERING_OP_INCR = 5,
    /// Make all previously acknowledged writes durable. Has no key. Only in a queue.
    CORERING_OP_SYNC = 6,
    /// In results only: the batch of `corering_queue_submit_batch`.
    CORERING_OP_BATCH = 7,
    /// In results only: the lock of `corering_queue_acquire`.
    CORERING_OP_ACQUIRE = 8,
    /// In results only: a watch passed to `corering_queue_watch` is ready to be read.
    CORERING_OP_WATCH = 9,
    /// In results only: the transaction of `corering_queue_commit`.
    CORERING_OP_COMMIT = 10,
    /// In results only: the key of `corering_queue_get_for_update`.
    CORERING_OP_GET_FOR_UPDATE = 11,
    /// In results only: the session of `corering_queue_lost` has lost a hold or has ended.
    CORERING_OP_LOST = 12,
    /// In results only: the transaction of `corering_queue_wait_turn` has its turn.
    CORERING_OP_TURN = 13,
    /// Store `value` under a new key: `key` followed by 20 digits, as `corering_put_sequential`.
    CORERING_OP_PUT_SEQUENTIAL = 14,
    /// Set or remove the expiry of a key, as `corering_expire`. NOT_FOUND if there is no such key.
    CORERING_OP_EXPIRE = 15,
    /// Append `value` to the value of a key, as `corering_append`.
    CORERING_OP_APPEND = 16,
    /// Remove a key if `condition` holds, as `corering_delete_if`. REFUSED if it does not.
    CORERING_OP_DELETE_IF = 17,
    /// In results only: the lock of `corering_queue_release`.
    CORERING_OP_RELEASE = 18,
    /// In results only: the session of `corering_queue_session_open`.
    CORERING_OP_SESSION_OPEN = 19,
    /// In results only: a message queue, saga or cache operation. Unless the status is an error,
    /// `value.data` points to an aligned `corering_reply`, which is valid until `value` is freed.
    CORERING_OP_SERVICE = 20,
}
use corering_op_kind::*;

/// One operation of `corering_execute` or `corering_queue_submit`. Zero what its kind does not use.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_op {
    /// A `corering_op_kind`.
    pub kind: u32,
    /// The namespace of the key: 0 to 65279.
    pub keyspace: u32,
    pub key: *const c_void,
    pub key_len: usize,
    /// For PUT, PUT_IF, PUT_SEQUENTIAL and APPEND.
    pub value: *const c_void,
    pub value_len: usize,
    /// For PUT_IF and DELETE_IF.
    pub condition: corering_condition,
    /// For INCR.
    pub delta: i64,
    /// For PUT, PUT_IF, PUT_SEQUENTIAL, EXPIRE, and an INCR or APPEND of a new key: the expiry time
    /// in milliseconds since 1970; 0: never.
    pub expires_at_ms: u64,
    /// The expiry as a time to live, in milliseconds from now; 0: never.
    pub ttl_ms: u64,
    /// Returned unchanged in the result.
    pub user_data: u64,
    /// Zero.
    pub reserved: [u64; 3],
}

/// The outcome of one operation.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_result {
    /// The operation's `user_data`.
    pub user_data: u64,
    /// The operation's status. If it is negative, `value` holds the error message.
    pub status: corering_status,
    /// The operation's `corering_op_kind`.
    pub kind: u32,
    /// PUT, PUT_IF, PUT_SEQUENTIAL, BATCH and COMMIT: the commit version. GET and GET_FOR_UPDATE:
    /// the version of the value. A refused PUT_IF or DELETE_IF: the version of the current value, 0
    /// if there is none. ACQUIRE: the fencing token. RELEASE: 1 if the lease had already expired.
    /// SESSION_OPEN: the session's id.
    pub version: u64,
    /// INCR: the new number. APPEND: the new length. PUT_SEQUENTIAL: the number in the key. DELETE
    /// and DELETE_IF: 1 if the key existed. ACQUIRE and RELEASE: the session's hold count. An
    /// error: the number that `corering_error_errno` would return.
    pub integer: i64,
    /// GET, GET_FOR_UPDATE: the value. PUT_SEQUENTIAL: the new key. BATCH and COMMIT with blind
    /// updates: their results, as in `corering_batch_commit_results`. SESSION_OPEN: the bytes of a
    /// `corering_session`. An error: its message, in UTF-8. Free it with `corering_value_free`.
    pub value: corering_value,
    /// Zero.
    pub reserved: [u64; 2],
}

c_struct!(plain corering_bytes, corering_condition, corering_op);
c_struct!(zeroable corering_result);

impl corering_condition {
    pub(crate) fn to_engine(self, caller: &Caller) -> Result<Condition, Failure> {
        const ALWAYS: u32 = CORERING_IF_ALWAYS as u32;
        const ABSENT: u32 = CORERING_IF_ABSENT as u32;
        const PRESENT: u32 = CORERING_IF_PRESENT as u32;
        const EQUAL: u32 = CORERING_IF_EQUAL as u32;
        const VERSION: u32 = CORERING_IF_VERSION as u32;
        options::check_zero("the condition's reserved field", self.reserved)?;
        match self.kind {
            ALWAYS => Ok(Condition::Always),
            ABSENT => Ok(Condition::Absent),
            PRESENT => Ok(Condition::Present),
            EQUAL => Ok(Condition::Equal(caller.value(self.expected, self.expected_len)?.to_vec())),
            VERSION => Ok(Condition::Version(CommitTs(self.version))),
            kind => Err(Failure::argument(format!(
                "the condition's kind is {kind}, which is not a valid corering_condition_kind"
            ))),
        }
    }
}

/// The outcome of an operation.
pub(crate) enum Outcome {
    Value(Option<Value>),

    Written {
        version: u64,
    },
    Refused {
        version: u64,
    },
    Existed(bool),
    Number(i64),
    Granted {
        token: u64,
        count: u32,
    },
    /// A sequential key.
    Created {
        key: Vec<u8>,
        version: u64,
    },
    /// A commit, and the results of its blind updates.
    Committed {
        version: u64,
        results: Vec<UpdateResult>,
    },
    Released {
        count: u32,
        expired: bool,
    },
    Session(corering_session),
    Reply(Box<Reply>),
    NotFound,
    Done,
    Failed(Failure),
    /// Evaluated on the program's thread that reaps the result.
    Deferred(Box<dyn FnOnce() -> Outcome + Send>),
}

impl corering_op {
    pub(crate) fn parse(&self, caller: &Caller, db: &Db) -> Result<Op, Failure> {
        const GET: u32 = CORERING_OP_GET as u32;
        const PUT: u32 = CORERING_OP_PUT as u32;
        const DELETE: u32 = CORERING_OP_DELETE as u32;
        const PUT_IF: u32 = CORERING_OP_PUT_IF as u32;
        const INCR: u32 = CORERING_OP_INCR as u32;
        const APPEND: u32 = CORERING_OP_APPEND as u32;
        const DELETE_IF: u32 = CORERING_OP_DELETE_IF as u32;
        const PUT_SEQUENTIAL: u32 = CORERING_OP_PUT_SEQUENTIAL as u32;
        const EXPIRE: u32 = CORERING_OP_EXPIRE as u32;
        const SYNC: u32 = CORERING_OP_SYNC as u32;
        options::check_zero("the operation's reserved field", self.reserved.iter().fold(0, |all, part| all | part))?;
        let value = || Ok::<_, Failure>(caller.value(self.value, self.value_len)?.to_vec());
        let expiry = || options::expiry(self.expires_at_ms, self.ttl_ms, db);
        let action = match self.kind {
            GET => Action::Get,
            PUT => Action::Put { value: value()?, expiry: expiry()? },
            DELETE => Action::Delete,
            PUT_IF => {
                let condition = self.condition.to_engine(caller)?;
                Action::PutIf { value: value()?, expiry: expiry()?, condition }
            }
            INCR => Action::Incr { by: self.delta, expiry: expiry()? },
            APPEND => Action::Append { value: value()?, expiry: expiry()? },
            DELETE_IF => Action::DeleteIf { condition: self.condition.to_engine(caller)? },
            PUT_SEQUENTIAL => Action::PutSequential { value: value()?, expiry: expiry()? },
            EXPIRE => Action::Expire { expiry: expiry()? },
            SYNC => Action::Sync,
            kind => {
                return Err(Failure::argument(format!(
                    "the operation's kind is {kind}, which is not a corering_op_kind that can be submitted"
                )));
            }
        };
        let key = caller.key(self.key, self.key_len)?.to_vec();
        Ok(Op { keyspace: options::live_keyspace(self.keyspace, db)?, key, action })
    }
}

impl From<Applied> for Outcome {
    #[inline]
    fn from(applied: Applied) -> Outcome {
        match applied {
            Applied::Value(value) => Outcome::Value(value),
            Applied::Written { version } => Outcome::Written { version },
            Applied::Refused { version } => Outcome::Refused { version },
            Applied::Existed(existed) => Outcome::Existed(existed),
            Applied::Number(number) => Outcome::Number(number),
            Applied::Created { key, version } => Outcome::Created { key, version },
            Applied::NotFound => Outcome::NotFound,
            Applied::Put | Applied::Done => Outcome::Done,
        }
    }
}

impl From<Committed> for Outcome {
    fn from(Committed { version, results }: Committed) -> Outcome {
        Outcome::Committed { version: version.0, results }
    }
}

impl Outcome {
    /// Converts to the C result. If no handle is left for a value, the result is that error. If
    /// none is left for an error's message or for what a successful write returns, that is omitted.
    pub(crate) fn into_c(self, user_data: u64, kind: u32) -> corering_result {
        let mut result = corering_result {
            user_data,
            status: CORERING_OK,
            kind,
            version: 0,
            integer: 0,
            value: corering_value::NONE,
            reserved: [0; 2],
        };
        match self {
            Outcome::Value(Some(value)) => {
                result.version = value.version.0;
                match corering_value::publish(value) {
                    Ok(value) => result.value = value,
                    Err(failure) => result.status = failure.status(),
                }
            }
            Outcome::Value(None) | Outcome::NotFound => result.status = CORERING_NOT_FOUND,
            Outcome::Written { version } => result.version = version,
            Outcome::Refused { version } => {
                result.status = CORERING_REFUSED;
                result.version = version;
            }
            Outcome::Existed(existed) => result.integer = existed.into(),
            Outcome::Number(number) => result.integer = number,
            Outcome::Granted { token, count } => {
                result.version = token;
                result.integer = count.into();
            }
            Outcome::Created { key, version } => {
                result.version = version;
                result.integer = UpdateResult::Key(key.clone()).to_integer();
                result.value = corering_value::publish_bytes(key, version, 0).unwrap_or(corering_value::NONE);
            }
            Outcome::Committed { version, results } => {
                result.version = version;
                result.value = publish_results(&results, version);
            }
            Outcome::Released { count, expired } => {
                result.version = expired.into();
                result.integer = count.into();
            }
            Outcome::Session(session) => {
                let bytes = [session.id, session.secret[0], session.secret[1]].map(u64::to_ne_bytes).concat();
                match corering_value::publish_bytes(bytes, 0, 0) {
                    Ok(value) => (result.version, result.value) = (session.id, value),
                    Err(failure) => result.status = failure.status(),
                }
            }
            Outcome::Reply(reply) => match (reply::status(&reply), reply::publish_as_value(*reply)) {
                (status, Ok(value)) => (result.status, result.value) = (status, value),
                (_, Err(failure)) => result.status = failure.status(),
            },
            Outcome::Done => {}
            Outcome::Deferred(evaluate) => return evaluate().into_c(user_data, kind),
            Outcome::Failed(failure) => {
                result.status = failure.status();
                result.integer = failure.errno().into();
                let text = failure.to_string().into_bytes();
                result.value = corering_value::publish_bytes(text, 0, 0).unwrap_or(corering_value::NONE);
            }
        }
        result
    }
}
