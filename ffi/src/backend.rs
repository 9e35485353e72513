//! The two backends of a handle: an engine in this process, or a connection to another process.

use corering_connect::Call;

use crate::engine::{Pending, Wakes};
use crate::failure::Failure;

#[derive(Clone)]
pub(crate) enum Backend<L, R> {
    Local(L),
    Remote(R),
}

/// Evaluates the same expression for either backend, whose calls have the same names.
macro_rules! either {
    ($backend:expr, |$it:pat_param| $body:expr) => {
        match $backend {
            $crate::backend::Backend::Local($it) => $body,
            $crate::backend::Backend::Remote($it) => $body,
        }
    };
}
pub(crate) use either;

/// Like [`either`], for a result whose type depends on the backend.
macro_rules! map_either {
    ($backend:expr, |$it:pat_param| $body:expr) => {
        match $backend {
            $crate::backend::Backend::Local($it) => $crate::backend::Backend::Local($body),
            $crate::backend::Backend::Remote($it) => $crate::backend::Backend::Remote($body),
        }
    };
}
pub(crate) use map_either;

/// A call in flight.
pub(crate) trait InFlight<T> {
    /// See [`Pending::has_place`].
    fn has_place(&self) -> bool {
        true
    }

    /// The caller must kick the backend afterwards.
    fn when_ready(self, deliver: impl FnOnce(Result<T, Failure>, &mut Wakes) + Send + 'static);
}

impl<T> InFlight<T> for Pending<T> {
    #[inline]
    fn has_place(&self) -> bool {
        Pending::has_place(self)
    }

    #[inline]
    fn when_ready(self, deliver: impl FnOnce(Result<T, Failure>, &mut Wakes) + Send + 'static) {
        self.on_ready_unhurried(move |result, wakes| deliver(result.map_err(Failure::from), wakes));
    }
}

impl<T: 'static> InFlight<T> for Call<T> {
    fn when_ready(self, deliver: impl FnOnce(Result<T, Failure>, &mut Wakes) + Send + 'static) {
        self.on_ready(move |result| deliver(result.map_err(Failure::from), &mut Wakes::default()));
    }
}

impl<T: 'static> InFlight<T> for Started<T> {
    fn has_place(&self) -> bool {
        either!(self, |call| InFlight::has_place(call))
    }

    fn when_ready(self, deliver: impl FnOnce(Result<T, Failure>, &mut Wakes) + Send + 'static) {
        either!(self, |call| call.when_ready(deliver));
    }
}

pub(crate) type Started<T> = Backend<Pending<T>, Call<T>>;

impl<T> Started<T> {
    #[inline]
    pub(crate) fn wait(self) -> Result<T, Failure> {
        Ok(either!(self, |call| call.wait()?))
    }
}
