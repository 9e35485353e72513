//! Geospatial commands: differential test against redis-server, with random points and search
//! areas.

use crate::common::Server;
use crate::common::redis::Redis;
use crate::compat::{ClientPair, Compare, Mismatches, Random, compare_all};

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split_ascii_whitespace().map(|word| word.as_bytes().to_vec()).collect()
}

/// Returns a random longitude and latitude. Many points are close together, and some are near the
/// edges of the map.
fn random_coordinates(random: &mut Random) -> (f64, f64) {
    let part = |random: &mut Random| random.below(1_000_000) as f64 / 1e6 - 0.5;
    match random.below(4) {
        0 => (360.0 * part(random), 170.0 * part(random)),
        1 => (179.9 + 0.2 * part(random), 84.9 * 2.0 * part(random)),
        2 => (2.0 + part(random), 84.5 + part(random)),
        _ => (13.0 + 4.0 * part(random), 38.0 + 4.0 * part(random)),
    }
}

fn random_search(random: &mut Random) -> String {
    let (longitude, latitude) = random_coordinates(random);
    let from = match random.below(3) {
        0 => format!("FROMMEMBER p{}", random.below(800)),
        _ => format!("FROMLONLAT {longitude} {latitude}"),
    };
    let unit = random.one_of(&["m", "km", "ft", "mi"]);
    let length =
        |random: &mut Random| random.one_of(&["0", "1", "33.5", "150", "1000", "5000", "20000", "400000"]).to_owned();
    let area = match random.below(2) {
        0 => format!("BYRADIUS {} {unit}", length(random)),
        _ => format!("BYBOX {} {} {unit}", length(random), length(random)),
    };
    let order = random.one_of(&["", "ASC", "DESC"]);
    let count = random.one_of(&["", "", "COUNT 7", "COUNT 3 ANY"]);
    let with = random.one_of(&["", "WITHCOORD", "WITHDIST WITHHASH"]);
    if random.below(4) == 0 {
        return format!("GEOSEARCHSTORE d g {from} {area} {order} {count} {}", random.one_of(&["", "STOREDIST"]));
    }
    format!("GEOSEARCH g {from} {area} {order} {count} {with}")
}

#[test]
fn random_geo_searches_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let mut mismatches = Mismatches::default();
    for (protocol, places) in [(2, 60), (3, 800)] {
        let mut pair = ClientPair::new(&redis, &server, protocol);
        pair.flush();
        let (mut random, mut commands) = (Random(places), Vec::new());
        for place in 0..places {
            let (longitude, latitude) = random_coordinates(&mut random);
            commands.push(format!("GEOADD g {longitude} {latitude} p{place}"));
            commands.push(format!("GEOPOS g p{place}"));
            commands.push(format!("GEOHASH g p{place} p{}", random.below(places)));
            commands.push(format!("GEODIST g p{} p{place}", random.below(places)));
        }
        for _ in 0..3000 {
            commands.push(random_search(&mut random));
        }
        commands.push("ZRANGE d 0 -1".to_owned());
        let commands = commands.iter().map(|line| (words(line), Compare::Bytes)).collect();
        compare_all(&mut mismatches, "places", &mut pair, commands);
    }
    mismatches.assert_none("places");
}
