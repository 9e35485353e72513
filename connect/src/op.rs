//! Operations on one key, as data.

use crate::engine::{
    CommitTs, Condition, Error, Expiry, KeyRead, Keyspace, Kind, Refused, SessionId, Tx, Value, ValueRef, wire_enums,
    wire_structs,
};

/// An operation that owns its bytes, so that it can be sent to its shard.
pub struct Op {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub action: Action,
}

pub enum Action {
    Get,
    Put { value: Vec<u8>, expiry: Expiry },
    Delete,
    PutIf { value: Vec<u8>, expiry: Expiry, condition: Condition },
    Incr { by: i64, expiry: Expiry },
    Append { value: Vec<u8>, expiry: Expiry },
    DeleteIf { condition: Condition },
    PutSequential { value: Vec<u8>, expiry: Expiry },
    Expire { expiry: Expiry },
    Sync,
}

/// The result of an [`Op`].
#[derive(PartialEq, Eq, Debug)]
pub enum Applied {
    Value(Option<Value>),
    /// Written, but the commit version is not known yet.
    Put,
    Written {
        version: u64,
    },
    /// The condition does not hold for the value of this version; zero if there is none.
    Refused {
        version: u64,
    },
    Existed(bool),
    Number(i64),
    /// A sequential key. Its version is zero until the commit.
    Created {
        key: Vec<u8>,
        version: u64,
    },
    NotFound,
    Done,
}

wire_structs!(Op { keyspace, key, action });

wire_enums! {
    Action {
        0 => Get, 1 => Put { value, expiry }, 2 => Delete, 3 => PutIf { value, expiry, condition },
        4 => Incr { by, expiry }, 5 => Append { value, expiry }, 6 => DeleteIf { condition },
        7 => PutSequential { value, expiry }, 8 => Expire { expiry }, 9 => Sync,
    }
    Applied {
        0 => Value(value), 1 => Put, 2 => Written { version }, 3 => Refused { version }, 4 => Existed(existed),
        5 => Number(number), 6 => Created { key, version }, 7 => NotFound, 8 => Done,
    }
}

impl Op {
    pub fn is_read(&self) -> bool {
        matches!(self.action, Action::Get)
    }

    /// What the operation reads while its shard is locked.
    #[inline]
    pub fn key_read(&self) -> Option<KeyRead<'_>> {
        match self.action {
            Action::Put { .. } | Action::PutSequential { .. } | Action::Sync => None,
            Action::Delete => Some(KeyRead::without_value(self.keyspace, &self.key)),
            _ => Some(KeyRead::with_value(self.keyspace, &self.key)),
        }
    }

    /// The bytes that the operation adds to a log record.
    pub fn bytes(&self) -> usize {
        let value = match &self.action {
            Action::Put { value, .. } | Action::PutIf { value, .. } | Action::Append { value, .. } => value.len(),
            Action::PutSequential { value, .. } => value.len() + 20,
            Action::Incr { .. } => 20,
            Action::Get | Action::Delete | Action::DeleteIf { .. } | Action::Expire { .. } | Action::Sync => 0,
        };
        self.key.len() + value
    }

    /// Runs the operation on its shard.
    pub fn run(&self, tx: &mut Tx<'_>, owner: Option<SessionId>) -> Result<Applied, Error> {
        let (keyspace, key) = (self.keyspace, self.key.as_slice());
        match &self.action {
            Action::Get => Ok(Applied::Value(tx.get(keyspace, key)?.map(ValueRef::to_value))),
            Action::Put { value, expiry } => {
                tx.put_as(keyspace, key, value, Kind::BYTES, *expiry, owner)?;
                Ok(Applied::Put)
            }
            Action::Delete => {
                let existed = tx.has(keyspace, key)?;
                if existed {
                    tx.delete(keyspace, key)?;
                } else {
                    tx.revoke_refill(keyspace, key);
                }
                Ok(Applied::Existed(existed))
            }
            Action::PutIf { value, expiry, condition } => {
                Ok(match tx.put_if(keyspace, key, value, condition, *expiry, owner)? {
                    Ok(()) => Applied::Put,
                    Err(Refused { current }) => Applied::Refused { version: current.map_or(0, |version| version.0) },
                })
            }
            Action::Incr { by, expiry } => tx.incr(keyspace, key, *by, *expiry, owner).map(Applied::Number),
            Action::Append { value, expiry } => {
                tx.append(keyspace, key, value, *expiry, owner).map(|len| Applied::Number(len as i64))
            }
            Action::DeleteIf { condition } => Ok(match tx.delete_if(keyspace, key, condition)? {
                Ok(existed) => Applied::Existed(existed),
                Err(Refused { current }) => Applied::Refused { version: current.map_or(0, |version| version.0) },
            }),
            Action::PutSequential { value, expiry } => {
                let key = tx.put_sequential(keyspace, key, value, Kind::BYTES, *expiry, owner)?;
                Ok(Applied::Created { key, version: 0 })
            }
            Action::Expire { expiry } => {
                Ok(if tx.expire(keyspace, key, *expiry)? { Applied::Done } else { Applied::NotFound })
            }
            Action::Sync => Err(Error::invalid("CORERING_OP_SYNC is only valid in a queue; call corering_sync")),
        }
    }
}

impl Applied {
    /// Fills in the commit version once it is known: for the chunk's writes, and for its reads of
    /// those writes.
    pub fn committed(self, commit: CommitTs) -> Applied {
        let resolve = |version: CommitTs| if version == CommitTs::MAX { commit } else { version };
        match self {
            Applied::Put => Applied::Written { version: commit.0 },
            Applied::Value(Some(value)) => Applied::Value(Some(Value { version: resolve(value.version), ..value })),
            Applied::Refused { version } => Applied::Refused { version: resolve(CommitTs(version)).0 },
            Applied::Created { key, .. } => Applied::Created { key, version: commit.0 },
            other => other,
        }
    }
}
