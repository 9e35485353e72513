//! XREAD and XREADGROUP over groups: one read for each stream.

use corering_exec::attempt::ScriptAttempt;
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_resp::{OwnedRequest, Protocol, Reply, Request};

use super::{Division, Outcome, Spanning, command, to_value};
use crate::command::table::{self, CommandEntry};

fn stream_count(entry: &CommandEntry, request: Request<'_>) -> usize {
    entry.command.keys[0].positions(request).count()
}

impl Spanning {
    /// For a command that has found nothing in this attempt: the same, with the last IDs of the
    /// streams in place of XREAD's `$` and `+`.
    pub async fn pin_last_ids(
        &mut self,
        ctx: &CommandContext,
        attempt: &mut ScriptAttempt,
        request: Request<'_>,
    ) -> Outcome<OwnedRequest> {
        let entry = table::find_for_request(request).filter(|entry| entry.command.name == "xread");
        let count = entry.map_or(0, |entry| stream_count(entry, request));
        let values = CommandContext { is_script: true, protocol: Protocol::Resp2, ..ctx.clone() };
        let mut args = Vec::from_iter(request.iter().map(<[u8]>::to_vec));
        for at in (args.len() - count..args.len()).filter(|at| matches!(request.arg(*at), b"$" | b"+")) {
            let info = command(&[b"xinfo", b"stream", request.arg(at - count)]);
            let info = to_value(self.run(&values, attempt, info.request()).await?).ok();
            let mut fields = info.iter().flat_map(|info| info.as_array().unwrap_or_default().as_chunks::<2>().0);
            let last = fields.find(|field| field[0].as_bytes() == Some(b"last-generated-id"));
            args[at] = last.and_then(|field| field[1].as_bytes()).unwrap_or(b"0").to_vec();
        }
        Ok(OwnedRequest::from_args(&args))
    }
}

impl Division<'_> {
    pub(super) async fn read_streams(&mut self, entry: &CommandEntry, request: Request<'_>) -> Outcome {
        let (args, count) = (Vec::from_iter(request.iter()), stream_count(entry, request));
        let (options, rest) = args.split_at(args.len() - 2 * count);
        let mut streams = Vec::from_iter((0..count).map(|at| [rest[at], rest[count + at]]));
        // An error reply must come before the first read that changes a consumer group.
        if let Some(at) = options.iter().position(|word| word.eq_ignore_ascii_case(b"group")) {
            for [key, id] in streams.clone() {
                if matches!(id, b"$" | b"+")
                    || to_value(self.call(&[b"xpending", key, options[at + 1], b"-", b"+", b"1"]).await?).is_err()
                    || id != b">"
                        && to_value(self.call(&[b"xread", b"count", b"1", b"streams", key, id]).await?).is_err()
                {
                    streams.insert(0, [key, id]);
                    break;
                }
            }
        }
        let form = self.ctx.form();
        let header = |len| {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, form);
            if form.is_resp3() {
                reply.map(len)
            } else {
                reply.array(len)
            }
            bytes
        };
        let (mut found, mut nothing) = (Vec::new(), Response::Null);
        for stream in streams {
            match self.reply_of(&[options, &stream].concat()).await? {
                response if self.is_empty(&response) => nothing = response,
                Response::Raw(mut bytes) if bytes.starts_with(&header(1)) => {
                    found.push(bytes.split_off(header(1).len()))
                }
                Response::Failed(error) if entry.command.name == "xreadgroup" && !found.is_empty() => {
                    return Err(error);
                }
                error => return Ok(error),
            }
        }
        if found.is_empty() {
            return Ok(nothing);
        }
        found.insert(0, header(found.len()));
        let join = |reply: &mut Reply<'_>| {
            found.iter().for_each(|part| reply.raw(part));
            Ok(())
        };
        match self.ctx.reply_limits().respond(self.ctx.form(), join) {
            // Entries that the consumer does not get must not become pending.
            Response::Failed(error) if entry.command.name == "xreadgroup" => Err(error),
            response => Ok(response),
        }
    }
}
