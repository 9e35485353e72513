//! Stores the replies of a cluster's commands in their own commits (docs/internals/forwarding.md).
//!
//! Guards: a write and its receipt are one commit (law 14).

use corering_engine::Tx;
use corering_engine::receipts::{Receipt, RequestId};
use corering_resp::{Protocol, Reply};

use super::cell::Response;
use super::errors::CommandError;
use super::exec_batch::ExecResult;
use super::operation::Operation;
use super::wait::{Pop, PopResult, ReadyKey};

/// The longest reply that a receipt stores.
pub(crate) const REPLY_LEN_MAX: usize = 1 << 20;
const REPLY_LOST: &[u8] =
    b"-REPLYLOST the command was executed, but its reply was too large to be kept over a failover\r\n";

/// Tells a command which receipt to write.
#[derive(Clone, Copy, Debug)]
pub struct ReceiptOrder {
    pub request: RequestId,
    /// The command must not run again even if it writes nothing, for example because it would then
    /// see a later write of its pipeline.
    pub is_required: bool,
    pub protocol: Protocol,
}

impl ReceiptOrder {
    fn is_needed(self, tx: &Tx<'_>) -> bool {
        self.is_required || tx.may_have_written()
    }

    /// Stores a result, if the operation needs a receipt.
    pub fn store(self, tx: &mut Tx<'_>, result: impl FnOnce() -> Vec<u8>) {
        if self.is_needed(tx) {
            tx.put_receipt(&Receipt::new(self.request, &result()));
        }
    }

    pub fn store_response(self, tx: &mut Tx<'_>, response: &Response) {
        if !is_repeated(response) {
            self.store(tx, || self.encode(response));
        }
    }

    fn encode(self, response: &Response) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_to(response, &mut bytes);
        bytes
    }

    fn encode_to(self, response: &Response, out: &mut Vec<u8>) {
        let mut reply = Reply::new(out, self.protocol);
        match response {
            Response::Ok => reply.ok(),
            Response::Null => reply.null(),
            Response::Integer(number) => reply.integer(*number),
            Response::Bulk(bytes) if bytes.len() > REPLY_LEN_MAX => reply.raw(REPLY_LOST),
            Response::Bulk(bytes) => reply.bulk(bytes),
            Response::Raw(bytes) => reply.raw(storable(bytes)),
            Response::Failed(error) => reply.error(error.as_bytes()),
        }
    }

    /// Encodes the result of one command of an EXEC, for [`join_exec_results`].
    pub fn encode_exec_result(self, result: &ExecResult) -> Vec<u8> {
        match result {
            ExecResult::Replied(response) => self.encode(response),
            ExecResult::Failed(error) => self.encode(&Response::Failed(error.clone())),
        }
    }

    /// Stores the results of an EXEC. `responses` fill the gaps of `known`.
    pub(crate) fn store_exec(self, tx: &mut Tx<'_>, known: &[Option<Vec<u8>>], responses: &[Response]) {
        let mut responses = responses.iter();
        let mut next = || self.encode(responses.next().unwrap_or(&Response::Null));
        self.store(tx, || join_exec_results(known.iter().map(|known| known.clone().unwrap_or_else(&mut next))));
    }

    pub(crate) fn wrap(self, mut op: Operation) -> Operation {
        Box::new(move |tx| op(tx).inspect(|(response, _)| self.store_response(tx, response)))
    }

    pub fn wrap_pop(self, pop: Box<dyn Pop>) -> Box<dyn Pop> {
        Box::new(PopWithReceipt(pop, self))
    }
}

/// A command that has met an intent runs again. A receipt would make its error final.
fn is_repeated(response: &Response) -> bool {
    matches!(response, Response::Failed(error) if error.cause().is_some_and(corering_engine::prepared::is_intent_conflict))
}

/// Returns the reply, or an error reply if it is too long for a receipt.
pub fn storable(reply: &[u8]) -> &[u8] {
    if reply.len() > REPLY_LEN_MAX { REPLY_LOST } else { reply }
}

/// Prefixes each result with its length. Once the receipt is large, only short ones are kept.
pub fn join_exec_results(results: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    results.fold(Vec::new(), |mut joined, result| {
        let result = if joined.len() > REPLY_LEN_MAX && result.len() > REPLY_LOST.len() { REPLY_LOST } else { &result };
        joined.extend_from_slice(&(result.len() as u32).to_le_bytes());
        joined.extend_from_slice(result);
        joined
    })
}

/// The inverse of [`join_exec_results`].
pub fn split_exec_results(mut joined: &[u8]) -> Vec<ExecResult> {
    let next = || {
        let (len, rest) = joined.split_first_chunk()?;
        let (result, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        joined = rest;
        // A barrier is recognized by this response.
        Some(if result == b":0\r\n" { Response::Integer(0) } else { Response::Raw(result.to_vec()) })
    };
    std::iter::from_fn(next).map(ExecResult::Replied).collect()
}

/// Stores the replies of batched commands, in one receipt for the neighbours of each connection.
/// Each order comes with the index of its response, or `None` if that is `OK`.
pub(crate) fn store_batch(tx: &mut Tx<'_>, orders: &[(ReceiptOrder, Option<usize>)], responses: &[Response]) {
    let mut reply = Vec::new();
    for neighbours in orders.chunk_by(|a, b| a.0.request.batch == b.0.request.batch) {
        if !neighbours[0].0.is_needed(tx) {
            continue;
        }
        let mut receipt: Option<Receipt> = None;
        for (order, index) in neighbours {
            let response = index.map_or(&Response::Ok, |index| &responses[index]);
            if is_repeated(response) {
                continue;
            }
            reply.clear();
            order.encode_to(response, &mut reply);
            match &mut receipt {
                None => receipt = Some(Receipt::new(order.request, &reply)),
                Some(receipt) => receipt.add(order.request.position, &reply),
            }
        }
        receipt.iter().for_each(|receipt| tx.put_receipt(receipt));
    }
}

struct PopWithReceipt(Box<dyn Pop>, ReceiptOrder);

impl Pop for PopWithReceipt {
    fn pop(&mut self, tx: &mut Tx<'_>, ready_key: ReadyKey<'_>) -> Result<PopResult, CommandError> {
        let (found, order) = (self.0.pop(tx, ready_key), self.1);
        match &found {
            Ok((Some(response), _)) => order.store_response(tx, response),
            // Only a command that cannot block has others after it in its batch.
            Ok((None, _)) if order.is_required => order.store(tx, || {
                let mut bytes = Vec::new();
                Reply::new(&mut bytes, order.protocol).null_array();
                bytes
            }),
            Err(error) if order.is_required => order.store_response(tx, &Response::Failed(error.clone())),
            Ok((None, _)) | Err(_) => {}
        }
        found
    }

    fn clone_box(&self) -> Box<dyn Pop> {
        self.1.wrap_pop(self.0.clone_box())
    }
}
