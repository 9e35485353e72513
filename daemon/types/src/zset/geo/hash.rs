//! Geohash encoding: converts coordinates to and from sorted set scores.
//!
//! The map is halved 26 times along each axis. The bits that select the halves are interleaved,
//! longitude first. Points with the same leading bits therefore lie in the same [`GeoCell`], and a
//! cell is one contiguous score range. Arithmetic is done in the same order as in Redis, because
//! scores must be bit-identical.

/// Maximum absolute longitude, in degrees.
pub const LONGITUDE_MAX: f64 = 180.0;
/// Maximum absolute latitude, in degrees: the limit of Web Mercator (EPSG:3857).
pub const LATITUDE_MAX: f64 = 85.051_128_78;
/// Number of halvings per axis that fit into the 53 bits of a score.
pub const STEPS_MAX: u32 = 26;
/// The earth's quadratic mean radius (WGS 84).
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// Masks of the longitude bits and the latitude bits of a geohash.
const LONGITUDE_MASK: u64 = 0xaaaa_aaaa_aaaa_aaaa;
const LATITUDE_MASK: u64 = 0x5555_5555_5555_5555;

/// In degrees.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Point {
    pub longitude: f64,
    pub latitude: f64,
}

/// A bounding box: (minimum, maximum) on each axis, in degrees.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Bounds {
    pub longitude: (f64, f64),
    pub latitude: (f64, f64),
}

/// The coordinate range that a score can represent.
const MAP: Bounds = Bounds { longitude: (-LONGITUDE_MAX, LONGITUDE_MAX), latitude: (-LATITUDE_MAX, LATITUDE_MAX) };
/// The coordinate range of standard geohash strings.
const STANDARD_MAP: Bounds = Bounds { latitude: (-90.0, 90.0), ..MAP };

/// A geohash cell: the part of the map that remains after `steps` halvings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GeoCell {
    pub bits: u64,
    pub steps: u32,
}

/// Inserts a zero before each bit.
fn spread(number: u32) -> u64 {
    let mut bits = u64::from(number);
    for (shift, mask) in [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, LATITUDE_MASK),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

/// Extracts every other bit, starting with the lowest.
fn gather(bits: u64) -> u32 {
    let mut bits = bits & LATITUDE_MASK;
    for (shift, mask) in [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ] {
        bits = (bits | bits >> shift) & mask;
    }
    bits as u32
}

impl Point {
    pub fn is_on_map(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Returns the score that a sorted set stores for this point.
    pub fn score(self) -> f64 {
        GeoCell::encode(self, STEPS_MAX, MAP).bits as f64
    }

    /// Returns the centre of the smallest cell with this score. Any number is accepted, as in
    /// Redis.
    pub fn from_score(score: f64) -> Point {
        let Bounds { longitude, latitude } = GeoCell { bits: score_to_bits(score), steps: STEPS_MAX }.bounds();
        Point {
            longitude: ((longitude.0 + longitude.1) / 2.0).clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
            latitude: ((latitude.0 + latitude.1) / 2.0).clamp(-LATITUDE_MAX, LATITUDE_MAX),
        }
    }

    /// Returns the great-circle distance in metres (haversine formula).
    pub fn distance(self, other: Point) -> f64 {
        let (latitude, other_latitude) = (radians(self.latitude), radians(other.latitude));
        let sin_latitude = ((other_latitude - latitude) / 2.0).sin();
        let sin_longitude = ((radians(other.longitude) - radians(self.longitude)) / 2.0).sin();
        2.0 * EARTH_RADIUS_M
            * (sin_latitude * sin_latitude + latitude.cos() * other_latitude.cos() * sin_longitude * sin_longitude)
                .sqrt()
                .asin()
    }

    /// Returns the standard geohash string: 11 characters, the last of which is padding.
    pub fn to_geohash(self) -> [u8; 11] {
        const BASE32: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = GeoCell::encode(self, STEPS_MAX, STANDARD_MAP).bits;
        let mut text = [BASE32[0]; 11];
        for (letter, shift) in text.iter_mut().zip((2..=47).rev().step_by(5)) {
            *letter = BASE32[(bits >> shift & 31) as usize];
        }
        text
    }
}

/// Converts a score to an integer as x86-64 does, even if the score is not a valid geohash.
fn score_to_bits(score: f64) -> u64 {
    const TOP: f64 = (1u64 << 63) as f64;
    let signed = |score: f64| if (-TOP..TOP).contains(&score) { score as i64 } else { i64::MIN };
    if score < TOP { signed(score) as u64 } else { signed(score - TOP) as u64 ^ 1 << 63 }
}

fn radians(degrees: f64) -> f64 {
    degrees * (std::f64::consts::PI / 180.0)
}

/// Converts a distance on the surface from metres to degrees.
fn degrees(metres: f64) -> f64 {
    metres / EARTH_RADIUS_M / (std::f64::consts::PI / 180.0)
}

impl Bounds {
    /// Returns the box that extends the given distances from `centre`. The width is measured at the
    /// edge nearer to the pole, where a degree of longitude is shortest. Redis uses the northern
    /// edge in the northern hemisphere and the southern edge in the southern.
    pub fn around(centre: Point, half_width_m: f64, half_height_m: f64) -> Bounds {
        let Point { longitude, latitude } = centre;
        let delta_latitude = degrees(half_height_m);
        let poleward_latitude = if latitude < 0.0 { latitude - delta_latitude } else { latitude + delta_latitude };
        let delta_longitude =
            half_width_m / EARTH_RADIUS_M / radians(poleward_latitude).cos() / (std::f64::consts::PI / 180.0);
        Bounds {
            longitude: (longitude - delta_longitude, longitude + delta_longitude),
            latitude: (latitude - delta_latitude, latitude + delta_latitude),
        }
    }
}

impl GeoCell {
    fn encode(point: Point, steps: u32, map: Bounds) -> GeoCell {
        let cell_index = |at: f64, (low, high): (f64, f64)| ((at - low) / (high - low) * (1u64 << steps) as f64) as u32;
        let (east, north) = (cell_index(point.longitude, map.longitude), cell_index(point.latitude, map.latitude));
        GeoCell { bits: spread(north) | spread(east) << 1, steps }
    }

    /// Returns the cell that contains the point after `steps` halvings.
    pub fn containing(point: Point, steps: u32) -> GeoCell {
        GeoCell::encode(point, steps, MAP)
    }

    pub fn bounds(self) -> Bounds {
        let side = |number: u32, (low, high): (f64, f64)| {
            let at = |number: u32| low + f64::from(number) / (1u64 << self.steps) as f64 * (high - low);
            (at(number), at(number.wrapping_add(1)))
        };
        Bounds {
            longitude: side(gather(self.bits >> 1), MAP.longitude),
            latitude: side(gather(self.bits), MAP.latitude),
        }
    }

    /// Returns the cell at this offset to the east and north, wrapping around at the edges of the
    /// map.
    pub fn neighbour(self, east: i64, north: i64) -> GeoCell {
        let cell_mask = u64::MAX >> (64 - 2 * self.steps);
        let moved = |bits: u64, by: i64| {
            let shift = if bits == LONGITUDE_MASK { 1 } else { 0 };
            match by {
                0 => self.bits & bits,
                _ => spread(gather(self.bits >> shift).wrapping_add(by as u32)) << shift & cell_mask,
            }
        };
        GeoCell { bits: moved(LONGITUDE_MASK, east) | moved(LATITUDE_MASK, north), ..self }
    }

    /// Returns the half-open range of the scores in this cell.
    pub fn score_range(self) -> (f64, f64) {
        let shift = 2 * (STEPS_MAX - self.steps);
        ((self.bits << shift) as f64, ((self.bits + 1) << shift) as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PALERMO: Point = Point { longitude: 13.361389, latitude: 38.115556 };
    const CATANIA: Point = Point { longitude: 15.087269, latitude: 37.502669 };

    #[test]
    fn scores_geohashes_and_distances_match_redis() {
        assert_eq!(PALERMO.score(), 3_479_099_956_230_698.0);
        assert_eq!(CATANIA.score(), 3_479_447_370_796_909.0);
        let (palermo, catania) = (Point::from_score(PALERMO.score()), Point::from_score(CATANIA.score()));
        assert_eq!(format!("{:.4}", palermo.distance(catania)), "166274.1516");
        assert_eq!((&palermo.to_geohash(), &catania.to_geohash()), (b"sqc8b49rny0", b"sqdtr74hyu0"));
        assert_eq!(palermo.longitude, 13.361_389_338_970_184);
    }

    #[test]
    fn neighbours_wrap_around() {
        let corner = GeoCell::containing(Point { longitude: -179.9, latitude: -85.0 }, 3);
        assert_eq!(corner.bits, 0);
        assert_eq!(corner.neighbour(-1, 0).bits, 0b101010);
        assert_eq!(corner.neighbour(0, -1).bits, 0b010101);
        assert_eq!(corner.neighbour(-1, -1).neighbour(1, 1), corner);
        assert_eq!(corner.neighbour(1, 1).bits, 0b11);
    }

    #[test]
    fn invalid_geohashes_convert_as_on_x86_64() {
        for (score, number) in [
            (-1.0, u64::MAX),
            (1.9, 1),
            (f64::INFINITY, 0),
            (f64::NEG_INFINITY, 1 << 63),
            (1e19, 10_000_000_000_000_000_000),
        ] {
            assert_eq!(score_to_bits(score), number, "{score}");
        }
    }

    proptest! {
        #[test]
        fn a_point_is_within_its_cells(longitude in -180.0..180.0, latitude in -85.0..85.0, steps in 1_u32..=26) {
            let point = Point { longitude, latitude };
            let cell = GeoCell::containing(point, steps);
            let Bounds { longitude: (west, east), latitude: (south, north) } = cell.bounds();
            prop_assert!(west <= longitude && longitude <= east && south <= latitude && latitude <= north);
            let (first, end) = cell.score_range();
            prop_assert!((first..end).contains(&point.score()));
        }

        #[test]
        fn bits_are_spread_and_gathered(number: u32) {
            prop_assert_eq!(gather(spread(number)), number);
            prop_assert_eq!(spread(number) & LONGITUDE_MASK, 0);
        }
    }
}
