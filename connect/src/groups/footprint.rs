//! The keys and ranges that a step adds to the prepare of its part.

use corering_groups::Footprint;

use super::{Commands, Step};
use crate::protocol::{TxOp, Write, decode_writes};
use crate::service::ServiceOp;

pub(super) fn add_step(footprint: &mut Footprint, step: &Step<'_>, commands: &dyn Commands) {
    match step {
        Step::Get { keys, .. } => keys.iter().for_each(|key| footprint.add_key(key)),
        Step::Scan { range, .. } | Step::Count { range, .. } => footprint.add_range(range),
        Step::Writes { writes } => {
            decode_writes(writes).map_while(Result::ok).for_each(|write| add_write(footprint, &write))
        }
        Step::Op { op: TxOp::GetForUpdate { key, .. } | TxOp::MayPut { key, .. } | TxOp::Barrier { id: key, .. } } => {
            footprint.add_key(key)
        }
        Step::CallCommand { command } => commands.call(command).iter().for_each(|call| footprint.add_key(call.key().1)),
        _ => {}
    }
}

fn add_write(footprint: &mut Footprint, write: &Write<'_>) {
    match write {
        Write::Put { key, .. } | Write::Delete { key, .. } | Write::Update { key, .. } => footprint.add_key(key),
        Write::DeleteRange { range } => footprint.add_range(range),
        Write::Service {
            op: ServiceOp::Queue { name, .. } | ServiceOp::Saga { name, .. } | ServiceOp::Cache { key: name, .. },
        } => footprint.add_key(name),
    }
}
