//! A position is encoded as a sorted set score by interleaving 26 bits of longitude with 26 bits of latitude, as in Redis.
//! The positions in one grid cell share their leading bits, so each cell is a contiguous range of scores.
//!
//! Trigonometry comes from `libm`, not the platform, since stored search results must be equal on all replicas.

use core::ops::Range;

use libm::{asin, cos, sin};

const BITS: u32 = 26;
const MAX_LONGITUDE: f64 = 180.0;
/// The edge of the Web Mercator projection.
const MAX_LATITUDE: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
/// A cell and its neighbours as (east, north), in the order in which Redis lists unsorted results.
const NEIGHBOURS: [(i64, i64); 9] =
    [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

/// A position in degrees.
#[derive(Clone, Copy, Default, Debug)]
pub struct Point {
    /// Degrees east.
    pub longitude: f64,
    /// Degrees north.
    pub latitude: f64,
}

/// The cell that holds `degrees`, when `-max..max` is divided into 2^bits cells.
fn cell(degrees: f64, max: f64, bits: u32) -> i64 {
    ((degrees + max) / (2.0 * max) * f64::from(1 << bits)) as i64
}

/// Where a cell starts.
fn edge(cell: i64, max: f64, bits: u32) -> f64 {
    cell as f64 / f64::from(1 << bits) * (2.0 * max) - max
}

fn interleave(column: i64, row: i64) -> i64 {
    spread_bits(column) << 1 | spread_bits(row)
}

/// The reverse of [`even_bits`], for a cell. One on the grid's limit has an additional bit.
fn spread_bits(cell: i64) -> i64 {
    let steps = [
        (16, 0xffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ];
    steps.into_iter().fold(cell & ((2 << BITS) - 1), |bits, (shift, mask)| (bits | bits << shift) & mask)
}

/// Gathers bits 0, 2, 4 and so on side by side. Each step closes the gaps between groups of twice the size.
fn even_bits(code: i64) -> i64 {
    let masks =
        [0x3333_3333_3333_3333, 0x0f0f_0f0f_0f0f_0f0f, 0x00ff_00ff_00ff_00ff, 0xffff_0000_ffff, 0xffff_ffff];
    masks
        .into_iter()
        .zip(0..)
        .fold(code & 0x5555_5555_5555_5555, |bits, (mask, step)| (bits | bits >> (1 << step)) & mask)
}

impl Point {
    pub(crate) fn is_valid(self) -> bool {
        self.longitude.abs() <= MAX_LONGITUDE && self.latitude.abs() <= MAX_LATITUDE
    }

    fn code(self, max_latitude: f64) -> i64 {
        interleave(cell(self.longitude, MAX_LONGITUDE, BITS), cell(self.latitude, max_latitude, BITS))
    }

    pub(crate) fn score(self) -> f64 {
        self.code(MAX_LATITUDE) as f64
    }

    /// The centre of the score's cell.
    pub(crate) fn of_score(score: f64) -> Point {
        let centre = |code: i64, max: f64| {
            let cell = even_bits(code);
            edge(cell, max, BITS).midpoint(edge(cell + 1, max, BITS)).clamp(-max, max)
        };
        Point {
            longitude: centre(score as i64 >> 1, MAX_LONGITUDE),
            latitude: centre(score as i64, MAX_LATITUDE),
        }
    }

    /// The standard geohash, with ten significant characters.
    pub(crate) fn geohash(self) -> Vec<u8> {
        let code = self.code(90.0);
        let digit =
            |index| b"0123456789bcdefghjkmnpqrstuvwxyz"[(code >> (2 * BITS - 5 * index) & 31) as usize];
        (1..=10u32).map(digit).chain(*b"0").collect()
    }

    /// The great-circle distance, by the haversine formula.
    #[inline]
    pub fn meters_to(self, other: Point) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let north = sin((to - from) / 2.0);
        let east = sin((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0);
        2.0 * EARTH_RADIUS_METERS * asin((north * north + cos(from) * cos(to) * east * east).sqrt().min(1.0))
    }
}

/// A search area around a point, in meters.
#[derive(Clone, Copy)]
pub(crate) enum Shape {
    Circle { radius: f64 },
    Box { half_width: f64, half_height: f64 },
}

/// How many degrees the points of an area can be from its centre. It rules out most other points without trigonometry.
#[derive(Clone, Copy)]
pub(crate) struct Reach {
    centre: Point,
    east: f64,
    north: f64,
}

impl Reach {
    pub(crate) const EVERYWHERE: Reach =
        Reach { centre: Point { longitude: 0.0, latitude: 0.0 }, east: f64::INFINITY, north: f64::INFINITY };

    pub(crate) fn includes(self, point: Point) -> bool {
        let east = (point.longitude - self.centre.longitude).abs();
        (point.latitude - self.centre.latitude).abs() <= self.north
            && (east <= self.east || 2.0 * MAX_LONGITUDE - east <= self.east)
    }

    /// Whether it includes part of a cell, in a grid with so many bits per axis.
    fn touches(self, column: i64, row: i64, bits: u32) -> bool {
        let [east, north] = [MAX_LONGITUDE, MAX_LATITUDE].map(|max| max / f64::from(1 << bits));
        let middle = Point {
            longitude: edge(column, MAX_LONGITUDE, bits) + east,
            latitude: edge(row, MAX_LATITUDE, bits) + north,
        };
        Reach { east: self.east + east, north: self.north + north, ..self }.includes(middle)
    }
}

impl Shape {
    /// Each term of the haversine formula alone is a lower bound on the distance.
    pub(crate) fn reach(self, centre: Point) -> Reach {
        let lengths = match self {
            Shape::Circle { radius } => [radius; 2],
            Shape::Box { half_width, half_height } => [half_width, half_height],
        };
        // The margin is far above any rounding error.
        let [east, north] = lengths.map(|meters| (meters * 1.001 + 1.0) / EARTH_RADIUS_METERS);
        let farthest = (centre.latitude.abs() + north.to_degrees()).min(MAX_LATITUDE);
        let east = 2.0 * asin((east / 2.0 / cos(farthest.to_radians())).min(1.0));
        Reach { centre, east: east.to_degrees(), north: north.to_degrees() }
    }

    /// The distance from `centre` to `point`, if the point is inside.
    pub(crate) fn distance_inside(self, centre: Point, point: Point) -> Option<f64> {
        match self {
            Shape::Circle { radius } => Some(centre.meters_to(point)).filter(|meters| *meters <= radius),
            Shape::Box { half_width, half_height } => {
                let corner = Point { longitude: centre.longitude, ..point };
                (corner.meters_to(centre) <= half_height && corner.meters_to(point) <= half_width)
                    .then(|| centre.meters_to(point))
            }
        }
    }

    /// The bits per axis of a grid in which the centre's cell and its neighbours cover the shape.
    fn grid_bits(self, centre: Point) -> u32 {
        let (east, north, radius) = match self {
            Shape::Circle { radius } => (radius, radius, radius),
            Shape::Box { half_width, half_height } => {
                (half_width, half_height, libm::hypot(half_width, half_height))
            }
        };
        let doublings =
            (0..=BITS + 3).take_while(|n| radius * f64::from(1 << n) < HALF_EQUATOR_METERS).count() as u32;
        let latitude = centre.latitude.abs();
        let finest =
            doublings.saturating_sub(1 + u32::from(latitude > 66.0) + u32::from(latitude > 80.0)).min(BITS);
        // Redis takes a coarser grid where the neighbours wrap around, which shows in the order of unsorted results.
        let wraps = |degrees, max| !(1..(1 << finest) - 1).contains(&cell(degrees, max, finest));
        let finest = finest.saturating_sub(
            (wraps(centre.longitude, MAX_LONGITUDE) || wraps(centre.latitude, MAX_LATITUDE)).into(),
        );
        let north = (north / EARTH_RADIUS_METERS).to_degrees();
        let east = (east / EARTH_RADIUS_METERS / cos((latitude + north).min(MAX_LATITUDE).to_radians()))
            .to_degrees();
        let covers = |degrees: f64, reach: f64, max, bits| {
            let cell = cell(degrees, max, bits);
            edge(cell - 1, max, bits) <= degrees - reach && degrees + reach <= edge(cell + 2, max, bits)
        };
        let fits = |&bits: &u32| {
            covers(centre.longitude, east, MAX_LONGITUDE, bits)
                && covers(centre.latitude, north, MAX_LATITUDE, bits)
        };
        // A shape that contains a pole reaches every longitude.
        (1..=finest).rev().find(fits).filter(|_| latitude + north < 90.0).unwrap_or(1)
    }

    /// Disjoint score ranges that together hold every point inside.
    pub(crate) fn score_ranges(self, centre: Point) -> Vec<Range<i64>> {
        centre.neighbourhood(self.grid_bits(centre), self.reach(centre))
    }
}

impl Point {
    /// The scores of the point's cell and its neighbours, as far as they are within `reach`, in a grid with so many bits per axis.
    fn neighbourhood(self, bits: u32, reach: Reach) -> Vec<Range<i64>> {
        let (column, row) =
            (cell(self.longitude, MAX_LONGITUDE, bits), cell(self.latitude, MAX_LATITUDE, bits));
        let (mask, size, mut ranges) = ((1 << bits) - 1, 1 << (2 * (BITS - bits)), Vec::new());
        for (east, north) in NEIGHBOURS {
            let (column, row) = ((column + east) & mask, (row + north) & mask);
            let start = interleave(column, row) * size;
            if reach.touches(column, row, bits) && !ranges.contains(&(start..start + size)) {
                ranges.push(start..start + size);
            }
        }
        // Points exactly on the northern or eastern limit lie one cell outside the grid.
        ranges.push(1 << (2 * BITS)..4 << (2 * BITS));
        ranges
    }
}

/// A polygon has at least three vertices. As in Valkey, the edges are straight in longitude and latitude, and do not cross
/// the 180th meridian.
pub(crate) struct Polygon(pub(crate) Vec<Point>);

impl Polygon {
    /// The mean direction of the vertices, from which distances are measured.
    pub(crate) fn centre(&self) -> Point {
        let [x, y, z] = self.0.iter().fold([0.0; 3], |[x, y, z], vertex| {
            let (longitude, latitude) = (vertex.longitude.to_radians(), vertex.latitude.to_radians());
            [x + cos(latitude) * cos(longitude), y + cos(latitude) * sin(longitude), z + sin(latitude)]
        });
        let (longitude, latitude) = (libm::atan2(y, x), libm::atan2(z, libm::hypot(x, y)));
        Point { longitude: longitude.to_degrees(), latitude: latitude.to_degrees() }
    }

    /// Whether a ray from the point to the east crosses an odd number of edges.
    pub(crate) fn contains(&self, point: Point) -> bool {
        let edges = self.0.iter().zip(self.0.last().into_iter().chain(&self.0));
        let crossed = edges.filter(|(a, b)| {
            let east = (b.longitude - a.longitude) * (point.latitude - a.latitude);
            (a.latitude > point.latitude) != (b.latitude > point.latitude)
                && point.longitude < east / (b.latitude - a.latitude) + a.longitude
        });
        crossed.count() % 2 == 1
    }

    /// Disjoint score ranges that together hold every point inside.
    pub(crate) fn score_ranges(&self) -> Vec<Range<i64>> {
        let extent = |axis: fn(&Point) -> f64| {
            let degrees = || self.0.iter().map(axis);
            (degrees().fold(f64::MAX, f64::min), degrees().fold(f64::MIN, f64::max))
        };
        let ((west, east), (south, north)) = (extent(|at| at.longitude), extent(|at| at.latitude));
        // The neighbours of the middle's cell reach at least one cell's size in every direction.
        let share = ((east - west) / MAX_LONGITUDE).max((north - south) / MAX_LATITUDE) / 4.0;
        let bits = (1..=BITS).rev().find(|bits| share * f64::from(1 << bits) < 1.0).unwrap_or(1);
        let middle = Point { longitude: west.midpoint(east), latitude: south.midpoint(north) };
        middle.neighbourhood(bits, Reach::EVERYWHERE)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Often on a limit of the grid.
    fn points() -> impl Strategy<Value = Point> {
        (-200.0..200.0f64, -95.0..95.0f64).prop_map(|(longitude, latitude)| Point {
            longitude: longitude.clamp(-MAX_LONGITUDE, MAX_LONGITUDE),
            latitude: latitude.clamp(-MAX_LATITUDE, MAX_LATITUDE),
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_reach_rules_out_no_point_on_the_edge_of_a_shape(centre in points(), far in points(), halvings in 0..30) {
            let near = |from: f64, to: f64| from + (to - from) / f64::from(1 << halvings);
            let point = Point { longitude: near(centre.longitude, far.longitude), latitude: near(centre.latitude, far.latitude) };
            let (score, point) = (point.score() as i64, Point::of_score(point.score()));
            let corner = Point { longitude: centre.longitude, ..point };
            let rectangle = Shape::Box { half_width: corner.meters_to(point), half_height: corner.meters_to(centre) };
            for shape in [Shape::Circle { radius: centre.meters_to(point) }, rectangle] {
                prop_assert!(shape.distance_inside(centre, point).is_some() && shape.reach(centre).includes(point));
                let all = centre.neighbourhood(shape.grid_bits(centre), Reach::EVERYWHERE);
                let [before, after] = [all, shape.score_ranges(centre)].map(|ranges| ranges.iter().any(|range| range.contains(&score)));
                prop_assert_eq!(before, after);
            }
        }

        #[test]
        fn interleaving_can_be_reversed(column in 0..=1i64 << BITS, row in 0..=1i64 << BITS) {
            let code = interleave(column, row);
            prop_assert_eq!((even_bits(code >> 1), even_bits(code)), (column, row));
        }
    }
}
