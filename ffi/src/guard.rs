//! The panic guard around every exported function: no panic escapes, and every failure becomes a
//! status and a message.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::failure::{self, Failure};
use crate::status::corering_status;

/// Runs the body of an exported function.
#[inline]
pub(crate) fn run(body: impl FnOnce() -> Result<corering_status, Failure>) -> corering_status {
    // State that a panic can leave inconsistent is either behind a mutex, which the panic poisons,
    // or in the engine, which poisons the shard.
    match catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(status)) => status,
        Ok(Err(failure)) => failure::set_last(failure),
        Err(payload) => failure::set_last(Failure::Panic(panic_message(payload.as_ref()))),
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    match (payload.downcast_ref::<&str>(), payload.downcast_ref::<String>()) {
        (Some(text), _) => (*text).to_owned(),
        (_, Some(text)) => text.clone(),
        _ => "panic without a message".to_owned(),
    }
}

/// Runs the body of an exported function under the guard, with a `Caller` for pointer access.
macro_rules! guarded {
    (|$caller:ident| $body:expr) => {
        $crate::guard::run(|| {
            // SAFETY: used only in exported functions, whose "Safety" section covers the pointers
            // in their signature. The body passes on no other pointers.
            let $caller = &unsafe { $crate::raw::Caller::promised() };
            $body
        })
    };
}
pub(crate) use guarded;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::corering_status::*;

    #[test]
    fn a_panic_becomes_a_status_and_its_text_is_kept() {
        let status = run(|| panic!("the {} is gone", "moon"));
        assert_eq!(status, CORERING_ERROR_PANIC);
        assert!(failure::last_message().contains("the moon is gone"), "{}", failure::last_message());
    }
}
