//! Search areas: the geohash cells that cover a circle, a box or a polygon, and the test of whether
//! a point is inside.

use super::hash::{Bounds, GeoCell, Point, STEPS_MAX};

/// Half the length of the equator in the Mercator projection.
const MERCATOR_MAX_M: f64 = 20_037_726.37;

/// In metres.
#[derive(Clone, PartialEq, Debug)]
pub enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
    Polygon(Vec<Point>),
}

#[derive(Clone, PartialEq, Debug)]
pub struct Area {
    pub centre: Point,
    pub shape: Shape,
}

impl Area {
    /// Returns a point's distance from the centre, or `None` if the point is outside the area.
    pub fn distance(&self, point: Point) -> Option<f64> {
        let is_within = match self.shape {
            Shape::Circle { radius } => self.centre.distance(point) <= radius,
            Shape::Box { width, height } => {
                let beside = Point { longitude: self.centre.longitude, ..point };
                let above = Point { latitude: self.centre.latitude, ..point };
                point.distance(beside) <= width / 2.0 && point.distance(above) <= height / 2.0
            }
            Shape::Polygon(ref vertices) => {
                // A ray to the east crosses an odd number of edges.
                let edges = vertices.iter().zip(vertices.iter().cycle().skip(vertices.len() - 1));
                let crossed = edges.filter(|(a, b)| {
                    let along = (b.longitude - a.longitude) * (point.latitude - a.latitude) / (b.latitude - a.latitude);
                    (a.latitude > point.latitude) != (b.latitude > point.latitude)
                        && point.longitude < along + a.longitude
                });
                crossed.count() % 2 == 1
            }
        };
        is_within.then(|| self.centre.distance(point))
    }

    /// Returns cells that together cover the area, in the order in which Redis searches them.
    pub fn cells(&self) -> Vec<GeoCell> {
        let (Bounds { longitude: (west, east), latitude: (south, north) }, reach) = match self.shape {
            Shape::Circle { radius } => (Bounds::around(self.centre, radius, radius), radius),
            // Not `hypot`, which would make the packages need glibc 2.35.
            Shape::Box { width, height } => {
                (Bounds::around(self.centre, width / 2.0, height / 2.0), (width * width + height * height).sqrt() / 2.0)
            }
            Shape::Polygon(ref vertices) => {
                let span = |of: fn(&Point) -> f64| {
                    vertices.iter().map(of).fold((f64::MAX, f64::MIN), |(min, max), it| (min.min(it), max.max(it)))
                };
                let (x, y) = (span(|it| it.longitude), span(|it| it.latitude));
                let corners = [(x.0, y.0), (x.0, y.1), (x.1, y.0), (x.1, y.1)];
                let distances =
                    corners.map(|(longitude, latitude)| self.centre.distance(Point { longitude, latitude }));
                (Bounds { longitude: x, latitude: y }, distances.into_iter().fold(0.0, f64::max))
            }
        };
        let mut steps = steps_for(reach, self.centre.latitude);
        let mut cell = GeoCell::containing(self.centre, steps);
        // If the centre is near an edge of its cell, the area may extend beyond the neighbouring
        // cell.
        let is_covered = cell.neighbour(0, 1).bounds().latitude.1 >= north
            && cell.neighbour(0, -1).bounds().latitude.0 <= south
            && cell.neighbour(1, 0).bounds().longitude.1 >= east
            && cell.neighbour(-1, 0).bounds().longitude.0 <= west;
        if steps > 1 && !is_covered {
            steps -= 1;
            cell = GeoCell::containing(self.centre, steps);
        }
        let cell_bounds = cell.bounds();
        let is_needed = |to_east: i64, to_north: i64| {
            let beside = match to_east {
                1 => cell_bounds.longitude.1 <= east,
                -1 => cell_bounds.longitude.0 >= west,
                _ => true,
            };
            let above = match to_north {
                1 => cell_bounds.latitude.1 <= north,
                -1 => cell_bounds.latitude.0 >= south,
                _ => true,
            };
            steps < 2 || beside && above
        };
        let neighbours = [(0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let mut cells = vec![cell];
        for (to_east, to_north) in neighbours.into_iter().filter(|(east, north)| is_needed(*east, *north)) {
            let next = cell.neighbour(to_east, to_north);
            // With only four cells, each has the same neighbour on both sides.
            if cells.len() == 1 || cells.last() != Some(&next) {
                cells.push(next);
            }
        }
        cells
    }
}

/// The mean of the points on the sphere, from which Valkey measures distances in a polygon.
pub fn centroid(points: &[Point]) -> Point {
    const RADIANS: f64 = std::f64::consts::PI / 180.0;
    let sum = |of: fn(f64, f64) -> f64| {
        points.iter().map(|it| of(it.longitude * RADIANS, it.latitude * RADIANS)).sum::<f64>()
    };
    let (x, y, z) =
        (sum(|lon, lat| lat.cos() * lon.cos()), sum(|lon, lat| lat.cos() * lon.sin()), sum(|_, lat| lat.sin()));
    Point { longitude: y.atan2(x) / RADIANS, latitude: z.atan2((x * x + y * y).sqrt()) / RADIANS }
}

/// Returns the geohash precision at which a cell and its neighbours cover everything within `reach`
/// metres.
fn steps_for(reach: f64, latitude: f64) -> u32 {
    if reach == 0.0 {
        return STEPS_MAX;
    }
    let (mut steps, mut reach) = (-1, reach);
    while reach < MERCATOR_MAX_M {
        reach *= 2.0;
        steps += 1;
    }
    // Towards the poles, cells are narrower than the projection shows them.
    steps -= i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
    steps.clamp(1, STEPS_MAX as i32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn area(longitude: f64, latitude: f64, shape: Shape) -> Area {
        Area { centre: Point { longitude, latitude }, shape }
    }

    #[test]
    fn a_point_needs_one_cell_and_the_world_all_four() {
        assert_eq!(area(13.0, 38.0, Shape::Circle { radius: 0.0 }).cells().len(), 1);
        let all = area(1.0, 1.0, Shape::Circle { radius: 2e7 }).cells();
        assert_eq!(all.iter().map(|cell| cell.bits).collect::<Vec<_>>(), [3, 2, 1, 0]);
    }

    #[test]
    fn a_box_has_its_width_at_every_latitude() {
        let area = area(0.0, 0.0, Shape::Box { width: 400_000.0, height: 200_000.0 });
        let at = |longitude, latitude| area.distance(Point { longitude, latitude }).is_some();
        assert!(at(1.79, 0.0) && at(-1.79, 0.89) && !at(1.8, 0.0) && !at(0.0, 0.9));
    }

    proptest! {
        /// Beyond 80 degrees of latitude Redis misses some points, and so does this code.
        #[test]
        fn cells_cover_each_point_in_the_area_exactly_once(
            longitude in -150.0..150.0, latitude in -60.0..60.0, radius in 1.0..1_000_000.0,
            east in -1.0..1.0, north in -1.0..1.0,
        ) {
            let area = area(longitude, latitude, Shape::Circle { radius });
            let degree = 111_000.0;
            let point = Point {
                longitude: longitude + east * radius / degree / latitude.to_radians().cos(),
                latitude: latitude + north * radius / degree,
            };
            let cells = area.cells();
            let holds = cells.iter().filter(|cell| {
                let (first, end) = cell.score_range();
                (first..end).contains(&point.score())
            });
            let expected = usize::from(area.distance(point).is_some());
            prop_assert!((expected..=1).contains(&holds.count()), "{:?} {:?}", area, point);
        }
    }
}
