//! Pub/sub commands: SUBSCRIBE, PUBLISH and related commands.
//!
//! Guards: the reply to SUBSCRIBE precedes all messages of its channel, and the reply to
//! UNSUBSCRIBE follows them. Both are sent like messages, so a client that has turned replies off
//! still receives them.

use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::services::Audience;
use corering_resp::{Protocol, Request};

use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::connection::pubsub::SubscriptionKind;
use crate::connection::session::Session;

const BASE: Flags = Flags::PUBSUB.or(Flags::LOADING).or(Flags::STALE);
const SUBSCRIPTION: Flags = BASE.or(Flags::NOSCRIPT);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Pubsub, since, handler).flags(flags).categories(Categories::PUBSUB)
}

/// Cluster clients route by the name of a shard channel as they do by a key.
const SHARD_CHANNELS: KeySpec = KeySpec::all(1, Access::NOT_KEY);

pub const COMMANDS: &[Command] = &[
    row("subscribe", -2, "2.0.0", SUBSCRIPTION, Handler::Immediate(subscribe))
        .complexity("O(N) where N is the number of channels given")
        .summary("Subscribes to channels."),
    row("psubscribe", -2, "2.0.0", SUBSCRIPTION, Handler::Immediate(psubscribe))
        .complexity("O(N) where N is the number of patterns given")
        .summary("Subscribes to all channels that match the patterns."),
    row("unsubscribe", -1, "2.0.0", SUBSCRIPTION, Handler::Immediate(unsubscribe))
        .complexity("O(N) where N is the number of channels given")
        .summary("Unsubscribes from the given channels, or from all channels."),
    row("punsubscribe", -1, "2.0.0", SUBSCRIPTION, Handler::Immediate(punsubscribe))
        .complexity("O(N) where N is the number of patterns given")
        .summary("Unsubscribes from the given patterns, or from all patterns."),
    row("ssubscribe", -2, "7.0.0", SUBSCRIPTION, Handler::Immediate(ssubscribe))
        .keys(&[SHARD_CHANNELS])
        .usage("<shardchannel> [<shardchannel> ...]")
        .complexity("O(N) where N is the number of channels given")
        .summary("Subscribes to shard channels, which are separate from ordinary channels."),
    row("sunsubscribe", -1, "7.0.0", SUBSCRIPTION, Handler::Immediate(sunsubscribe))
        .keys(&[SHARD_CHANNELS])
        .usage("[<shardchannel> ...]")
        .complexity("O(N) where N is the number of channels given")
        .summary("Unsubscribes from the given shard channels, or from all shard channels."),
    row("spublish", 3, "7.0.0", BASE.or(Flags::FAST), Handler::Immediate(spublish))
        .keys(&[KeySpec::one(1, Access::NOT_KEY)])
        .usage("<shardchannel> <message>")
        .complexity("O(N) where N is the number of the channel's subscribers")
        .summary("Sends a message to the subscribers of a shard channel and returns their number."),
    row("publish", 3, "2.0.0", BASE.or(Flags::FAST), Handler::Immediate(publish))
        .complexity(
            "O(N+M) where N is the number of the channel's subscribers and M is the number of subscribed patterns",
        )
        .summary("Sends a message to the subscribers of a channel and returns their number."),
    Command::new("pubsub", -2, CommandGroup::Pubsub, "2.8.0", Handler::Container)
        .complexity("Depends on subcommand.")
        .summary("Groups the subcommands that inspect subscriptions.")
        .subcommands(SUBCOMMANDS),
];

const SUBCOMMANDS: &[Command] = &[
    row("channels", -2, "2.8.0", BASE, Handler::Immediate(channels))
        .usage("[<pattern>]")
        .complexity("O(N) where N is the number of channels with subscribers")
        .summary("Returns the channels that have subscribers."),
    row("help", 2, "6.2.0", Flags::LOADING.or(Flags::STALE), Handler::Help)
        .categories(Categories::NONE)
        .summary("Prints this help."),
    row("numpat", 2, "2.8.0", BASE, Handler::Immediate(numpat))
        .summary("Returns the number of distinct patterns that have subscribers."),
    row("numsub", -2, "2.8.0", BASE, Handler::Immediate(numsub))
        .usage("[<channel> ...]")
        .complexity("O(N) where N is the number of channels given")
        .summary("Returns the number of subscribers of each channel."),
    row("shardchannels", -2, "7.0.0", BASE, Handler::Immediate(shardchannels))
        .usage("[<pattern>]")
        .complexity("O(N) where N is the number of channels with subscribers")
        .summary("Returns the shard channels that have subscribers."),
    row("shardnumsub", -2, "7.0.0", BASE, Handler::Immediate(shardnumsub))
        .usage("[<channel> ...]")
        .complexity("O(N) where N is the number of channels given")
        .summary("Returns the number of subscribers of each shard channel."),
];

/// Returns whether a subscribed RESP2 connection may run a command. RESP2 cannot distinguish
/// messages from replies.
pub fn allowed_while_subscribed(name: &str) -> bool {
    matches!(name, "subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe" | "ping" | "quit" | "reset")
        || matches!(name, "ssubscribe" | "sunsubscribe")
        || matches!(name, "key.watch" | "key.unwatch" | "key.progress")
}

fn subscribe(session: &mut Session, request: Request<'_>) -> CommandResult {
    subscribe_to(session, request, SubscriptionKind::Channel, b"subscribe")
}

fn psubscribe(session: &mut Session, request: Request<'_>) -> CommandResult {
    subscribe_to(session, request, SubscriptionKind::Pattern, b"psubscribe")
}

fn unsubscribe(session: &mut Session, request: Request<'_>) -> CommandResult {
    unsubscribe_from(session, request, SubscriptionKind::Channel, b"unsubscribe")
}

fn punsubscribe(session: &mut Session, request: Request<'_>) -> CommandResult {
    unsubscribe_from(session, request, SubscriptionKind::Pattern, b"punsubscribe")
}

fn ssubscribe(session: &mut Session, request: Request<'_>) -> CommandResult {
    subscribe_to(session, request, SubscriptionKind::Shard, b"ssubscribe")
}

fn sunsubscribe(session: &mut Session, request: Request<'_>) -> CommandResult {
    unsubscribe_from(session, request, SubscriptionKind::Shard, b"sunsubscribe")
}

fn subscribe_to(session: &mut Session, request: Request<'_>, kind: SubscriptionKind, label: &[u8]) -> CommandResult {
    for name in request.iter().skip(1) {
        session.subscribe(kind, name);
        confirm(session, kind, label, Some(name));
    }
    Ok(())
}

fn unsubscribe_from(
    session: &mut Session,
    request: Request<'_>,
    kind: SubscriptionKind,
    label: &[u8],
) -> CommandResult {
    let mut names: Vec<Vec<u8>> = request.iter().skip(1).map(<[u8]>::to_vec).collect();
    if names.is_empty() {
        names = session.subscribed(kind);
        if names.is_empty() {
            confirm(session, kind, label, None);
        }
    }
    for name in names {
        session.unsubscribe(kind, &name);
        confirm(session, kind, label, Some(&name));
    }
    Ok(())
}

fn confirm(session: &mut Session, kind: SubscriptionKind, label: &[u8], name: Option<&[u8]>) {
    let info = session.info();
    let count = if kind == SubscriptionKind::Shard { info.shard_subscriptions() } else { info.subscriptions() };
    let mut reply = session.unmuted_reply();
    reply.push(3);
    reply.bulk(label);
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.integer(count as i64);
}

fn publish(session: &mut Session, request: Request<'_>) -> CommandResult {
    publish_to(session, Audience::All, request)
}

fn spublish(session: &mut Session, request: Request<'_>) -> CommandResult {
    publish_to(session, Audience::Shard, request)
}

fn publish_to(session: &mut Session, audience: Audience, request: Request<'_>) -> CommandResult {
    let count = session.publish(audience, request.arg(1), request.arg(2));
    session.reply().integer(count as i64);
    // A publisher that is also subscribed receives the message right after the reply. It cannot be
    // inserted among the replies of an EXEC.
    if session.info().is_running("publish") || session.info().is_running("spublish") {
        session.drain_mailbox();
    }
    Ok(())
}

fn channels(session: &mut Session, request: Request<'_>) -> CommandResult {
    reply_channels(session, Audience::All, request)
}

fn shardchannels(session: &mut Session, request: Request<'_>) -> CommandResult {
    reply_channels(session, Audience::Shard, request)
}

fn reply_channels(session: &mut Session, audience: Audience, request: Request<'_>) -> CommandResult {
    if request.len() > 3 {
        return Err(CommandError::subcommand(request));
    }
    let names = session.pubsub().channels(audience, request.get(2));
    let mut reply = session.reply();
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name));
    Ok(())
}

fn numpat(session: &mut Session, _: Request<'_>) -> CommandResult {
    let [_, patterns, _] = session.pubsub().counts();
    session.reply().integer(patterns as i64);
    Ok(())
}

fn numsub(session: &mut Session, request: Request<'_>) -> CommandResult {
    reply_subscriber_counts(session, Audience::All, request)
}

fn shardnumsub(session: &mut Session, request: Request<'_>) -> CommandResult {
    reply_subscriber_counts(session, Audience::Shard, request)
}

fn reply_subscriber_counts(session: &mut Session, audience: Audience, request: Request<'_>) -> CommandResult {
    let counts: Vec<usize> =
        request.iter().skip(2).map(|name| session.pubsub().subscriber_count(audience, name)).collect();
    let mut reply = session.reply();
    // Not a map, in RESP3 either.
    reply.array(2 * counts.len());
    for (name, count) in request.iter().skip(2).zip(counts) {
        reply.bulk(name);
        reply.integer(count as i64);
    }
    Ok(())
}

/// Replies to PING on a subscribed RESP2 connection. Returns false, without replying, on any other
/// connection.
pub fn try_subscriber_pong(session: &mut Session, request: Request<'_>) -> bool {
    let is_subscriber = session.protocol() == Protocol::Resp2 && session.info().is_subscriber();
    if is_subscriber {
        let mut reply = session.reply();
        reply.array(2);
        reply.bulk(b"pong");
        reply.bulk(request.get(1).unwrap_or_default());
    }
    is_subscriber
}
