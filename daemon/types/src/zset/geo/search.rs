//! GEOSEARCH and GEORADIUS: find the members in an area, and return or store them.

use corering_engine::Direction;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{KeyView, SORTED_SET};
use corering_exec::operation::lift_engine_error;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, Request, parse_float};

use super::area::{Area, Shape, centroid};
use super::hash::Point;
use super::{member_positions, parse_point, parse_unit, reply_distance, reply_point};
use crate::args::integer;
use crate::zset::sorted_ranges::store;
use crate::zset::sorted_sets::{BY_SCORE, ScoredMembers, decode_order_key, encode_order_key};

/// The command that runs the search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GeoCommand {
    /// GEORADIUS and GEORADIUSBYMEMBER, or their `_RO` variants if `may_store` is false.
    Radius {
        by_member: bool,
        may_store: bool,
    },
    Search,
    SearchStore,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Order {
    Nearest,
    Farthest,
}

/// A parsed search: the area, and the options for the reply.
#[derive(Clone, PartialEq, Debug)]
struct Search {
    /// `None` if the centre is a member of a key that does not exist.
    area: Option<Area>,
    /// The unit of reported distances, in metres.
    unit: f64,
    order: Option<Order>,
    count: Option<usize>,
    /// ANY: stop as soon as `count` members have been found.
    any: bool,
    with_distance: bool,
    with_hash: bool,
    with_point: bool,
    /// Position of the destination key among the arguments.
    store: Option<usize>,
    stores_distances: bool,
}

/// Parses a length. The caller checks that it is not negative.
fn parse_length(text: &[u8], error: &'static str) -> Result<f64, CommandError> {
    parse_float(text).ok_or(CommandError::fixed(error))
}

/// Parses a radius and its unit.
fn parse_circle(args: Request<'_>) -> Result<(Shape, f64), CommandError> {
    let radius = parse_length(args.arg(0), "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CommandError::fixed("ERR radius cannot be negative"));
    }
    let unit = parse_unit(args.arg(1))?;
    Ok((Shape::Circle { radius: radius * unit }, unit))
}

/// Parses a width, a height and their unit.
fn parse_box(args: Request<'_>) -> Result<(Shape, f64), CommandError> {
    let width = parse_length(args.arg(0), "ERR need numeric width")?;
    let height = parse_length(args.arg(1), "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::fixed("ERR height or width cannot be negative"));
    }
    let unit = parse_unit(args.arg(2))?;
    Ok((Shape::Box { width: width * unit, height: height * unit }, unit))
}

/// Parses the number of vertices, and the longitude and latitude of each.
fn parse_polygon(args: Request<'_>) -> Result<Vec<Point>, CommandError> {
    let count = integer(args.arg(0)).map_err(|_| CommandError::fixed("ERR invalid number of vertices"))?;
    let count = usize::try_from(count).ok().filter(|count| (3..=(args.len() - 1) / 2).contains(count));
    let count = count.ok_or(CommandError::fixed("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"))?;
    (0..count).map(|at| parse_point(args.arg(1 + 2 * at), args.arg(2 + 2 * at))).collect()
}

impl Search {
    /// `found` is the sorted set. Without it, members are not resolved to positions, but everything
    /// else is parsed.
    fn parse(command: GeoCommand, request: Request<'_>, found: Option<&KeyView<'_>>) -> Result<Search, CommandError> {
        let found = found.filter(|found| found.value.is_some());
        let member = |at: usize| {
            let Some(found) = found else { return Ok(None) };
            let position = member_positions(found, OwnedRequest::from_args(&[request.arg(at).to_vec()]).request())?
                .pop()
                .flatten();
            position.map(Some).ok_or(CommandError::fixed("ERR could not decode requested zset member"))
        };
        let (mut centre, mut shape) = (None, None);
        let mut search = Search {
            area: None,
            unit: 1.0,
            order: None,
            count: None,
            any: false,
            with_distance: false,
            with_hash: false,
            with_point: false,
            store: (command == GeoCommand::SearchStore).then_some(1),
            stores_distances: false,
        };
        let mut at = match command {
            GeoCommand::Radius { by_member: false, .. } => {
                centre = Some(Some(parse_point(request.arg(2), request.arg(3))?));
                shape = Some(parse_circle(request.skip(4))?);
                6
            }
            GeoCommand::Radius { by_member: true, .. } => {
                centre = Some(member(2)?);
                // As in Redis, the radius is validated only if the sorted set exists.
                shape = found.map(|_| parse_circle(request.skip(3))).transpose()?;
                5
            }
            GeoCommand::Search => 2,
            GeoCommand::SearchStore => 3,
        };
        let is_search = matches!(command, GeoCommand::Search | GeoCommand::SearchStore);
        let is_box = |shape: &Option<(Shape, f64)>| matches!(shape, Some((Shape::Box { .. }, _)));
        let (mut from_member, mut from_point, mut by_polygon) = (false, false, false);
        while at < request.len() {
            let remaining = request.len() - at - 1;
            match request.arg(at).to_ascii_lowercase().as_slice() {
                b"withdist" => search.with_distance = true,
                b"withhash" => search.with_hash = true,
                b"withcoord" => search.with_point = true,
                b"any" => search.any = true,
                b"asc" => search.order = Some(Order::Nearest),
                b"desc" => search.order = Some(Order::Farthest),
                b"count" if remaining > 0 => {
                    let count = usize::try_from(integer(request.arg(at + 1))?).ok().filter(|count| *count > 0);
                    search.count = Some(count.ok_or(CommandError::fixed("ERR COUNT must be > 0"))?);
                    at += 1;
                }
                arg @ (b"store" | b"storedist")
                    if remaining > 0 && matches!(command, GeoCommand::Radius { may_store: true, .. }) =>
                {
                    search.stores_distances = arg == b"storedist";
                    search.store = Some(at + 1);
                    at += 1;
                }
                b"storedist" if command == GeoCommand::SearchStore => search.stores_distances = true,
                b"frommember" | b"fromlonlat" | b"byradius" | b"bybox" if by_polygon => {
                    return Err(CommandError::SYNTAX);
                }
                b"bypolygon" if is_search && remaining > 1 && centre.is_none() && shape.is_none() => {
                    let vertices = parse_polygon(request.skip(at + 1))?;
                    at += 1 + 2 * vertices.len();
                    (centre, by_polygon) = (Some(Some(centroid(&vertices))), true);
                    shape = Some((Shape::Polygon(vertices), 1.0));
                }
                b"frommember" if is_search && remaining > 0 && !from_point => {
                    centre = Some(member(at + 1)?);
                    from_member = true;
                    at += 1;
                }
                b"fromlonlat" if is_search && remaining > 1 && !from_member => {
                    centre = Some(Some(parse_point(request.arg(at + 1), request.arg(at + 2))?));
                    from_point = true;
                    at += 2;
                }
                b"byradius" if is_search && remaining > 1 && !is_box(&shape) => {
                    shape = Some(parse_circle(request.skip(at + 1))?);
                    at += 2;
                }
                b"bybox" if is_search && remaining > 2 && (shape.is_none() || is_box(&shape)) => {
                    shape = Some(parse_box(request.skip(at + 1))?);
                    at += 3;
                }
                _ => return Err(CommandError::SYNTAX),
            }
            at += 1;
        }
        if search.store.is_some() && (search.with_distance || search.with_hash || search.with_point) {
            let name = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            return Err(CommandError::text(format!(
                "ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }
        let exactly_one = |options: &str| {
            CommandError::bytes(
                [b"ERR exactly one of ", options.as_bytes(), b" can be specified for ", request.arg(0)].concat(),
            )
        };
        if is_search && centre.is_none() {
            return Err(exactly_one("FROMMEMBER or FROMLONLAT"));
        }
        if is_search && shape.is_none() {
            return Err(exactly_one("BYRADIUS and BYBOX"));
        }
        if search.any && search.count.is_none() {
            return Err(CommandError::fixed("ERR the ANY argument requires COUNT argument"));
        }
        if search.count.is_some() && !search.any {
            // COUNT returns the nearest members, unless the client specified an order.
            search.order = search.order.or(Some(Order::Nearest));
        }
        if let (Some(Some(centre)), Some((shape, unit))) = (centre, shape) {
            (search.area, search.unit) = (Some(Area { centre, shape }), unit);
        }
        Ok(search)
    }

    fn run(&self, found: &KeyView<'_>) -> Result<Vec<GeoMatch>, CommandError> {
        let Some(area) = self.area.as_ref().filter(|_| found.value.is_some()) else { return Ok(Vec::new()) };
        let limit = self.count.filter(|_| self.any).unwrap_or(usize::MAX);
        let mut hits = Vec::new();
        found.with_collection(SORTED_SET, |zset| {
            let members = zset.tree(BY_SCORE)?;
            for cell in area.cells().into_iter() {
                let (first, end) = cell.score_range();
                let range =
                    members.rank(&encode_order_key(first, b""))?.0..members.rank(&encode_order_key(end, b""))?.0;
                members.walk(range, Direction::Forward, |key, _| {
                    let (score, member) = decode_order_key(key);
                    let point = Point::from_score(score);
                    if let Some(distance) = area.distance(point) {
                        hits.push(GeoMatch { member: member.to_vec(), score, point, distance: distance / self.unit });
                    }
                    // Without ANY, all of the area is searched, but only the best members are kept.
                    if self.count.is_some_and(|count| hits.len() / 2 > count) {
                        self.keep_first(&mut hits);
                    }
                    hits.len() < limit
                })?;
                if hits.len() >= limit {
                    break;
                }
            }
            Ok(())
        })?;
        self.keep_first(&mut hits);
        Ok(hits)
    }

    fn keep_first(&self, hits: &mut Vec<GeoMatch>) {
        match self.order {
            Some(Order::Nearest) => hits.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Some(Order::Farthest) => hits.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
            None => {}
        }
        hits.truncate(self.count.unwrap_or(usize::MAX));
    }

    fn reply(&self, hits: &[GeoMatch], reply: &mut Reply<'_>) {
        let details =
            [self.with_distance, self.with_hash, self.with_point].into_iter().filter(|wanted| *wanted).count();
        reply.array(hits.len());
        for hit in hits {
            if details > 0 {
                reply.array(1 + details);
            }
            reply.bulk(&hit.member);
            if self.with_distance {
                reply_distance(hit.distance, reply);
            }
            if self.with_hash {
                reply.integer(hit.score as i64);
            }
            if self.with_point {
                reply_point(hit.point, reply);
            }
        }
    }
}

/// A member that the search found.
struct GeoMatch {
    member: Vec<u8>,
    score: f64,
    point: Point,
    /// Distance from the centre of the area, in the requested unit.
    distance: f64,
}

/// Returns the position of GEORADIUS's destination key.
pub fn georadius_store_key(request: Request<'_>) -> Option<usize> {
    Search::parse(GeoCommand::Radius { by_member: false, may_store: true }, request, None).ok()?.store
}

/// Returns the position of GEORADIUSBYMEMBER's destination key.
pub fn georadiusbymember_store_key(request: Request<'_>) -> Option<usize> {
    Search::parse(GeoCommand::Radius { by_member: true, may_store: true }, request, None).ok()?.store
}

fn search<'a>(ctx: &CommandContext, request: Request<'a>, command: GeoCommand) -> WorkResult<'a> {
    let (source, owned_request) = (if command == GeoCommand::SearchStore { 2 } else { 1 }, OwnedRequest::new(request));
    // Errors about the key take precedence over errors about the arguments.
    let destination = Search::parse(command, request, None).ok().and_then(|search| search.store);
    let Some(destination) = destination else {
        return Work::inspect(request.arg(source), move |found, reply| {
            found.with_collection(SORTED_SET, |_| Ok(()))?;
            let search = Search::parse(command, owned_request.request(), Some(found))?;
            search.reply(&search.run(found)?, reply);
            Ok(())
        });
    };
    let event = if command == GeoCommand::SearchStore { "geosearchstore" } else { "georadiusstore" };
    let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
    Work::from_sources(ctx, vec![request.arg(source), request.arg(destination)], ..1, move |tx| {
        let request = owned_request.request();
        let mut run = || {
            let found = KeyView::new(tx, keyspace, request.arg(source))?;
            found.with_collection(SORTED_SET, |_| Ok(()))?;
            let search = Search::parse(command, request, Some(&found))?;
            let hits = search.run(&found)?;
            let score = |hit: &GeoMatch| if search.stores_distances { hit.distance } else { hit.score };
            let members: ScoredMembers =
                hits.into_iter().map(|hit| (score(&hit), hit)).map(|(score, hit)| (hit.member, score)).collect();
            store(tx, keyspace, request.arg(destination), event, &members, notifies)
        };
        lift_engine_error(run())
    })
}

macro_rules! searches {
    ($($name:ident: $command:expr;)*) => {
        $(pub fn $name<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
            search(ctx, request, $command)
        })*
    };
}

searches! {
    georadius: GeoCommand::Radius { by_member: false, may_store: true };
    georadius_ro: GeoCommand::Radius { by_member: false, may_store: false };
    georadiusbymember: GeoCommand::Radius { by_member: true, may_store: true };
    georadiusbymember_ro: GeoCommand::Radius { by_member: true, may_store: false };
    geosearch: GeoCommand::Search;
    geosearchstore: GeoCommand::SearchStore;
}
