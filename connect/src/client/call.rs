//! [`Call`], the result of a remote call in flight.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use super::channel::Channel;
use crate::engine::pending::pending;
use crate::engine::wire::Wire;
use crate::protocol::{Effect, Request};
use crate::{Error, Result};

/// A call in flight. Wait for it, await it, or give it a callback. Dropping it does not stop it.
#[must_use = "this carries the result of the call"]
pub struct Call<T> {
    channel: Arc<Channel>,
    /// `None` once the result was claimed.
    id: Option<Result<u64>>,
    decoder: Decoder<T>,
}

struct Decoder<T> {
    decode: fn(&[u8]) -> Option<T>,
    effect: Effect,
    /// Sees the result before the caller does.
    inspect: Option<fn(&Channel, &T)>,
    /// For a program's sync: the number of losses of which it knew at the start.
    reported_losses: Option<u64>,
}

impl<T> Decoder<T> {
    fn run(&self, channel: &Channel, reply: Result<Vec<u8>>) -> Result<T> {
        let decoded = (self.decode)(&reply?).ok_or_else(|| match self.effect {
            Effect::Read => Error::malformed(),
            _ => Error::unknown(Error::malformed()),
        });
        self.reported_losses.map_or(Ok(()), |reported| channel.dialer.losses.check(reported))?;
        decoded.inspect(|result| self.inspect.iter().for_each(|inspect| inspect(channel, result)))
    }
}

/// Ends the wait of a call for a lock, a message, a task or a refill, as if it had timed out.
#[derive(Clone)]
pub struct Canceller(Arc<Channel>, u64);

impl Canceller {
    pub fn cancel(&self) {
        self.0.cancel(self.1);
    }
}

impl Channel {
    pub(super) fn call<T: for<'a> Wire<'a>>(self: &Arc<Self>, request: &Request<'_>) -> Call<T> {
        self.call_waiting(request, Duration::ZERO)
    }

    pub(super) fn call_waiting<T: for<'a> Wire<'a>>(
        self: &Arc<Self>,
        request: &Request<'_>,
        wait: Duration,
    ) -> Call<T> {
        self.track(request, self.start(request, wait, false))
    }

    pub(super) fn track<T: for<'a> Wire<'a>>(
        self: &Arc<Self>,
        request: &Request<'_>,
        started: Result<(Arc<Channel>, u64)>,
    ) -> Call<T> {
        let (channel, id) =
            started.map_or_else(|error| (Arc::clone(self), Err(error)), |(channel, id)| (channel, Ok(id)));
        let decoder = Decoder {
            decode: |bytes| T::from_wire(bytes),
            effect: request.effect(),
            inspect: None,
            reported_losses: None,
        };
        Call { channel, id: Some(id), decoder }
    }
}

impl<T> Call<T> {
    pub(super) fn id(&self) -> u64 {
        self.id.as_ref().and_then(|id| id.as_ref().ok().copied()).unwrap_or_default()
    }

    pub(super) fn decoded_by<U>(mut self, decode: fn(&[u8]) -> Option<U>) -> Call<U> {
        Call {
            channel: Arc::clone(&self.channel),
            id: self.id.take(),
            decoder: Decoder { decode, effect: self.decoder.effect, inspect: None, reported_losses: None },
        }
    }

    pub(super) fn inspected_by(mut self, inspect: fn(&Channel, &T)) -> Call<T> {
        self.decoder.inspect = Some(inspect);
        self
    }

    pub(super) fn checking_losses(mut self, reported: u64) -> Call<T> {
        self.decoder.reported_losses = Some(reported);
        self
    }

    /// Returns what must see the call's error when the program receives it.
    fn on_delivery(&self) -> impl FnOnce(&Error) + use<T> {
        let losses = self.decoder.reported_losses.map(|_| Arc::clone(&self.channel.dialer.losses));
        move |error| losses.iter().for_each(|losses| losses.note_delivery(error.status))
    }

    fn claim(&mut self) -> Result<u64> {
        self.id.take().expect("claiming the result consumes the call")
    }

    pub fn wait(mut self) -> Result<T> {
        let id = self.claim()?;
        self.decoder.run(&self.channel, self.channel.wait(id, &mut None)).inspect_err(self.on_delivery())
    }

    pub fn canceller(&self) -> Canceller {
        Canceller(Arc::clone(&self.channel), self.id())
    }
}

impl<T: 'static> Call<T> {
    /// Passes the result to `callback`, on any thread that uses the connection. It must not block.
    pub fn on_ready(mut self, callback: impl FnOnce(Result<T>) + Send + 'static) {
        let (decoder, channel) = (Decoder { ..self.decoder }, Arc::clone(&self.channel));
        match self.claim() {
            Ok(id) => self.channel.on_ready(id, Box::new(move |reply| callback(decoder.run(&channel, reply)))),
            Err(error) => callback(Err(error)),
        }
    }
}

impl<T: Send + 'static> IntoFuture for Call<T> {
    type Output = Result<T>;
    type IntoFuture = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let ((completer, result), on_delivery) = (pending(None), self.on_delivery());
        self.channel.flush();
        self.on_ready(|result| completer.complete(Ok(result)));
        Box::pin(async { result.await?.inspect_err(on_delivery) })
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        if let Some(Ok(id)) = self.id.take() {
            self.channel.on_ready(id, Box::new(drop));
        }
    }
}

/// An object at the server, which is freed with this.
pub(super) struct Object {
    pub channel: Arc<Channel>,
    pub id: u64,
}

impl Object {
    pub fn create<T: for<'a> Wire<'a>>(channel: &Arc<Channel>, request: &Request<'_>) -> Result<(Object, T)> {
        let (mut call, mut moved_to) = (channel.call(request), None);
        let id = call.claim()?;
        let reply = call.channel.wait(id, &mut moved_to);
        Ok((
            Object { channel: moved_to.unwrap_or_else(|| Arc::clone(&call.channel)), id },
            call.decoder.run(channel, reply)?,
        ))
    }

    pub fn free(&self) {
        self.channel.notify(&Request::Free { object: self.id });
    }
}

impl Drop for Object {
    fn drop(&mut self) {
        self.free();
    }
}
