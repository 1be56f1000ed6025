//! The points and polygons of `GEOSHAPE` fields.
//!
//! The library `geo` decides their relations in the plane, and [`earth`] reduces those on the globe to that. The library cannot be
//! interrupted, and can take quadratic time and memory. So its work is counted, limited and charged before each call.

mod earth;
mod relation;

use geo::coordinate_position::CoordPos;
use geo::{
    BoundingRect, Coord, CoordinatePosition, CoordsIter, Geometry, Intersects, LineString, LinesIter,
    Polygon, Rect, Relate, Validation,
};
use keypact_data::internal::handlers::*;
use wkt::TryFromWkt;

pub(crate) use self::earth::POLAR;
pub(crate) use self::relation::Relation;
use crate::words::Fallible;

const TEXT_BYTES_MAX: usize = 4 << 20;
const POINTS_MAX: usize = 50_000;
const HOLES_MAX: usize = 128;
/// Products of larger coordinates could overflow.
const COORDINATE_MAX: f64 = 1e100;
/// The pairs of edges that overlap from left to right. This also bounds the depth of the library's recursion.
const SWEPT_PAIRS_MAX: usize = 4 << 20;
/// What the library takes for a pair of edges that may touch.
const CONTACT_NS: usize = 1_000;
const CONTACT_BYTES: usize = 256;
const CONTACTS_MAX: usize = 1 << 20;

const MALFORMED_SHAPE: ErrorReply = error("a shape must be a POINT or a POLYGON in well-known text");
const TOO_INTRICATE: ErrorReply = error("the polygons are too intricate; simplify them");

/// Is told the estimated nanoseconds and bytes of the next step, and may refuse it.
pub(crate) type Charge<'a> = &'a mut dyn FnMut(usize, usize) -> Fallible<()>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coordinates {
    Flat,
    /// Longitude and latitude in degrees. An edge is the shortest path on the Earth.
    Spherical,
}

impl Coordinates {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Coordinates::Flat => "FLAT",
            Coordinates::Spherical => "SPHERICAL",
        }
    }
}

#[derive(Clone)]
enum Outline {
    Point(Coord),
    Polygon(Polygon),
    /// A polygon that has no image in the plane of longitudes and latitudes. A query that comes near it is refused.
    Polar,
}

#[derive(Clone)]
pub(crate) struct Shape {
    outline: Outline,
    /// It may be larger than necessary.
    bounds: Rect,
    /// The second coordinate of one of its points.
    anchor: f64,
}

/// The estimated time to read a shape from so many bytes.
pub(crate) fn parse_ns(bytes: u64) -> u64 {
    300 * bytes.min(TEXT_BYTES_MAX as u64)
}

impl Shape {
    /// Reads well-known text. As in Redis, a ring may be open, and may run in either direction.
    pub(crate) fn parse(text: &[u8], coordinates: Coordinates, charge: Charge<'_>) -> Fallible<Shape> {
        require(text.len() <= TEXT_BYTES_MAX, "a shape can have 4 MiB")?;
        charge(20 * text.len(), 0)?;
        let point_count = 1 + text.iter().filter(|byte| **byte == b',').count();
        require(point_count <= POINTS_MAX, "a polygon can have 50000 points")?;
        charge(0, 8 * size_of::<Coord>() * point_count)?;
        let geometry = read(text).ok_or(MALFORMED_SHAPE)?;
        let is_in_range = |point: Coord| match coordinates {
            Coordinates::Flat => point.x.abs() <= COORDINATE_MAX && point.y.abs() <= COORDINATE_MAX,
            Coordinates::Spherical => point.x.abs() <= 180.0 && point.y.abs() <= 90.0,
        };
        require(geometry.coords_iter().all(is_in_range), "a coordinate of the shape is out of range")?;
        match geometry {
            Geometry::Point(geo::Point(mut point)) => {
                // All longitudes meet at a pole.
                if coordinates == Coordinates::Spherical && point.y.abs() == 90.0 {
                    point.x = 0.0;
                }
                Ok(Shape { outline: Outline::Point(point), bounds: Rect::new(point, point), anchor: point.y })
            }
            Geometry::Polygon(polygon) => Shape::of_polygon(polygon, coordinates, charge),
            _ => Err(MALFORMED_SHAPE),
        }
    }

    fn of_polygon(polygon: Polygon, coordinates: Coordinates, charge: Charge<'_>) -> Fallible<Shape> {
        require(polygon.interiors().len() <= HOLES_MAX, "a polygon can have 128 holes")?;
        require(
            rings(&polygon).all(|ring| ring.0.len() >= 4),
            "invalid geometry: a ring has too few points",
        )?;
        let anchor = polygon.exterior().0[0].y;
        let corners = polygon.bounding_rect().ok_or(MALFORMED_SHAPE)?;
        if coordinates == Coordinates::Flat {
            validate(&polygon, charge)?;
            return Ok(Shape { outline: Outline::Polygon(polygon), bounds: corners, anchor });
        }
        let Some(polygon) = earth::unwrap_longitudes(&polygon) else {
            return Ok(Shape { outline: Outline::Polar, bounds: earth::polar_bounds(corners), anchor });
        };
        validate(&earth::flatten(&polygon, &earth::meridians(&[&polygon]), charge)?, charge)?;
        Ok(Shape { bounds: earth::bounds(&polygon), outline: Outline::Polygon(polygon), anchor })
    }

    /// Its term in the index: the anchor, and then the bounds.
    pub(crate) fn term(&self) -> [f64; 5] {
        let low = self.bounds.min();
        let high = self.bounds.max();
        [self.anchor, low.x, low.y, high.x, high.y]
    }

    pub(crate) fn is_polar(&self) -> bool {
        matches!(self.outline, Outline::Polar)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let rings_bytes = match &self.outline {
            Outline::Polygon(polygon) => {
                rings(polygon).map(|ring| 32 + ring.0.capacity() * size_of::<Coord>()).sum()
            }
            Outline::Point(_) | Outline::Polar => 0,
        };
        size_of::<Shape>() + rings_bytes
    }
}

fn rings(polygon: &Polygon) -> impl Iterator<Item = &LineString> {
    [polygon.exterior()].into_iter().chain(polygon.interiors())
}

fn read(text: &[u8]) -> Option<Geometry> {
    let text = str::from_utf8(text.trim_ascii_end()).ok()?;
    // The library also reads collections, which nest without limit, and it ignores whatever follows a shape.
    let (name, rest) = text.split_once('(')?;
    let mut depth = 1;
    let end = rest.bytes().position(|byte| {
        depth += i32::from(byte == b'(') - i32::from(byte == b')');
        depth == 0
    })?;
    let is_one_shape = matches!(name.trim_end(), "POINT" | "POLYGON") && end + 1 == rest.len();
    is_one_shape.then(|| Geometry::try_from_wkt_str(text).ok())?
}

fn validate(polygon: &Polygon, charge: Charge<'_>) -> Fallible<()> {
    charge_contacts(&[polygon], charge)?;
    // Each hole is compared with all other rings.
    charge(CONTACT_NS * polygon.interiors().len() * polygon.coords_count(), 0)?;
    polygon.check_validation().map_err(|reason| ErrorReply::err(format!("invalid geometry: {reason}")))
}

/// Charges for the pairs of edges whose bounds overlap.
fn charge_contacts(polygons: &[&Polygon], charge: Charge<'_>) -> Fallible<()> {
    let edge_count: usize = polygons.iter().map(|polygon| polygon.coords_count()).sum();
    charge(200 * edge_count, size_of::<Rect>() * edge_count)?;
    let edges = polygons.iter().flat_map(|polygon| polygon.lines_iter());
    let mut boxes: Vec<Rect> = edges.map(|edge| edge.bounding_rect()).collect();
    boxes.sort_unstable_by(|a, b| a.min().x.total_cmp(&b.min().x));
    let mut pairs = 0;
    let mut contacts = 0;
    for (at, own) in boxes.iter().enumerate() {
        let later = &boxes[at + 1..];
        let swept = &later[..later.partition_point(|other| other.min().x <= own.max().x)];
        charge(20 * swept.len(), 0)?;
        pairs += swept.len();
        contacts += swept.iter().filter(|other| own.intersects(*other)).count();
        if pairs > SWEPT_PAIRS_MAX || contacts > CONTACTS_MAX {
            return Err(TOO_INTRICATE);
        }
    }
    charge(CONTACT_NS * contacts, CONTACT_BYTES * contacts)
}

/// Where one shape lies with respect to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Placement {
    Apart,
    Intersecting,
    Within,
}

impl Outline {
    /// As in Redis, nothing is within a point, and a point on a border is not within its polygon.
    fn place(&self, other: &Outline, coordinates: Coordinates, charge: Charge<'_>) -> Fallible<Placement> {
        match (self, other) {
            (Outline::Polar, _) | (_, Outline::Polar) => Err(POLAR),
            (Outline::Point(own), Outline::Point(other)) => {
                Ok(if own == other { Placement::Intersecting } else { Placement::Apart })
            }
            (Outline::Polygon(_), Outline::Point(_)) => {
                Ok(other.place(self, coordinates, charge)?.min(Placement::Intersecting))
            }
            (Outline::Point(point), Outline::Polygon(polygon)) => {
                charge(10 * polygon.coords_count(), 0)?;
                let position = match coordinates {
                    Coordinates::Flat => polygon.coordinate_position(point),
                    Coordinates::Spherical => {
                        earth::flatten(polygon, &[point.x], charge)?.coordinate_position(point)
                    }
                };
                Ok(match position {
                    CoordPos::Outside => Placement::Apart,
                    CoordPos::OnBoundary => Placement::Intersecting,
                    CoordPos::Inside => Placement::Within,
                })
            }
            (Outline::Polygon(own), Outline::Polygon(other)) if coordinates == Coordinates::Flat => {
                place_polygon(own, other, charge)
            }
            (Outline::Polygon(own), Outline::Polygon(other)) => {
                charge(50 * (own.coords_count() + other.coords_count()), 0)?;
                let meridians = earth::meridians(&[own, other]);
                let own = earth::flatten(own, &meridians, charge)?;
                let other = earth::flatten(other, &meridians, charge)?;
                place_polygon(&own, &other, charge)
            }
        }
    }
}

fn place_polygon(own: &Polygon, other: &Polygon, charge: Charge<'_>) -> Fallible<Placement> {
    charge_contacts(&[own, other], charge)?;
    Ok(match own.relate(other) {
        matrix if matrix.is_within() => Placement::Within,
        matrix if matrix.is_intersects() => Placement::Intersecting,
        _ => Placement::Apart,
    })
}
