//! Turns the engine's calls into work with encoded replies.

use std::time::Duration;

use corering_engine::services::{COUNT_MAX, Call, Poll};
use corering_engine::{Client, Error};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandResult;
use corering_exec::operation::OpOutput;
use corering_exec::service_call::CallKind;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

use super::options;
use crate::connection::session::Session;

pub fn ok((): ()) -> Response {
    Response::Ok
}

pub fn integer(number: impl Into<u64>) -> Response {
    Response::Integer(number.into() as i64)
}

/// A write on the name in the request's first argument.
pub fn write<T: 'static>(request: Request<'_>, call: Call<T>, respond: fn(T) -> Response) -> WorkResult<'_> {
    Work::call(request.arg(1), call.map(move |result| (respond(result), Vec::new())), CallKind::Write)
}

/// Returns a function that encodes a result in the client's protocol.
pub fn encoder<T>(ctx: &CommandContext, encode: fn(&mut Reply<'_>, T)) -> impl Fn(T) -> OpOutput + use<T> {
    let form = ctx.form();
    move |result| {
        let mut bytes = Vec::with_capacity(256);
        encode(&mut Reply::new(&mut bytes, form), result);
        (Response::Raw(bytes), Vec::new())
    }
}

pub fn fetch(request: Request<'_>, call: Call<OpOutput>) -> WorkResult<'_> {
    Work::call(request.arg(1), call, CallKind::Fetch)
}

pub fn poll(request: Request<'_>, poll: Poll<OpOutput>, timeout: Duration) -> WorkResult<'_> {
    let kind = if timeout.is_zero() { CallKind::Fetch } else { CallKind::Wait(poll.clone(), timeout) };
    Work::call(request.arg(1), poll.once(), kind)
}

pub fn list<T>(reply: &mut Reply<'_>, items: Vec<T>, encode: fn(&mut Reply<'_>, T)) {
    reply.array(items.len());
    items.into_iter().for_each(|item| encode(reply, item));
}

/// A value in a map or array reply.
pub enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Optional(Option<&'a [u8]>),
    Pairs(&'a [(Vec<u8>, Vec<u8>)]),
}

impl Field<'_> {
    fn write(&self, reply: &mut Reply<'_>) {
        match self {
            Field::Number(number) => reply.integer(*number as i64),
            Field::Bytes(bytes) | Field::Optional(Some(bytes)) => reply.bulk(bytes),
            Field::Optional(None) => reply.null(),
            Field::Pairs(pairs) => {
                reply.map(pairs.len());
                pairs.iter().flat_map(|(name, value)| [name, value]).for_each(|bytes| reply.bulk(bytes));
            }
        }
    }
}

pub fn array(reply: &mut Reply<'_>, fields: &[Field<'_>]) {
    reply.array(fields.len());
    fields.iter().for_each(|field| field.write(reply));
}

pub fn map(reply: &mut Reply<'_>, fields: &[(&str, Field<'_>)]) {
    reply.map(fields.len());
    for (name, field) in fields {
        reply.bulk(name.as_bytes());
        field.write(reply);
    }
}

/// A commit over groups is acknowledged before each of them has applied it, and a list meets no intents.
pub async fn await_commits_over_groups(session: &Session) {
    if let Some(group) = crate::command::spanning::library::group_of(session.shared()) {
        group.await_resolves(&*session.thread().executor).await;
    }
}

/// Replies to `MQ.LIST` or `SAGA.LIST`.
pub async fn names(
    session: &mut Session,
    request: Request<'_>,
    find: impl Fn(&Client, &[u8], usize) -> Result<Vec<Vec<u8>>, Error>,
) -> CommandResult {
    let ([after, count], []) = options::parse(request.skip(1), ["AFTER", "COUNT"], [])?;
    await_commits_over_groups(session).await;
    let names = find(session.client(), after.value.unwrap_or_default(), count.number()?.unwrap_or(COUNT_MAX))?;
    list(&mut session.reply(), names, |reply, name| reply.bulk(&name));
    Ok(())
}
