//! Decides what becomes of a source's command that involves data which this server lacks.
//!
//! Guards: leaving unsupported data out never leaves a supported key with an outdated value. A
//! command for which that cannot be ensured stops the move.

use corering_exec::config::DATABASES;
use corering_resp::{Request, parse_u64};

/// What to do with a command.
#[derive(PartialEq, Eq, Debug)]
pub enum Verdict<'a> {
    Run,
    /// It replaces this key of this database with a value that may have been left out. The key is
    /// deleted first.
    Replace(u64, &'a [u8]),
    /// It changes only this missing database.
    Skip(u64),
    /// It moves this key of the selected database into this missing one.
    MoveOut(&'a [u8], u64),
    /// It exchanges the first database with the second, which is missing.
    Swap(u64, u64),
    /// It brings a key out of this missing database.
    Stop(u64),
}

pub fn exists(database: u64) -> bool {
    database < DATABASES.into()
}

/// `selected` is the source's current database.
pub fn judge(request: Request<'_>, selected: u64) -> Verdict<'_> {
    let is = |name: &str| request.arg(0).eq_ignore_ascii_case(name.as_bytes());
    let number = |at: usize| request.get(at).and_then(parse_u64);
    let option = |word: &str| (3..request.len()).find(|at| request.arg(*at).eq_ignore_ascii_case(word.as_bytes()));
    if is("swapdb")
        && let Some((a, b)) = number(1).zip(number(2))
    {
        return if exists(a.max(b)) { Verdict::Run } else { Verdict::Swap(a.min(b), a.max(b)) };
    }
    let global = ["multi", "exec", "ping", "replconf", "publish", "spublish", "function", "flushall"];
    if global.into_iter().any(is) {
        return Verdict::Run;
    }
    let target = if is("move") { number(2) } else { is("copy").then(|| number(option("db")? + 1)).flatten() };
    let target = target.unwrap_or(selected);
    match (exists(selected), exists(target)) {
        (false, true) => Verdict::Stop(selected),
        (true, false) if is("move") => Verdict::MoveOut(request.arg(1), target),
        (_, false) => Verdict::Skip(target),
        _ if request.len() < 3 => Verdict::Run,
        _ if is("rename") && request.arg(1) != request.arg(2) => Verdict::Replace(target, request.arg(2)),
        _ if is("copy") && option("replace").is_some() => Verdict::Replace(target, request.arg(2)),
        _ if (is("restore") || is("restore-asking")) && option("replace").is_some() => {
            Verdict::Replace(target, request.arg(1))
        }
        _ => Verdict::Run,
    }
}

/// Whether an unknown command changes only values of a type that this server lacks: a module's type,
/// an array or a vector set. Any other may be `TRIMSLOTS`, or a renamed `FLUSHALL`. `name` is in
/// upper case.
pub fn is_of_missing_type(name: &str) -> bool {
    const WRITES: [&str; 10] =
        ["ARDEL", "ARDELRANGE", "ARINSERT", "ARMSET", "ARRING", "ARSEEK", "ARSET", "VADD", "VREM", "VSETATTR"];
    name.contains('.') || WRITES.contains(&name)
}
