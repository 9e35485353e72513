//! Command specifications. Dispatch, arity errors and all COMMAND replies are derived from them.

use std::ops::Range;

use corering_engine::runtime::LocalFuture;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandResult;
use corering_exec::work::WorkResult;
use corering_resp::Request;

/// The connection type of commands that only use keys. It has no values, so no handler can take it.
pub enum NoConnection {}

/// How a command runs. Arity has been checked; arguments count from the command's own name.
///
/// `C` is the type of the client's connection.
pub enum Handler<C = NoConnection> {
    /// Operates on keys. Returns the keys and the operation to run on them.
    Keys(for<'a> fn(&CommandContext, Request<'a>) -> WorkResult<'a>),
    /// Like `Keys`, for one key and a write no larger than the request plus one number. It can be
    /// batched with other commands of its pipeline.
    Batchable(for<'a> fn(&CommandContext, Request<'a>) -> WorkResult<'a>),
    /// Operates on the connection or the server, and completes immediately.
    Immediate(for<'a> fn(&'a mut C, Request<'a>) -> CommandResult),
    /// Like `Immediate`, but may yield to the executor. All earlier requests of the connection have
    /// been replied to.
    Async(for<'a> fn(&'a mut C, Request<'a>) -> LocalFuture<'a, CommandResult>),
    /// The `HELP` subcommand, which lists its siblings.
    Help,
    /// Only its subcommands run.
    Container,
}

impl<C> Clone for Handler<C> {
    fn clone(&self) -> Handler<C> {
        *self
    }
}

impl<C> Copy for Handler<C> {}

impl<C> Handler<C> {
    pub fn key_handler(&self) -> Option<for<'a> fn(&CommandContext, Request<'a>) -> WorkResult<'a>> {
        match self {
            Handler::Keys(handler) | Handler::Batchable(handler) => Some(*handler),
            Handler::Immediate(_) | Handler::Async(_) | Handler::Help | Handler::Container => None,
        }
    }
}

macro_rules! bits {
    ($(#[$doc:meta])* $type:ident { $($(#[$item_doc:meta])* $name:ident = $bit:literal => $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub struct $type(pub u32);

        impl $type {
            pub const NONE: $type = $type(0);
            $($(#[$item_doc])* pub const $name: $type = $type(1 << $bit);)*

            pub const fn or(self, other: $type) -> $type {
                $type(self.0 | other.0)
            }

            pub const fn has(self, other: $type) -> bool {
                self.0 & other.0 != 0
            }

            /// Returns every flag with its name.
            pub fn all() -> impl Iterator<Item = (&'static str, $type)> {
                [$(($text, $type::$name)),*].into_iter()
            }

            /// Returns the names of the flags that are set, in Redis's order.
            pub fn names(self) -> Vec<&'static str> {
                let mut names = Vec::new();
                $(if self.has($type::$name) { names.push($text); })*
                names
            }
        }
    };
}

bits! {
    /// Command flags.
    Flags {
        WRITE = 0 => "write",
        READONLY = 1 => "readonly",
        DENYOOM = 2 => "denyoom",
        ADMIN = 3 => "admin",
        NOSCRIPT = 4 => "noscript",
        LOADING = 5 => "loading",
        STALE = 6 => "stale",
        FAST = 7 => "fast",
        NO_AUTH = 8 => "no_auth",
        NO_ASYNC_LOADING = 9 => "no_async_loading",
        NO_MULTI = 10 => "no_multi",
        ALLOW_BUSY = 11 => "allow_busy",
        PUBSUB = 12 => "pubsub",
        SKIP_SLOWLOG = 13 => "skip_slowlog",
        SKIP_MONITOR = 14 => "skip_monitor",
        NO_MANDATORY_KEYS = 15 => "no_mandatory_keys",
        MOVABLEKEYS = 16 => "movablekeys",
        BLOCKING = 17 => "blocking",
        ASKING = 18 => "asking",
    }
}

bits! {
    /// ACL categories.
    Categories {
        KEYSPACE = 0 => "@keyspace",
        READ = 1 => "@read",
        WRITE = 2 => "@write",
        SET = 3 => "@set",
        SORTED_SET = 4 => "@sortedset",
        LIST = 5 => "@list",
        HASH = 6 => "@hash",
        STRING = 7 => "@string",
        BITMAP = 8 => "@bitmap",
        HYPERLOGLOG = 9 => "@hyperloglog",
        GEO = 10 => "@geo",
        STREAM = 11 => "@stream",
        PUBSUB = 12 => "@pubsub",
        ADMIN = 13 => "@admin",
        FAST = 14 => "@fast",
        SLOW = 15 => "@slow",
        BLOCKING = 16 => "@blocking",
        DANGEROUS = 17 => "@dangerous",
        CONNECTION = 18 => "@connection",
        TRANSACTION = 19 => "@transaction",
        SCRIPTING = 20 => "@scripting",
        LOCK = 21 => "@lock",
        QUEUE = 22 => "@queue",
        SAGA = 23 => "@saga",
        CACHE = 24 => "@cache",
    }
}

bits! {
    /// Key specification flags: how a command accesses a key.
    Access {
        RO = 0 => "RO",
        RW = 1 => "RW",
        OW = 2 => "OW",
        RM = 3 => "RM",
        ACCESS = 4 => "access",
        UPDATE = 5 => "update",
        INSERT = 6 => "insert",
        DELETE = 7 => "delete",
        VARIABLE = 8 => "variable_flags",
        /// The argument is a channel name, which clients use for routing.
        NOT_KEY = 9 => "not_key",
        /// The command may have further keys that no specification finds.
        INCOMPLETE = 10 => "incomplete",
    }
}

/// A key specification: the positions of a run of keys among a command's arguments.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    pub access: Access,
    pub first: usize,
    /// Offset of the last key from the first. If negative, its offset from the end of the
    /// arguments.
    pub last: i64,
    pub step: usize,
    pub notes: Option<&'static str>,
    /// The argument at `first` is the number of keys that follow it.
    pub counted: bool,
    /// The keys follow this keyword, which appears at `first` or later. There is one key, unless
    /// `last` is negative: then the keys run to the end of the arguments (see `halved`).
    pub keyword: Option<&'static str>,
    /// Only the first half of the arguments after the keyword are keys.
    pub halved: bool,
    /// Clients are to search backwards for the keyword, starting at this offset from the end. 0
    /// means forwards.
    pub from_end: usize,
    /// The specification is reported to clients as `unknown`: no rule finds the keys.
    pub unknown: bool,
    /// Locates the single key of a command whose options may be reordered, repeated or absent. If
    /// `keyword` is set, the key counts only if it follows that keyword.
    pub find: Option<fn(Request<'_>) -> Option<usize>>,
    /// The command's own parser, for a run of keys after options. A search for the keyword could
    /// stop at an option's value.
    pub parser: Option<KeyParser>,
}

/// Returns the positions of a run of keys, or `None` if the command rejects the request.
pub type KeyParser = fn(Request<'_>) -> Option<Range<usize>>;

/// Returns what a request needs permission for in addition to its keys: lock names and key
/// prefixes.
pub type ExtraKeys = for<'a> fn(Request<'a>) -> Vec<corering_acl::KeyRequirement<'a>>;

impl KeySpec {
    pub const fn one(first: usize, access: Access) -> KeySpec {
        KeySpec {
            access,
            first,
            last: 0,
            step: 1,
            notes: None,
            counted: false,
            keyword: None,
            halved: false,
            from_end: 0,
            unknown: false,
            find: None,
            parser: None,
        }
    }

    /// Every `step`th argument, starting with the first.
    pub const fn all(step: usize, access: Access) -> KeySpec {
        KeySpec { last: -1, step, ..KeySpec::one(1, access) }
    }

    /// The argument at position `count` is the number of keys that follow it.
    pub const fn counted(count: usize, access: Access) -> KeySpec {
        KeySpec { counted: true, ..KeySpec::one(count, access) }
    }

    /// The first half of the arguments after a keyword: the streams of XREAD and XREADGROUP.
    pub const fn first_half_after(keyword: &'static str, from: usize, access: Access) -> KeySpec {
        KeySpec { keyword: Some(keyword), last: -1, halved: true, ..KeySpec::one(from, access) }
            .parsed_by(super::stream::streams::stream_keys)
    }

    /// All arguments after a keyword, as located by the command's parser.
    pub const fn all_after(keyword: &'static str, from_end: usize, access: Access, parser: KeyParser) -> KeySpec {
        KeySpec { keyword: Some(keyword), last: -1, from_end, ..KeySpec::one(1, access) }.parsed_by(parser)
    }

    /// The single argument after a keyword that appears at `from` or later.
    pub const fn one_after(keyword: &'static str, from: usize, access: Access) -> KeySpec {
        KeySpec { keyword: Some(keyword), ..KeySpec::one(from, access) }
    }

    /// Keys that the command derives itself and that the request does not name.
    pub const fn unknown(access: Access) -> KeySpec {
        KeySpec { unknown: true, ..KeySpec::one(0, access) }
    }

    pub const fn parsed_by(mut self, parser: KeyParser) -> KeySpec {
        self.parser = Some(parser);
        self
    }

    pub const fn found_by(mut self, find: fn(Request<'_>) -> Option<usize>) -> KeySpec {
        self.find = Some(find);
        self
    }

    pub const fn noted(mut self, notes: &'static str) -> KeySpec {
        self.notes = Some(notes);
        self
    }

    /// Returns the positions of the keys among a command's arguments.
    pub fn positions(&self, request: Request<'_>) -> impl Iterator<Item = usize> + use<> {
        let argc = request.len();
        let (first, end) = if let Some(parsed) = self.parser.and_then(|parser| parser(request)) {
            (parsed.start, parsed.end)
        } else if let Some(find) = self.find {
            let follows_keyword = |at: &usize| {
                self.keyword.is_none_or(|keyword| request.arg(at - 1).eq_ignore_ascii_case(keyword.as_bytes()))
            };
            find(request).filter(follows_keyword).map_or((0, 0), |at| (at, at + 1))
        } else if let Some(keyword) = self.keyword {
            let is_keyword = |at: &usize| request.arg(*at).eq_ignore_ascii_case(keyword.as_bytes());
            let first = (self.first..argc).find(is_keyword).map_or(argc, |at| at + 1);
            let key_count = if self.halved { (argc - first) / 2 } else { argc - first };
            (first, if self.last < 0 { first + key_count } else { argc.min(first + 1) })
        } else if self.unknown {
            (0, 0)
        } else if self.counted {
            (self.first + 1, (self.first + 1).saturating_add(self.counted_args(request).unwrap_or(0)).min(argc))
        } else if self.last >= 0 {
            (self.first, self.first + self.last as usize + 1)
        } else {
            (self.first, (argc + 1).saturating_sub(self.last.unsigned_abs() as usize))
        };
        (first..end).step_by(self.step)
    }

    /// Returns the number of arguments occupied by the counted keys and their values.
    fn counted_args(&self, request: Request<'_>) -> Option<usize> {
        let count: usize = std::str::from_utf8(request.arg(self.first)).ok()?.parse().ok()?;
        Some(count.saturating_mul(self.step))
    }

    /// Returns whether the key count is not a number, or exceeds the keys in the request.
    pub fn has_invalid_count(&self, request: Request<'_>) -> bool {
        self.counted && self.counted_args(request).is_none_or(|count| count >= request.len().saturating_sub(self.first))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandGroup {
    String,
    Generic,
    Connection,
    Server,
    Pubsub,
    Lock,
    Queue,
    Saga,
    Transactions,
    Scripting,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
    Bitmap,
    HyperLogLog,
    Geo,
}

impl CommandGroup {
    pub fn name(self) -> &'static str {
        match self {
            CommandGroup::String => "string",
            CommandGroup::Generic => "generic",
            CommandGroup::Connection => "connection",
            CommandGroup::Server => "server",
            CommandGroup::Pubsub => "pubsub",
            CommandGroup::Lock => "lock",
            CommandGroup::Queue => "queue",
            CommandGroup::Saga => "saga",
            CommandGroup::Transactions => "transactions",
            CommandGroup::Scripting => "scripting",
            CommandGroup::Hash => "hash",
            CommandGroup::List => "list",
            CommandGroup::Set => "set",
            CommandGroup::SortedSet => "sorted-set",
            CommandGroup::Bitmap => "bitmap",
            CommandGroup::HyperLogLog => "hyperloglog",
            CommandGroup::Stream => "stream",
            CommandGroup::Geo => "geo",
        }
    }
}

/// The tips of a command that clients send to every node.
pub const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

/// One command or subcommand.
pub struct Command<C: 'static = NoConnection> {
    pub name: &'static str,
    /// Number of arguments, including the command name. A negative value is a minimum.
    pub arity: i32,
    pub flags: Flags,
    /// Categories in addition to those that the flags imply.
    pub categories: Categories,
    pub keys: &'static [KeySpec],
    /// Must use the parser that the handler uses.
    pub extra_keys: Option<ExtraKeys>,
    /// For a Corering-specific command on ordinary keys: the Redis commands that give the same
    /// access. A category of Redis allows it only together with them.
    pub equivalents: &'static [&'static str],
    pub group: CommandGroup,
    pub since: &'static str,
    pub summary: &'static str,
    /// Differences from Redis, in Markdown, for docs/commands.md.
    pub differs: &'static str,
    /// Further reference text for a Corering-specific command, in Markdown.
    pub details: &'static str,
    pub complexity: &'static str,
    /// The argument syntax that HELP and COMMAND DOCS show after the name.
    pub usage: &'static str,
    pub tips: &'static [&'static str],
    pub subcommands: &'static [Command<C>],
    pub handler: Handler<C>,
}

impl Command {
    /// Returns the same command for a server whose connections have type `C`. The list of
    /// subcommands is leaked, so call it once, when the command table is built.
    pub fn for_connection<C>(&self) -> Command<C> {
        let handler = match self.handler {
            Handler::Keys(handler) => Handler::Keys(handler),
            Handler::Batchable(handler) => Handler::Batchable(handler),
            Handler::Help => Handler::Help,
            Handler::Container => Handler::Container,
            Handler::Immediate(_) | Handler::Async(_) => {
                unreachable!("{} takes a connection that cannot exist", self.name)
            }
        };
        Command {
            name: self.name,
            arity: self.arity,
            flags: self.flags,
            categories: self.categories,
            keys: self.keys,
            extra_keys: self.extra_keys,
            equivalents: self.equivalents,
            group: self.group,
            since: self.since,
            summary: self.summary,
            differs: self.differs,
            details: self.details,
            complexity: self.complexity,
            usage: self.usage,
            tips: self.tips,
            subcommands: self.subcommands.iter().map(Command::for_connection).collect::<Vec<_>>().leak(),
            handler,
        }
    }
}

impl<C> Command<C> {
    pub const fn new(
        name: &'static str,
        arity: i32,
        group: CommandGroup,
        since: &'static str,
        handler: Handler<C>,
    ) -> Command<C> {
        Command {
            name,
            arity,
            flags: Flags::NONE,
            categories: Categories::NONE,
            keys: &[],
            extra_keys: None,
            equivalents: &[],
            group,
            since,
            summary: "",
            differs: "",
            details: "",
            complexity: "O(1)",
            usage: "",
            tips: &[],
            subcommands: &[],
            handler,
        }
    }

    pub const fn flags(mut self, flags: Flags) -> Command<C> {
        self.flags = flags;
        self
    }

    pub const fn categories(mut self, categories: Categories) -> Command<C> {
        self.categories = categories;
        self
    }

    pub const fn keys(mut self, keys: &'static [KeySpec]) -> Command<C> {
        self.keys = keys;
        self
    }

    pub const fn extra_keys(mut self, extra_keys: ExtraKeys) -> Command<C> {
        self.extra_keys = Some(extra_keys);
        self
    }

    pub const fn equivalents(mut self, equivalents: &'static [&'static str]) -> Command<C> {
        self.equivalents = equivalents;
        self
    }

    pub const fn summary(mut self, summary: &'static str) -> Command<C> {
        self.summary = summary;
        self
    }

    pub const fn differs(mut self, differs: &'static str) -> Command<C> {
        self.differs = differs;
        self
    }

    pub const fn details(mut self, details: &'static str) -> Command<C> {
        self.details = details;
        self
    }

    pub const fn complexity(mut self, complexity: &'static str) -> Command<C> {
        self.complexity = complexity;
        self
    }

    pub const fn usage(mut self, usage: &'static str) -> Command<C> {
        self.usage = usage;
        self
    }

    pub const fn tips(mut self, tips: &'static [&'static str]) -> Command<C> {
        self.tips = tips;
        self
    }

    pub const fn subcommands(mut self, subcommands: &'static [Command<C>]) -> Command<C> {
        self.subcommands = subcommands;
        self
    }

    pub fn accepts_argc(&self, argc: usize) -> bool {
        let min_argc = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { argc >= min_argc } else { argc == min_argc }
    }

    /// Returns the explicit categories and those that the flags imply.
    pub fn all_categories(&self) -> Categories {
        let mut all = self.categories;
        if self.flags.has(Flags::WRITE) {
            all = all.or(Categories::WRITE);
        }
        if self.flags.has(Flags::READONLY) && self.group != CommandGroup::Scripting {
            all = all.or(Categories::READ);
        }
        if self.flags.has(Flags::ADMIN) {
            all = all.or(Categories::ADMIN).or(Categories::DANGEROUS);
        }
        all.or(if self.flags.has(Flags::FAST) { Categories::FAST } else { Categories::SLOW })
    }

    /// Returns the legacy (first key, last key, step) triple that older clients read.
    pub fn key_range(&self) -> (i64, i64, i64) {
        let Some(first) = self.keys.first().filter(|keys| !keys.counted && keys.keyword.is_none()) else {
            return (0, 0, 0);
        };
        let plain = self.keys.iter().filter(|keys| !keys.counted && !keys.unknown && keys.keyword.is_none());
        let last = plain.map(|keys| if keys.last < 0 { keys.last } else { keys.first as i64 + keys.last });
        let last = last.reduce(|a, b| if a < 0 || b < 0 { a.min(b) } else { a.max(b) }).unwrap_or(0);
        (first.first as i64, last, first.step as i64)
    }
}
