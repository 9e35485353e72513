//! `INCREX`: a bounded increment that also sets the key's TTL, for example for rate limiters.
//!
//! Guards: an increment that is rejected for exceeding its bounds changes neither the value nor the
//! TTL, and creates no key.

use corering_engine::Expiry;
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::Event as KeyEvent;
use corering_exec::work::{Work, WorkResult};
use corering_resp::long_double::LongDouble;
use corering_resp::{Reply, ReplyFormat, Request, parse_i64};

use super::options::{ExpiryOption, parse_expiry_option};
use crate::args::require_string;

/// The arithmetic of `BYINT` or of `BYFLOAT`.
trait Number: Copy + Send + 'static {
    const ZERO: Self;
    const EVENT: KeyEvent;
    /// The end of the error message for text that cannot be parsed.
    const INVALID: &str;
    const UNREPRESENTABLE: &str;

    fn parse(text: &[u8]) -> Option<Self>;
    /// The lowest and the highest value that a key can hold.
    fn limits() -> (Self, Self);
    /// The sum may lie beyond the limits.
    fn plus(self, other: Self) -> Self;
    fn negated(self) -> Self;
    fn is_below(self, other: Self) -> bool;
    fn is_within_limits(self) -> bool;
    fn print(self) -> String;
    fn reply(self, reply: &mut Reply<'_>);
}

/// 64-bit integers, widened so that their sums cannot overflow.
impl Number for i128 {
    const ZERO: i128 = 0;
    const EVENT: KeyEvent = KeyEvent::IncrBy;
    const INVALID: &str = "is not an integer or out of range";
    const UNREPRESENTABLE: &str = "ERR applied increment would overflow";

    fn parse(text: &[u8]) -> Option<i128> {
        parse_i64(text).map(i128::from)
    }

    fn limits() -> (i128, i128) {
        (i64::MIN.into(), i64::MAX.into())
    }

    fn plus(self, other: i128) -> i128 {
        self + other
    }

    fn negated(self) -> i128 {
        -self
    }

    fn is_below(self, other: i128) -> bool {
        self < other
    }

    fn is_within_limits(self) -> bool {
        i64::try_from(self).is_ok()
    }

    fn print(self) -> String {
        self.to_string()
    }

    fn reply(self, reply: &mut Reply<'_>) {
        reply.integer(self as i64);
    }
}

impl Number for LongDouble {
    const ZERO: LongDouble = LongDouble::ZERO;
    const EVENT: KeyEvent = KeyEvent::IncrByFloat;
    const INVALID: &str = "is not a valid float";
    const UNREPRESENTABLE: &str = "ERR applied increment would be Infinity";

    fn parse(text: &[u8]) -> Option<LongDouble> {
        LongDouble::parse(text)
    }

    fn limits() -> (LongDouble, LongDouble) {
        let max = LongDouble::parse(b"0xffffffffffffffffp16320").expect("the largest finite long double must parse");
        (max.negated(), max)
    }

    fn plus(self, other: LongDouble) -> LongDouble {
        LongDouble::plus(self, other)
    }

    fn negated(self) -> LongDouble {
        LongDouble::negated(self)
    }

    fn is_below(self, other: LongDouble) -> bool {
        LongDouble::is_less_than(self, other)
    }

    fn is_within_limits(self) -> bool {
        self.is_finite()
    }

    fn print(self) -> String {
        LongDouble::print(self).unwrap_or_default()
    }

    fn reply(self, reply: &mut Reply<'_>) {
        reply.number(&Number::print(self));
    }
}

/// The unparsed option values. No option may be repeated.
#[derive(Default)]
struct IncrexOptions<'a> {
    by: Option<&'a [u8]>,
    is_float: bool,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    time: Option<(ExpiryOption, &'a [u8])>,
    persists: bool,
    /// ENX: a key that has an expiry keeps it.
    keeps_expiry: bool,
}

impl<'a> IncrexOptions<'a> {
    fn parse(args: Request<'a>) -> Result<IncrexOptions<'a>, CommandError> {
        let (mut options, mut args) = (IncrexOptions::default(), args.iter());
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(CommandError::SYNTAX);
            let has_expiry = options.time.is_some() || options.persists;
            match arg.to_ascii_lowercase().as_slice() {
                by @ (b"byint" | b"byfloat") if options.by.is_none() => {
                    (options.by, options.is_float) = (Some(value()?), by == b"byfloat");
                }
                b"lbound" if options.lower.is_none() => options.lower = Some(value()?),
                b"ubound" if options.upper.is_none() => options.upper = Some(value()?),
                b"saturate" if !options.saturates => options.saturates = true,
                b"enx" if !options.keeps_expiry && !options.persists => options.keeps_expiry = true,
                b"persist" if !has_expiry && !options.keeps_expiry => options.persists = true,
                _ => {
                    options.time =
                        Some((parse_expiry_option(arg).filter(|_| !has_expiry).ok_or(CommandError::SYNTAX)?, value()?))
                }
            }
        }
        Ok(options)
    }
}

struct Increment<N> {
    by: N,
    lower: N,
    upper: N,
    saturates: bool,
    expiry: Option<Expiry>,
    keeps_expiry: bool,
}

fn parse_number<N: Number>(subject: &str, text: &[u8]) -> Result<N, CommandError> {
    N::parse(text).ok_or_else(|| CommandError::text(format!("ERR {subject} {}", N::INVALID)))
}

impl<N: Number> Increment<N> {
    fn new(options: &IncrexOptions<'_>, now_ms: u64) -> Result<Increment<N>, CommandError> {
        let (min, max) = N::limits();
        let lower = options.lower.map_or(Ok(min), |text| parse_number("LBOUND", text))?;
        let upper = options.upper.map_or(Ok(max), |text| parse_number("UBOUND", text))?;
        let by: N = parse_number("Increment", options.by.unwrap_or(b"1"))?;
        if !by.is_within_limits() {
            return Err(CommandError::fixed("ERR BYFLOAT increment cannot be Infinity"));
        }
        if upper.is_below(lower) {
            return Err(CommandError::fixed("ERR LBOUND can't be greater than UBOUND"));
        }
        let expiry = options.time.map(|(time, text)| time.expiry(text, now_ms, "increx")).transpose()?;
        if options.keeps_expiry && expiry.is_none() {
            return Err(CommandError::fixed("ERR ENX flag requires an expiration"));
        }
        let expiry = expiry.or(options.persists.then_some(Expiry::NEVER));
        Ok(Increment { by, lower, upper, saturates: options.saturates, expiry, keeps_expiry: options.keeps_expiry })
    }

    /// Returns the key's new value and the increment that was applied.
    fn apply(&self, cell: &mut KeyCell<'_, '_>) -> Result<[N; 2], CommandError> {
        let found = cell.get_full()?.map(require_string).transpose()?;
        let (exists, current) = (found.is_some(), found.map_or(Expiry::NEVER, |value| value.expiry));
        let before = found.map_or(Ok(N::ZERO), |value| parse_number("value", value.bytes))?;
        if !before.is_within_limits() {
            return Err(CommandError::fixed("ERR value cannot be Infinity"));
        }
        let sum = before.plus(self.by);
        let bound = sum.is_below(self.lower).then_some(self.lower).or(self.upper.is_below(sum).then_some(self.upper));
        if !self.saturates && (bound.is_some() || !sum.is_within_limits()) {
            return Ok([before, N::ZERO]);
        }
        let after = bound.unwrap_or(sum);
        let applied = after.plus(before.negated());
        if !applied.is_within_limits() {
            return Err(CommandError::fixed(N::UNREPRESENTABLE));
        }
        let text = after.print();
        match self.expiry.filter(|_| !self.keeps_expiry || current.is_never()) {
            Some(expiry) if expiry.is_past(cell.issued_ms()) => {
                if exists {
                    cell.delete()?;
                }
            }
            Some(expiry) if !expiry.is_never() => {
                cell.put_with_event(N::EVENT, text.as_bytes(), expiry)?;
                cell.notify_expire(expiry);
            }
            expiry => {
                cell.put_with_event(N::EVENT, text.as_bytes(), current)?;
                if expiry.is_some() && !current.is_never() {
                    cell.set_expiry(Expiry::NEVER)?;
                }
            }
        }
        Ok([after, applied])
    }

    fn into_work(self, key: &[u8], form: ReplyFormat) -> WorkResult<'_> {
        Work::update(key, move |cell| {
            let (numbers, mut bytes) = (self.apply(cell)?, Vec::new());
            let mut reply = Reply::new(&mut bytes, form);
            reply.array(numbers.len());
            numbers.into_iter().for_each(|number| number.reply(&mut reply));
            Ok(Response::Raw(bytes))
        })
    }
}

pub fn increx<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (options, key) = (IncrexOptions::parse(request.skip(2))?, request.arg(1));
    if options.is_float {
        Increment::<LongDouble>::new(&options, ctx.wall_ms())?.into_work(key, ctx.form())
    } else {
        Increment::<i128>::new(&options, ctx.wall_ms())?.into_work(key, ctx.form())
    }
}
