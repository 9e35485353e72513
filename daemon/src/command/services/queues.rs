//! MQ.*: message queues (docs/queues.md).

use std::time::Duration;

use corering_engine::Client;
use corering_engine::runtime::LocalFuture;
use corering_engine::services::COUNT_MAX;
use corering_engine::services::queue::{
    DeadLetter, DeadLetters, Message, NewMessage, Queue, QueueConfig, QueueStats, Receipt, Retry, Undecided,
};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::service_call::CallKind;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

use super::options::{self, Given, parse_number};
use super::replies::Field::{Bytes, Number, Optional};
use super::replies::{self, encoder, integer, ok, write};
use super::{ALONE, READ_NAME, READ_WRITE_NAME, READS, WRITE_NAME, WRITES};
use crate::command::lock::sessions::parse_millis;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const DEAD_LETTERS_DEFAULT: usize = 100;
/// The usual size of a received message in a reply, without its body.
const MESSAGE_FIELDS_BYTES: usize = 96;
const PER_MESSAGE: &str = "O(N) where N is the number of messages";

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    let row = Command::new(name, arity, CommandGroup::Queue, "0.2.0", handler);
    row.flags(flags).categories(Categories::QUEUE).keys(WRITE_NAME)
}

const fn poll_row(name: &'static str, handler: Handler) -> Command {
    row(name, -2, Flags::WRITE.or(Flags::BLOCKING), handler)
        .categories(Categories::QUEUE.or(Categories::BLOCKING))
        .keys(READ_WRITE_NAME)
        .usage("<queue> [COUNT <count>] [VISIBILITY <milliseconds>] [BLOCK <milliseconds>]")
        .complexity(PER_MESSAGE)
}

const fn delete_row(name: &'static str, handler: Handler) -> Command {
    row(name, 2, Flags::WRITE.or(ALONE), handler)
        .categories(Categories::QUEUE.or(Categories::DANGEROUS))
        .usage("<queue>")
}

pub const COMMANDS: &[Command] = &[
    row("mq.send", -3, WRITES, Handler::Batchable(send))
        .usage("<queue> <body> [DELAY <milliseconds>] [DEDUP <dedup-id>] [ORDER <ordering-key>]")
        .summary("Sends a message and returns its id. It creates the queue if necessary.")
        .details("`DEDUP`: if a message with this id was sent within the deduplication window, nothing is sent, and the reply is that \
            message's id. `ORDER`: messages with this key are delivered in order, one at a time."),
    row("mq.msend", -3, Flags::WRITE, Handler::Batchable(send_many))
        .usage("<queue> <body> [<body> ...]")
        .complexity(PER_MESSAGE)
        .summary("Sends up to 1,000 messages atomically and returns their ids.")
        .details("It has no options: every argument after the name is a body. For options, use `MQ.SEND` in a `MULTI`."),
    poll_row("mq.receive", Handler::Batchable(receive))
        .summary("Returns up to `COUNT` messages (default 1), and hides them for the visibility timeout.")
        .details("Each message is an array: receipt, body, id, attempt, send time in Unix milliseconds, and ordering key or null. \
            `BLOCK`: waits this long for a message, or without limit for 0. Without a message the reply is an empty array."),
    row("mq.ack", -3, WRITES, Handler::Batchable(ack))
        .usage("<queue> <receipt> [<receipt> ...]")
        .complexity(PER_MESSAGE)
        .summary("Deletes received messages.")
        .details("If any receipt is stale, the reply is `STALE`, and neither this command nor its `EXEC` or script has any effect."),
    row("mq.reject", -3, WRITES, Handler::Batchable(reject))
        .usage("<queue> <receipt> [DELAY <milliseconds> | DEAD] [REASON <text>]")
        .summary("Ends a delivery as failed. Returns 1 if the message will be delivered again, and 0 if it became a dead letter.")
        .details("`DELAY` replaces the queue's backoff. `DEAD` makes it a dead letter even if it has attempts left."),
    row("mq.extend", -3, WRITES, Handler::Batchable(extend))
        .usage("<queue> <receipt> [<milliseconds>]")
        .summary("Restarts the visibility timeout of a delivery, by default with that of the queue. The receipt stays valid."),
    row("mq.prepare", -4, WRITES, Handler::Batchable(prepare))
        .usage("<queue> <transaction-id> <body> [DELAY <milliseconds>] [DEDUP <dedup-id>] [ORDER <ordering-key>] [CHECKAFTER <milliseconds>]")
        .summary("Stores a message that only `MQ.COMMIT` sends. Returns 0 if the transaction is prepared or committed already, else 1.")
        .details("`CHECKAFTER`: the time until `MQ.CHECK` returns it; by default the queue's visibility timeout. The reply is \
            `WRONGSTATE` if the transaction was rolled back."),
    row("mq.commit", 3, WRITES, Handler::Keys(commit))
        .usage("<queue> <transaction-id>")
        .summary("Sends a prepared message, unless that was done already, and returns its id.")
        .details("The reply is `WRONGSTATE` if the transaction was rolled back, and `NOTFOUND` if it is unknown."),
    row("mq.rollback", 3, WRITES, Handler::Batchable(rollback))
        .usage("<queue> <transaction-id>")
        .summary("Discards a prepared message. Returns 1 if there was one, else 0.")
        .details("The reply is `WRONGSTATE` if the transaction was committed. An unknown transaction is recorded as rolled \
            back, so that its late `MQ.PREPARE` is refused; that creates the queue."),
    poll_row("mq.check", Handler::Keys(check))
        .summary("Returns prepared messages whose decision is overdue, and hides them from other checkers for the visibility timeout.")
        .details("Each is an array: transaction id, body, number of this check, and prepare time in Unix milliseconds. The options \
            are those of `MQ.RECEIVE`."),
    row("mq.dead", -2, Flags::READONLY, Handler::Keys(dead_letters))
        .keys(READ_NAME)
        .usage("<queue> [AFTER <message-id>] [COUNT <count>]")
        .complexity(PER_MESSAGE)
        .summary("Lists dead letters in the order of their ids, 100 by default.")
        .details("Each is a map of `id`, `body`, `ordering-key`, `attempts`, `sent-unix-ms` and `reason`."),
    row("mq.redrive", -2, Flags::WRITE, Handler::Keys(redrive))
        .usage("<queue> [COUNT <count> | IDS <message-id> [<message-id> ...]]")
        .complexity(PER_MESSAGE)
        .summary("Sends dead letters again as new messages, by default the oldest 1,000. Returns their number.")
        .details("To send all, repeat it until it returns 0."),
    row("mq.discard", -4, Flags::WRITE, Handler::Keys(discard))
        .usage("<queue> (COUNT <count> | IDS <message-id> [<message-id> ...])")
        .complexity(PER_MESSAGE)
        .summary("Deletes the oldest dead letters, or those with the given ids. Returns their number."),
    row("mq.config", -4, WRITES, Handler::Keys(configure))
        .usage("<queue> [VISIBILITY <milliseconds>] [ATTEMPTS <count>] [BACKOFF <milliseconds>] [MAXBACKOFF <milliseconds>] [DEDUPWINDOW <milliseconds>]")
        .summary("Changes the given settings of a queue, and creates it if necessary. `MQ.INFO` shows them."),
    row("mq.info", 2, READS, Handler::Keys(info))
        .keys(READ_NAME)
        .usage("<queue>")
        .tips(&["nondeterministic_output"])
        .summary("Returns a map of the queue's depth, ages, totals and settings, or null if it does not exist."),
    row("mq.list", -1, Flags::READONLY.or(ALONE), Handler::Async(list))
        .keys(&[])
        .usage("[AFTER <queue>] [COUNT <count>]")
        .complexity("O(N) where N is the number of names returned")
        .summary("Returns the names of the first 1,000 queues, in order. Like `KEYS`, it needs no permission for them."),
    delete_row("mq.purge", Handler::Async(purge))
        .summary("Deletes all messages of a queue, including dead and prepared ones, and its deduplication ids and decisions. Returns the number of messages."),
    delete_row("mq.delete", Handler::Async(delete))
        .summary("Deletes a queue with its messages and settings. Returns 1 if it existed, else 0."),
];

fn queue(request: Request<'_>) -> Result<Queue, CommandError> {
    Ok(Queue::named(request.arg(1))?)
}

fn new_message(body: &[u8], [delay, dedup, order]: [Given<'_>; 3]) -> Result<NewMessage, CommandError> {
    let (dedup_id, ordering_key) = (dedup.value.map(<[u8]>::to_vec), order.value.map(<[u8]>::to_vec));
    Ok(NewMessage { body: body.to_vec(), delay: delay.time()?.unwrap_or_default(), dedup_id, ordering_key })
}

fn send<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (given, []) = options::parse(request.skip(3), ["DELAY", "DEDUP", "ORDER"], [])?;
    write(request, queue(request)?.send(new_message(request.arg(2), given)?)?, |sent| integer(sent.id))
}

fn send_many<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let is_option = |word: &[u8]| ["DELAY", "DEDUP", "ORDER"].iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()));
    if request.len() > 4 && is_option(request.arg(request.len() - 2)) {
        tracing::warn!("MQ.MSEND has no options, and sends such words as messages; use MQ.SEND in a MULTI");
    }
    let call = queue(request)?.send_many(request.skip(2).iter().map(NewMessage::new).collect())?;
    let ids = call.map(|all| all.iter().map(|sent| sent.id as i64).collect());
    let encode = encoder(ctx, |reply, ids| replies::list(reply, ids, |reply, id| reply.integer(id)));
    Work::call(request.arg(1), ids.map(encode), CallKind::Write)
}

/// Returns the count, the visibility timeout and the time to wait.
fn poll_options(request: Request<'_>) -> Result<(usize, Option<Duration>, Duration), CommandError> {
    let ([count, visibility, block], []) = options::parse(request.skip(2), ["COUNT", "VISIBILITY", "BLOCK"], [])?;
    Ok((count.number()?.unwrap_or(1), visibility.time()?, block.timeout()?))
}

fn receive<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (count, visibility, timeout) = poll_options(request)?;
    let encode = encoder(ctx, write_messages);
    replies::poll(request, queue(request)?.receive(count, visibility)?.map(encode), timeout)
}

fn write_messages(reply: &mut Reply<'_>, messages: Vec<Message>) {
    reply.reserve(messages.iter().map(|message| message.body.len() + MESSAGE_FIELDS_BYTES).sum());
    reply.array(messages.len());
    let (mut text, mut digits) = (Vec::with_capacity(48), itoa::Buffer::new());
    for Message { receipt, body, ordering_key, attempt, sent_ms, .. } in messages {
        text.clear();
        text.extend_from_slice(digits.format(receipt.id).as_bytes());
        text.push(b'-');
        text.extend_from_slice(digits.format(receipt.token).as_bytes());
        let key = Optional(ordering_key.as_deref());
        let fields = [Bytes(&text), Bytes(&body), Number(receipt.id), Number(attempt.into()), Number(sent_ms), key];
        replies::array(reply, &fields);
    }
}

fn ack<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let receipts = request.skip(2).iter().map(Receipt::parse).collect::<Result<_, _>>()?;
    write(request, queue(request)?.ack(receipts)?, ok)
}

fn reject<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([delay, reason], [is_dead]) = options::parse(request.skip(3), ["DELAY", "REASON"], ["DEAD"])?;
    let retry = match (delay.time()?, is_dead) {
        (None, false) => Retry::Backoff,
        (Some(delay), false) => Retry::After(delay),
        (None, true) => Retry::Never,
        (Some(_), true) => return Err(CommandError::fixed("ERR syntax error: DELAY and DEAD exclude each other")),
    };
    let receipt = Receipt::parse(request.arg(2))?;
    write(request, queue(request)?.reject(receipt, retry, reason.value.unwrap_or_default())?, integer)
}

fn extend<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    if request.len() > 4 {
        return Err(CommandError::arity("mq.extend"));
    }
    let visibility = request.get(3).map(|text| parse_millis("the visibility timeout", text)).transpose()?;
    write(request, queue(request)?.extend(Receipt::parse(request.arg(2))?, visibility)?, ok)
}

fn prepare<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([given @ .., check], []) = options::parse(request.skip(4), ["DELAY", "DEDUP", "ORDER", "CHECKAFTER"], [])?;
    let message = new_message(request.arg(3), given)?;
    write(request, queue(request)?.prepare(request.arg(2), message, check.time()?)?, integer)
}

fn commit<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    write(request, queue(request)?.commit(request.arg(2))?, |sent| integer(sent.id))
}

fn rollback<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    write(request, queue(request)?.rollback(request.arg(2))?, integer)
}

fn check<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (count, visibility, timeout) = poll_options(request)?;
    let encode = encoder(ctx, |reply, undecided| replies::list(reply, undecided, write_undecided));
    replies::poll(request, queue(request)?.check(count, visibility)?.map(encode), timeout)
}

fn write_undecided(reply: &mut Reply<'_>, Undecided { transaction_id, body, check, prepared_ms, .. }: Undecided) {
    replies::array(reply, &[Bytes(&transaction_id), Bytes(&body), Number(check.into()), Number(prepared_ms)]);
}

fn dead_letters<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ([after, count], []) = options::parse(request.skip(2), ["AFTER", "COUNT"], [])?;
    let (after, count) = (after.number()?.unwrap_or(0), count.number()?.unwrap_or(DEAD_LETTERS_DEFAULT));
    let encode = encoder(ctx, |reply, letters| replies::list(reply, letters, write_dead_letter));
    replies::fetch(request, queue(request)?.dead_letters(after, count)?.map(encode))
}

fn write_dead_letter(reply: &mut Reply<'_>, letter: DeadLetter) {
    let fields = [
        ("id", Number(letter.id)),
        ("body", Bytes(&letter.body)),
        ("ordering-key", Optional(letter.ordering_key.as_deref())),
        ("attempts", Number(letter.attempts.into())),
        ("sent-unix-ms", Number(letter.sent_ms)),
        ("reason", Bytes(&letter.reason)),
    ];
    replies::map(reply, &fields);
}

fn selection(request: Request<'_>) -> Result<DeadLetters, CommandError> {
    match (request.arg(2).to_ascii_uppercase().as_slice(), request.len()) {
        (_, 2) => Ok(DeadLetters::Oldest(COUNT_MAX)),
        (b"COUNT", 4) => parse_number("COUNT", request.arg(3)).map(DeadLetters::Oldest),
        (b"IDS", _) => {
            let ids = request.skip(3).iter().map(|id| parse_number("a message id", id));
            ids.collect::<Result<_, _>>().map(DeadLetters::Ids)
        }
        _ => Err(CommandError::fixed("ERR syntax error: select dead letters with COUNT or with IDS")),
    }
}

fn redrive<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    write(request, queue(request)?.redrive(selection(request)?)?, integer)
}

fn discard<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    write(request, queue(request)?.discard(selection(request)?)?, integer)
}

fn configure<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let names = ["VISIBILITY", "ATTEMPTS", "BACKOFF", "MAXBACKOFF", "DEDUPWINDOW"];
    let ([visibility, attempts, backoff, backoff_max, window], []) = options::parse(request.skip(2), names, [])?;
    let config = QueueConfig {
        visibility: visibility.time()?,
        max_attempts: attempts.number()?,
        backoff: backoff.time()?,
        backoff_max: backoff_max.time()?,
        dedup_window: window.time()?,
    };
    write(request, queue(request)?.configure(config)?, ok)
}

fn info<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    replies::fetch(request, queue(request)?.stats().map(encoder(ctx, write_stats)))
}

fn write_stats(reply: &mut Reply<'_>, stats: Option<QueueStats>) {
    let Some(stats) = stats else { return reply.null() };
    let numbers = [
        ("depth", stats.depth),
        ("ready", stats.ready),
        ("in-flight", stats.in_flight),
        ("delayed", stats.delayed),
        ("blocked", stats.blocked),
        ("prepared", stats.prepared),
        ("dead", stats.dead),
        ("oldest-age-ms", stats.oldest_age_ms),
        ("lag-ms", stats.lag_ms),
        ("sent", stats.sent),
        ("delivered", stats.delivered),
        ("acknowledged", stats.acknowledged),
        ("dead-lettered", stats.dead_lettered),
        ("visibility-ms", stats.settings.visibility_ms),
        ("max-attempts", stats.settings.max_attempts.into()),
        ("backoff-ms", stats.settings.backoff_ms),
        ("max-backoff-ms", stats.settings.backoff_max_ms),
        ("dedup-window-ms", stats.settings.dedup_window_ms),
    ];
    replies::map(reply, &numbers.map(|(name, number)| (name, Number(number))));
}

fn list<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(replies::names(session, request, Client::queues))
}

fn purge<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move { integer(session.client().purge_queue(&queue(request)?).await?).write(&mut session.reply()) })
}

fn delete<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move { integer(session.client().delete_queue(&queue(request)?).await?).write(&mut session.reply()) })
}
