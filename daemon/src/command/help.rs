//! The HELP subcommand of container commands.

use corering_exec::errors::CommandResult;
use corering_resp::Request;

use super::table;
use crate::connection::Session;

/// Replies with the usage and summary of each subcommand.
pub fn reply_help(session: &mut Session, request: Request<'_>) -> CommandResult {
    let parent = table::find(request.arg(0)).expect("the request was resolved to a subcommand").command;
    let container = parent.name.to_ascii_uppercase();
    let mut lines = vec![format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
    for command in parent.subcommands {
        let name = command.name.to_ascii_uppercase();
        lines.push(if command.usage.is_empty() { name } else { format!("{name} {}", command.usage) });
        lines.push(format!("    {}", command.summary));
    }
    let mut reply = session.reply();
    reply.array(lines.len());
    for line in lines {
        reply.simple(&line);
    }
    Ok(())
}
