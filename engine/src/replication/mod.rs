//! A database in several copies: one leads and serves, the others follow and are ready to take over (docs/internals/copies.md).
//!
//! Guards: what is answered is agreed, so every later leader has it; a copy's tables and the memory of those that follow hold nothing else.
//! Crash leaves: tables, and the group's log with what they lack. Opening a copy puts the two together.
//! Does not: agree (`consensus/`), or know how nodes reach each other.
//!
//! A copy that follows is an opening that has not ended: its shards take one cut after the other, as they would replay a log. So a take-over is the end
//! of an opening, by the same steps as after a crash.

mod alone;
mod fill;
mod follow;
pub mod format;
mod last_entry;
mod lead;
mod members;
mod monitor;
mod repair;
mod space;
mod supervise;
mod transfer;
mod unsaved;

use std::sync::Arc;

pub use alone::alone;
pub use fill::{Filled, fill, give, has_copy, receive_snapshot, send_snapshot};
pub use follow::{Copy, Taken};
pub use last_entry::{LastEntry, last_entry};
pub use lead::Lead;
pub use members::Voting;
pub use monitor::Monitor;
pub use space::fit_to_disk;
pub use transfer::{Progress, Transfer};

use corering_base::error::Result;
use corering_base::options::Options;
use corering_runtime::Host;

use crate::engine::Engine;
use crate::open::following::make_copy;

/// Make the database of a host, which is closed, the first copy of a group; an empty one is created if there is none. All copies of a group
/// begin with the same content.
pub async fn found(host: &Arc<dyn Host>, options: Options) -> Result<()> {
    // Its tables have everything then.
    Engine::open_on(Arc::clone(host), options).await?.close_async().await?;
    make_copy(host)
}
