//! GEOSEARCH and GEORADIUS: find the members in an area, and return or store them.

use corering_engine::Direction;
use corering_exec::asker::Asker;
use corering_exec::errors::CommandError;
use corering_exec::found::{Found, SORTED_SET};
use corering_exec::steps::whole;
use corering_exec::work::{Wanted, Work};
use corering_resp::{KeptRequest, Reply, Request, parse_float};

use super::area::{Area, Shape};
use super::hash::Point;
use super::{places, point, reply_distance, reply_point, unit};
use crate::args::integer;
use crate::zset::sorted_ranges::store;
use crate::zset::sorted_sets::{IN_ORDER, Scored, in_order, place_of};

/// The command that runs the search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Asked {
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
fn length(text: &[u8], missing: &'static str) -> Result<f64, CommandError> {
    parse_float(text).ok_or(CommandError::fixed(missing))
}

/// Parses a radius and its unit.
fn circle(words: Request<'_>) -> Result<(Shape, f64), CommandError> {
    let radius = length(words.arg(0), "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CommandError::fixed("ERR radius cannot be negative"));
    }
    let unit = unit(words.arg(1))?;
    Ok((Shape::Circle { radius: radius * unit }, unit))
}

/// Parses a width, a height and their unit.
fn rectangle(words: Request<'_>) -> Result<(Shape, f64), CommandError> {
    let width = length(words.arg(0), "ERR need numeric width")?;
    let height = length(words.arg(1), "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::fixed("ERR height or width cannot be negative"));
    }
    let unit = unit(words.arg(2))?;
    Ok((Shape::Box { width: width * unit, height: height * unit }, unit))
}

impl Search {
    /// `found` is the sorted set. Without it, members are not resolved to positions, but everything
    /// else is parsed.
    fn parse(asked: Asked, request: Request<'_>, found: Option<&Found<'_>>) -> Result<Search, CommandError> {
        let found = found.filter(|found| found.value.is_some());
        let member = |at: usize| {
            let Some(found) = found else { return Ok(None) };
            let place = places(found, KeptRequest::of(&[request.arg(at).to_vec()]).request())?.pop().flatten();
            place.map(Some).ok_or(CommandError::fixed("ERR could not decode requested zset member"))
        };
        let (mut middle, mut shape) = (None, None);
        let mut search = Search {
            area: None,
            unit: 1.0,
            order: None,
            count: None,
            any: false,
            with_distance: false,
            with_hash: false,
            with_point: false,
            store: (asked == Asked::SearchStore).then_some(1),
            stores_distances: false,
        };
        let mut at = match asked {
            Asked::Radius { by_member: false, .. } => {
                middle = Some(Some(point(request.arg(2), request.arg(3))?));
                shape = Some(circle(request.skip(4))?);
                6
            }
            Asked::Radius { by_member: true, .. } => {
                middle = Some(member(2)?);
                // As in Redis, the radius is validated only if the sorted set exists.
                shape = found.map(|_| circle(request.skip(3))).transpose()?;
                5
            }
            Asked::Search => 2,
            Asked::SearchStore => 3,
        };
        let is_search = matches!(asked, Asked::Search | Asked::SearchStore);
        let is_box = |shape: &Option<(Shape, f64)>| matches!(shape, Some((Shape::Box { .. }, _)));
        let (mut from_member, mut from_point) = (false, false);
        while at < request.len() {
            let more = request.len() - at - 1;
            match request.arg(at).to_ascii_lowercase().as_slice() {
                b"withdist" => search.with_distance = true,
                b"withhash" => search.with_hash = true,
                b"withcoord" => search.with_point = true,
                b"any" => search.any = true,
                b"asc" => search.order = Some(Order::Nearest),
                b"desc" => search.order = Some(Order::Farthest),
                b"count" if more > 0 => {
                    let count = usize::try_from(integer(request.arg(at + 1))?).ok().filter(|count| *count > 0);
                    search.count = Some(count.ok_or(CommandError::fixed("ERR COUNT must be > 0"))?);
                    at += 1;
                }
                word @ (b"store" | b"storedist")
                    if more > 0 && matches!(asked, Asked::Radius { may_store: true, .. }) =>
                {
                    search.stores_distances = word == b"storedist";
                    search.store = Some(at + 1);
                    at += 1;
                }
                b"storedist" if asked == Asked::SearchStore => search.stores_distances = true,
                b"frommember" if is_search && more > 0 && !from_point => {
                    middle = Some(member(at + 1)?);
                    from_member = true;
                    at += 1;
                }
                b"fromlonlat" if is_search && more > 1 && !from_member => {
                    middle = Some(Some(point(request.arg(at + 1), request.arg(at + 2))?));
                    from_point = true;
                    at += 2;
                }
                b"byradius" if is_search && more > 1 && !is_box(&shape) => {
                    shape = Some(circle(request.skip(at + 1))?);
                    at += 2;
                }
                b"bybox" if is_search && more > 2 && (shape.is_none() || is_box(&shape)) => {
                    shape = Some(rectangle(request.skip(at + 1))?);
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
        let exactly_one = |of: &str| {
            CommandError::bytes(
                [b"ERR exactly one of ", of.as_bytes(), b" can be specified for ", request.arg(0)].concat(),
            )
        };
        if is_search && middle.is_none() {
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
        if let (Some(Some(middle)), Some((shape, unit))) = (middle, shape) {
            (search.area, search.unit) = (Some(Area { middle, shape }), unit);
        }
        Ok(search)
    }

    fn run(&self, found: &Found<'_>) -> Result<Vec<Place>, CommandError> {
        let Some(area) = self.area.filter(|_| found.value.is_some()) else { return Ok(Vec::new()) };
        let enough = self.count.filter(|_| self.any).unwrap_or(usize::MAX);
        let mut places = Vec::new();
        found.with(SORTED_SET, |sorted| {
            let members = sorted.tree(IN_ORDER)?;
            for square in area.squares().into_iter() {
                let (first, end) = square.scores();
                let range = members.rank(&place_of(first, b""))?.0..members.rank(&place_of(end, b""))?.0;
                members.walk(range, Direction::Forward, |key, _| {
                    let (score, member) = in_order(key);
                    let point = Point::of_score(score);
                    if let Some(distance) = area.distance(point) {
                        places.push(Place { member: member.to_vec(), score, point, distance: distance / self.unit });
                    }
                    places.len() < enough
                })?;
                if places.len() >= enough {
                    break;
                }
            }
            Ok(())
        })?;
        match self.order {
            Some(Order::Nearest) => places.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Some(Order::Farthest) => places.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
            None => {}
        }
        places.truncate(self.count.unwrap_or(usize::MAX));
        Ok(places)
    }

    fn reply(&self, places: &[Place], reply: &mut Reply<'_>) {
        let details =
            [self.with_distance, self.with_hash, self.with_point].into_iter().filter(|wanted| *wanted).count();
        reply.array(places.len());
        for place in places {
            if details > 0 {
                reply.array(1 + details);
            }
            reply.bulk(&place.member);
            if self.with_distance {
                reply_distance(place.distance, reply);
            }
            if self.with_hash {
                reply.integer(place.score as i64);
            }
            if self.with_point {
                reply_point(place.point, reply);
            }
        }
    }
}

/// A member that the search found.
struct Place {
    member: Vec<u8>,
    score: f64,
    point: Point,
    /// Distance from the centre of the area, in the requested unit.
    distance: f64,
}

/// Returns the position of GEORADIUS's destination key.
pub fn stored_around(request: Request<'_>) -> Option<usize> {
    Search::parse(Asked::Radius { by_member: false, may_store: true }, request, None).ok()?.store
}

/// Returns the position of GEORADIUSBYMEMBER's destination key.
pub fn stored_by_member(request: Request<'_>) -> Option<usize> {
    Search::parse(Asked::Radius { by_member: true, may_store: true }, request, None).ok()?.store
}

fn search<'a>(asker: &Asker, request: Request<'a>, asked: Asked) -> Wanted<'a> {
    let (source, kept) = (if asked == Asked::SearchStore { 2 } else { 1 }, KeptRequest::new(request));
    // Errors about the key take precedence over errors about the arguments.
    let into = Search::parse(asked, request, None).ok().and_then(|search| search.store);
    let Some(into) = into else {
        return Work::look(request.arg(source), move |found, reply| {
            found.with(SORTED_SET, |_| Ok(()))?;
            let search = Search::parse(asked, kept.request(), Some(found))?;
            search.reply(&search.run(found)?, reply);
            Ok(())
        });
    };
    let event = if asked == Asked::SearchStore { "geosearchstore" } else { "georadiusstore" };
    let (keyspace, tells) = (asker.keyspace(), asker.tells());
    Work::step_adding(vec![request.arg(source), request.arg(into)], move |tx| {
        let request = kept.request();
        let mut run = || {
            let found = Found::of(tx, keyspace, request.arg(source))?;
            found.with(SORTED_SET, |_| Ok(()))?;
            let search = Search::parse(asked, request, Some(&found))?;
            let places = search.run(&found)?;
            let score = |place: &Place| if search.stores_distances { place.distance } else { place.score };
            let members: Scored = places
                .into_iter()
                .map(|place| (score(&place), place))
                .map(|(score, place)| (place.member, score))
                .collect();
            store(tx, keyspace, request.arg(into), event, &members, tells)
        };
        whole(run())
    })
}

macro_rules! searches {
    ($($name:ident: $asked:expr;)*) => {
        $(pub fn $name<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
            search(asker, request, $asked)
        })*
    };
}

searches! {
    georadius: Asked::Radius { by_member: false, may_store: true };
    georadius_ro: Asked::Radius { by_member: false, may_store: false };
    georadiusbymember: Asked::Radius { by_member: true, may_store: true };
    georadiusbymember_ro: Asked::Radius { by_member: true, may_store: false };
    geosearch: Asked::Search;
    geosearchstore: Asked::SearchStore;
}
