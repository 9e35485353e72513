//! Geospatial commands. A geospatial index is a sorted set whose scores are geohashes.
//!
//! Guards: the stored value is an ordinary sorted set with the same scores as in Redis, so data can
//! be moved between the two.

mod area;
mod hash;
mod search;

use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{KeyView, SORTED_SET};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request, parse_float};

use self::hash::Point;
use super::sorted_sets;
use super::sorted_sets::{SCORES, get_score};
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Geo, since, handler).flags(flags).categories(Categories::GEO).keys(GET)
}

const READ: Flags = Flags::READONLY;
const WRITE: Flags = Flags::WRITE.or(Flags::DENYOOM);
const READ_ACCESS: Access = Access::RO.or(Access::ACCESS);
const STORE_ACCESS: Access = Access::OW.or(Access::UPDATE);
/// The destination named by the last STORE or STOREDIST option, if it follows this keyword.
const fn store_key_spec(keyword: &'static str, from: usize) -> KeySpec {
    let is_by_member = from == 5;
    let find = if is_by_member { search::georadiusbymember_store_key } else { search::georadius_store_key };
    KeySpec::one_after(keyword, from, STORE_ACCESS).found_by(find)
}

const GET: &[KeySpec] = &[KeySpec::one(1, READ_ACCESS)];
const GET_OR_STORE: &[KeySpec] =
    &[KeySpec::one(1, READ_ACCESS), store_key_spec("STORE", 6), store_key_spec("STOREDIST", 6)];

const PER_MEMBER: &str = "O(N log(M)) where N is the number of members given and M is the size of the sorted set";
const SEARCH: &str = "O(N+log(M)) where N is the number of members in the geohash cells that cover the area and M is the size of the sorted set";

pub const COMMANDS: &[Command] = &[
    row("geoadd", -5, "3.2.0", WRITE, Handler::Batchable(geoadd))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::UPDATE))])
        .usage("<key> [NX | XX] [CH] <longitude> <latitude> <member> [<longitude> <latitude> <member> ...]")
        .complexity(PER_MEMBER)
        .summary("Adds members with their coordinates, or updates the coordinates."),
    row("geodist", -4, "3.2.0", READ, Handler::Batchable(geodist))
        .usage("<key> <member1> <member2> [M | KM | FT | MI]")
        .summary("Measures the distance from one member to another."),
    row("geohash", -2, "3.2.0", READ, Handler::Batchable(geohash))
        .usage("<key> [<member> ...]")
        .complexity(PER_MEMBER)
        .summary("Returns the positions of members as standard 11-character geohashes."),
    row("geopos", -2, "3.2.0", READ, Handler::Batchable(geopos))
        .usage("<key> [<member> ...]")
        .complexity(PER_MEMBER)
        .summary("Returns the coordinates of members."),
    row("georadius", -6, "3.2.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(search::georadius))
        .keys(GET_OR_STORE)
        .usage("<key> <longitude> <latitude> <radius> M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT <count> [ANY]] [ASC | DESC] [STORE <key> | STOREDIST <key>]")
        .complexity(SEARCH)
        .summary("Returns or stores the members within a radius of a point."),
    row("georadiusbymember", -5, "3.2.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(search::georadiusbymember))
        .keys(&[KeySpec::one(1, READ_ACCESS), store_key_spec("STORE", 5), store_key_spec("STOREDIST", 5)])
        .usage("<key> <member> <radius> M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT <count> [ANY]] [ASC | DESC] [STORE <key> | STOREDIST <key>]")
        .complexity(SEARCH)
        .summary("Returns or stores the members within a radius of another member."),
    row("georadius_ro", -6, "3.2.10", READ, Handler::Keys(search::georadius_ro))
        .usage("<key> <longitude> <latitude> <radius> M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT <count> [ANY]] [ASC | DESC]")
        .complexity(SEARCH)
        .summary("Returns the members within a radius of a point."),
    row("georadiusbymember_ro", -5, "3.2.10", READ, Handler::Keys(search::georadiusbymember_ro))
        .usage("<key> <member> <radius> M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT <count> [ANY]] [ASC | DESC]")
        .complexity(SEARCH)
        .summary("Returns the members within a radius of another member."),
    row("geosearch", -7, "6.2.0", READ, Handler::Keys(search::geosearch))
        .usage("<key> (FROMMEMBER <member> | FROMLONLAT <longitude> <latitude>) (BYRADIUS <radius> M | KM | FT | MI | BYBOX <width> <height> M | KM | FT | MI) [ASC | DESC] [COUNT <count> [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]")
        .complexity(SEARCH)
        .differs("As in Valkey, `BYPOLYGON <count> <longitude> <latitude> ...` may replace the centre and the shape, also in `GEOSEARCHSTORE`.")
        .summary("Returns the members within a circle or a box."),
    row("geosearchstore", -8, "6.2.0", WRITE, Handler::Keys(search::geosearchstore))
        .keys(&[KeySpec::one(1, STORE_ACCESS), KeySpec::one(2, READ_ACCESS)])
        .usage("<destination> <source> (FROMMEMBER <member> | FROMLONLAT <longitude> <latitude>) (BYRADIUS <radius> M | KM | FT | MI | BYBOX <width> <height> M | KM | FT | MI) [ASC | DESC] [COUNT <count> [ANY]] [STOREDIST]")
        .complexity(SEARCH)
        .summary("Stores the result of GEOSEARCH in a key."),
];

/// Parses a unit of length and returns its size in metres.
fn parse_unit(name: &[u8]) -> Result<f64, CommandError> {
    match name.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(CommandError::fixed("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CommandError> {
    let number = |text| parse_float(text).ok_or(CommandError::NOT_A_FLOAT);
    let point = Point { longitude: number(longitude)?, latitude: number(latitude)? };
    if !point.is_on_map() {
        let Point { longitude, latitude } = point;
        return Err(CommandError::text(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}")));
    }
    Ok(point)
}

/// Returns the position of each member, or `None` for a missing member.
fn member_positions(found: &KeyView<'_>, members: Request<'_>) -> Result<Vec<Option<Point>>, CommandError> {
    found.with_collection(SORTED_SET, |zset| {
        let scores = zset.tree(SCORES)?;
        members.iter().map(|member| Ok(get_score(&scores, member)?.map(Point::from_score))).collect()
    })
}

/// Rewrites the request as a ZADD whose scores are geohashes.
fn geoadd<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let is_option = |arg: &[u8]| ["nx", "xx", "ch"].iter().any(|option| arg.eq_ignore_ascii_case(option.as_bytes()));
    let options = request.skip(2).iter().take_while(|arg| is_option(arg)).count();
    let has = |option: &[u8]| request.iter().skip(2).take(options).any(|arg| arg.eq_ignore_ascii_case(option));
    let members = request.skip(2 + options);
    if !members.len().is_multiple_of(3) || has(b"nx") && has(b"xx") {
        return Err(CommandError::SYNTAX);
    }
    let mut args: Vec<Vec<u8>> = vec![b"zadd".to_vec()];
    args.extend(request.iter().skip(1).take(1 + options).map(<[u8]>::to_vec));
    for at in (0..members.len()).step_by(3) {
        let score = parse_point(members.arg(at), members.arg(at + 1))?.score();
        args.push(format!("{score}").into_bytes());
        args.push(members.arg(at + 2).to_vec());
    }
    sorted_sets::add_rewritten(ctx, request, &args)
}

fn geodist<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    match request.len() {
        4 => {}
        5 => drop(parse_unit(request.arg(4))?),
        _ => return Err(CommandError::SYNTAX),
    }
    Work::inspect_with_args(request, |found, request, reply| {
        let metres = request.get(4).map_or(Ok(1.0), parse_unit)?;
        let both = member_positions(found, request.skip(2))?;
        match (both.first(), both.get(1)) {
            (Some(Some(one)), Some(Some(other))) => reply_distance(one.distance(*other) / metres, reply),
            _ => reply.null(),
        }
        Ok(())
    })
}

fn geohash<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        let positions = member_positions(found, request.skip(2))?;
        reply.array(positions.len());
        positions.iter().for_each(|position| match position {
            Some(position) => reply.bulk(&position.to_geohash()),
            None => reply.null(),
        });
        Ok(())
    })
}

fn geopos<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        let positions = member_positions(found, request.skip(2))?;
        reply.array(positions.len());
        positions.iter().for_each(|position| match position {
            Some(position) => reply_point(*position, reply),
            None => reply.null_array(),
        });
        Ok(())
    })
}

/// Writes a distance with four decimal places, regardless of the unit.
fn reply_distance(distance: f64, reply: &mut Reply<'_>) {
    reply.bulk(format!("{distance:.4}").as_bytes());
}

fn reply_point(point: Point, reply: &mut Reply<'_>) {
    reply.array(2);
    for degrees in [point.longitude, point.latitude] {
        reply.number(&format_coordinate(degrees));
    }
}

/// Formats a number with up to 17 decimal places and no trailing zeros.
fn format_coordinate(number: f64) -> String {
    let text = format!("{number:.17}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text == "-0" { "0".to_owned() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinates_are_formatted_like_redis() {
        for (number, text) in [(13.361_389_338_970_184, "13.36138933897018433"), (-0.0, "0"), (180.0, "180")] {
            assert_eq!(format_coordinate(number), text);
        }
    }

    #[test]
    fn out_of_range_coordinates_are_rejected() {
        assert_eq!(
            parse_point(b"200", b"1").unwrap_err().as_bytes(),
            b"ERR invalid longitude,latitude pair 200.000000,1.000000"
        );
        assert_eq!(parse_point(b"x", b"1"), Err(CommandError::NOT_A_FLOAT));
    }
}
