//! The thread that notices when this node's ACL file is made to match the cluster's users, by a copy or by hand.
//!
//! Guards: it loads nothing, and a hanging disk stops no other thread.

use std::path::Path;
use std::time::Duration;

use corering_acl::AclFile;
use futures_lite::future::block_on;

use super::{Catalog, FileEvent, Outcome, configured};

const INTERVAL: Duration = Duration::from_millis(500);

pub fn run(catalog: &Catalog, path: &Path) {
    let (mut previous, mut recorded_at) = (None, None);
    loop {
        std::thread::sleep(INTERVAL);
        // In this order, an `ACL SAVE` that follows the read outdates the proposal.
        let base = catalog.current();
        let content = path.is_file().then(|| AclFile::read(path).ok()).flatten();
        if content != previous {
            // It may be half written.
            (previous, recorded_at) = (content, None);
        } else if let Some(file) = content
            && recorded_at != Some(base.rights_version)
            && configured::has_records(&base)
        {
            let edits = catalog.acl_file_edits(&file, FileEvent::Polled);
            if edits.is_empty() {
                recorded_at = Some(base.rights_version);
            } else if block_on(catalog.propose(base.version, edits, || false)) == Ok(Outcome::Applied) {
                tracing::info!(
                    "the ACL file was edited to match users of the cluster; a restart will not apply those again"
                );
            }
        }
    }
}
